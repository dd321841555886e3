//! The physical chunks of thin volumes, from the output of `thin_dump`:
//!
//! ```text
//! <superblock data_block_size="128" …>
//!   <def name="7">MAPPINGS</def>                 since version 1.0, for mappings that devices share
//!   <device dev_id="1" …>
//!     <ref name="7"/>
//!     <range_mapping data_begin="0" length="10" …/>
//!     <single_mapping data_block="12" …/>
//! ```

use std::collections::BTreeMap;
use std::io::{self, BufRead};

use quick_xml::events::Event;

use super::claims::Claims;
use super::{Holder, Scanned};
use crate::pool::lvm::ThinError;
use crate::pool::lvm::metadata_snapshot::{self, SECTOR, number};
use crate::pool::lvm::thin_volumes::{Part, ThinStore};

/// The lowest rank of the devices that have each thin ID, and each definition.
#[derive(Debug, Default)]
struct Ranks {
    devices: BTreeMap<u64, u32>,
    definitions: BTreeMap<u64, u32>,
}

/// Returns the space of those `holders` that exist.
pub(super) fn scan(store: &ThinStore, holders: &[Holder], claims: Claims) -> Result<Scanned, ThinError> {
    let volumes = store.volumes()?.0.into_iter().filter(|lv| lv.pool == store.pool);
    let ids: BTreeMap<String, u32> = volumes.filter_map(|lv| Some((lv.name, lv.thin_id?))).collect();
    let (mut ranks, mut present) = (Ranks::default(), Vec::new());
    for (rank, &(volume, replica, snapshot)) in (0..).zip(holders) {
        let name = match snapshot {
            Some(snapshot) => ThinStore::snapshot_name(volume, snapshot, replica),
            None => ThinStore::name(volume, replica, Part::Data),
        };
        if let Some(id) = ids.get(&name) {
            ranks.devices.insert((*id).into(), rank);
            present.push((rank, (volume, replica, snapshot)));
        }
    }
    let (_, claims) = metadata_snapshot::read(&store.group, &store.pool, |device| {
        let dump = |(mut ranks, mut claims)| {
            store.parse_output("thin_dump", &["--metadata-snap", device], move |output| {
                parse(output, &mut ranks, |rank, address, bytes| {
                    Claims::claim(&mut claims, rank, address, bytes);
                })?;
                Ok((ranks, claims))
            })
        };
        let first = dump((ranks, claims))?;
        // A definition comes before the devices that use it, and keeping all until then could take gigabytes.
        if first.0.definitions.is_empty() {
            Ok(first)
        } else {
            dump(first)
        }
    })?;
    let (extents, bytes) = (claims.extents, claims.into_bytes());
    let with_bytes = |(rank, holder)| (holder, bytes.get(&rank).copied().unwrap_or(0));
    Ok((present.into_iter().map(with_bytes).collect(), extents))
}

/// Passes the rank, the address and the length of each mapping whose rank is known, and learns the ranks of the definitions.
fn parse(output: impl BufRead, ranks: &mut Ranks, mut claim: impl FnMut(u32, u64, u64)) -> io::Result<()> {
    let (mut reader, mut buffer) = (quick_xml::Reader::from_reader(output), Vec::new());
    let (mut chunk, mut rank) = (0, None);
    loop {
        buffer.clear();
        let element = match reader.read_event_into(&mut buffer).map_err(io::Error::other)? {
            Event::Start(element) | Event::Empty(element) => element,
            Event::End(element) if element.name().as_ref() == "superblock" => return Ok(()),
            Event::Eof => return Err(io::ErrorKind::UnexpectedEof.into()),
            _ => continue,
        };
        let number = |name| number(&element, name);
        match (element.name().as_ref(), rank) {
            ("superblock", _) => chunk = number("data_block_size")?.saturating_mul(SECTOR),
            ("device", _) => rank = ranks.devices.get(&number("dev_id")?).copied(),
            ("def", _) => rank = ranks.definitions.get(&number("name")?).copied(),
            ("ref", Some(rank)) => {
                let lowest = ranks.definitions.entry(number("name")?).or_insert(rank);
                *lowest = rank.min(*lowest);
            }
            ("single_mapping", Some(rank)) => claim(rank, number("data_block")?.saturating_mul(chunk), chunk),
            ("range_mapping", Some(rank)) => {
                let bytes = |name| number(name).map(|chunks| chunks.saturating_mul(chunk));
                claim(rank, bytes("data_begin")?, bytes("length")?);
            }
            ("ref" | "single_mapping" | "range_mapping", None) => {}
            (other, _) => return Err(io::Error::other(format!("unknown element {other:?}"))),
        }
    }
}

/// The entry point for the fuzzer.
#[doc(hidden)]
pub fn fuzz(output: &[u8]) {
    let devices = BTreeMap::from([(1, 1), (2, 0)]);
    let mut ranks = Ranks {
        devices,
        ..Ranks::default()
    };
    for _ in 0..2 {
        drop(parse(output, &mut ranks, |rank, _, _| {
            assert!(rank < 2, "no device has rank {rank}");
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use proptest::collection::vec;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    fn mapping((start, length): (u64, u64)) -> String {
        match length {
            1 => format!(r#"<single_mapping origin_block="0" data_block="{start}" time="0"/>"#),
            _ => format!(
                r#"<range_mapping origin_begin="0" data_begin="{start}" length="{length}" time="0"/>"#
            ),
        }
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(3370), failure_persistence: None, ..Config::default() })]

        /// Each device has some of the runs of chunks, written out or through a definition. Device 0 is no holder.
        #[test]
        fn each_chunk_counts_for_the_first_device_that_has_it(
            runs in vec((0..100_u64, 1..9_u64), 12),
            devices in vec(vec(0..4_u8, 12), 5),
        ) {
            let mut output = r#"<superblock uuid="" data_block_size="128">"#.to_owned();
            for (name, run) in runs.iter().enumerate() {
                write!(output, r#"<def name="{name}">{}</def>"#, mapping(*run)).unwrap();
            }
            let (mut ranks, mut owners) = (Ranks::default(), BTreeMap::new());
            for (device, choices) in (0_u32..).zip(devices) {
                writeln!(output, r#"<device dev_id="{device}">"#).unwrap();
                for (name, (&(start, length), choice)) in runs.iter().zip(choices).enumerate() {
                    match choice {
                        0 => write!(output, r#"<ref name="{name}"/>"#).unwrap(),
                        1 => output += &mapping((start, length)),
                        _ => continue,
                    }
                    owners.extend((start..start + length).filter(|_| device > 0).map(|chunk| (chunk, 9 - device)));
                }
                ranks.devices.extend((device > 0).then_some((device.into(), 9 - device)));
                output += "</device>";
            }
            assert!(parse(output.as_bytes(), &mut ranks, |_, _, _| ()).is_err(), "the end is missing");
            output += "</superblock>";
            let (mut claims, mut expected) = (Claims::new(0), BTreeMap::new());
            parse(output.as_bytes(), &mut ranks, |rank, address, bytes| claims.claim(rank, address, bytes)).unwrap();
            for rank in owners.into_values() {
                *expected.entry(rank).or_default() += 64 << 10;
            }
            assert_eq!(claims.into_bytes(), expected);
        }
    }
}
