//! Comparison of the chunk mappings of two thin volumes with `thin_delta`.
//!
//! A missed change would corrupt a backup, so the result is checked against the kernel. The thin device ids
//! come from the device-mapper tables instead of LVM's cached report, and the output must account for every
//! chunk that the kernel counts for each volume that is not in use.

use std::io::{self, BufRead};
use std::path::Path;
use std::time::Duration;

use quick_xml::events::Event;
use stor_device::device_mapper::{self, Target};
use stor_replication::range::ByteRange;

use super::ThinError;
use super::change_bitmap::ChangeBitmap;
use super::dm_status::mapped_name;
use super::metadata_snapshot::{self, SECTOR, number};
use super::thin_volumes::ThinStore;
use crate::pool::subprocess;

/// Time limit for `thin_delta --version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// A thin volume as the kernel knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ThinDevice {
    id: u64,
    /// `None` for a volume in use, whose writes change the number.
    mapped_bytes: Option<u64>,
}

/// The thin volume that another one is compared with.
#[derive(Debug)]
pub(crate) struct ThinBase {
    pub(crate) name: String,
    pub(crate) is_in_use: bool,
    /// Whether a chunk that neither volume has mapped counts as changed.
    pub(crate) marks_holes: bool,
}

/// The volumes to compare.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Comparison {
    volume: ThinDevice,
    base: Option<ThinDevice>,
    marks_holes: bool,
}

impl Comparison {
    /// The left and right side of `thin_delta`. A volume without a base is compared with itself, which lists
    /// its mapped chunks as `same`.
    fn sides(self) -> [ThinDevice; 2] {
        [self.base.unwrap_or(self.volume), self.volume]
    }
}

impl ThinStore {
    /// The chunks in the first `size` bytes of the volume `name` that it does not share with `base`, or its
    /// mapped chunks if there is no base. May take minutes. The result lacks later writes, and the call
    /// fails if `name` allocates or frees chunks while the scan starts.
    pub(crate) fn changed_chunks(
        &self,
        name: &str,
        base: Option<&ThinBase>,
        size: u64,
    ) -> Result<ChangeBitmap, ThinError> {
        // The package can change while the satellite runs.
        let version = subprocess::run(Path::new("thin_delta"), &["--version"], VERSION_TIMEOUT)?;
        if misses_changes(&String::from_utf8_lossy(&version)) {
            let reason = "thin_delta 1.0.0 to 1.0.5 misses changed blocks; upgrade thin-provisioning-tools";
            return Err(self.scan_error(reason.to_owned()));
        }
        let comparison = self.identify(name, base)?;
        metadata_snapshot::read(&self.group, &self.pool, |device| {
            // LVM reuses the id of a deleted volume. An id that is the same before and after the reservation
            // refers to the same volume in the metadata snapshot.
            if self.identify(name, base)? != comparison {
                return Err(self.scan_error(format!("{name} or its base has changed")));
            }
            let [left, right] = comparison.sides().map(|side| side.id.to_string());
            let arguments = ["--metadata-snap", "--snap1", &left, "--snap2", &right, device];
            self.parse_output("thin_delta", &arguments, move |output| {
                parse(output, comparison, size)
            })
        })
    }

    fn identify(&self, name: &str, base: Option<&ThinBase>) -> Result<Comparison, ThinError> {
        let (mapped, _) = self.mapped()?;
        let device = |name: &str, is_in_use: bool| {
            let table = device_mapper::table(&mapped_name(&self.group, name)).map_err(ThinError::Mapper)?;
            let id = mapped
                .pool_device(&self.group, &self.pool)
                .and_then(|pool| thin_id(&table, pool));
            match (id, mapped.allocated(&self.group, name)) {
                (Some(id), Some(bytes)) => Ok(ThinDevice {
                    id,
                    mapped_bytes: (!is_in_use).then_some(bytes),
                }),
                _ => Err(self.scan_error(format!("{name} is not an active thin volume of this pool"))),
            }
        };
        Ok(Comparison {
            volume: device(name, false)?,
            base: base.map(|base| device(&base.name, base.is_in_use)).transpose()?,
            marks_holes: base.is_some_and(|base| base.marks_holes),
        })
    }
}

/// Whether the output of `--version` names a release that compares only the first address of adjacent chunks. It
/// reports an overwrite as `same` with the right totals, so no check of its output finds that.
fn misses_changes(version: &str) -> bool {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit() && c != '.');
    numbers.any(|number| matches!(number, "1.0.0" | "1.0.1" | "1.0.2" | "1.0.3" | "1.0.4" | "1.0.5"))
}

/// The thin device id in the table of a volume in the pool with the device number `pool`. Rejects a volume
/// with an external origin, whose data shows through unmapped chunks.
pub(super) fn thin_id(table: &[Target], pool: u64) -> Option<u64> {
    let [target] = table else { return None };
    let (device, id) = target.status.trim_end().split_once(' ')?;
    let pool = format!("{}:{}", rustix::fs::major(pool), rustix::fs::minor(pool));
    id.parse()
        .ok()
        .filter(|_| target.kind == "thin" && device == pool)
}

/// Parses the output of `thin_delta`:
///
/// ```text
/// <superblock data_block_size="128" …>
///   <diff left="1" right="2">
///     <same begin="0" length="10"/>      also: different, left_only, right_only
/// ```
fn parse(output: impl BufRead, comparison: Comparison, size: u64) -> io::Result<ChangeBitmap> {
    let (mut reader, mut buffer) = (quick_xml::Reader::from_reader(output), Vec::new());
    let mut changed = ChangeBitmap::new(size);
    let (mut chunk, mut ids, mut mapped_bytes) = (0, None, [0_u64; 2]);
    let mut listed_end = 0;
    loop {
        buffer.clear();
        let element = match reader.read_event_into(&mut buffer).map_err(io::Error::other)? {
            Event::Start(element) | Event::Empty(element) => element,
            Event::End(element) if element.name().as_ref() == "superblock" => break,
            Event::Eof => return Err(io::ErrorKind::UnexpectedEof.into()),
            _ => continue,
        };
        let (is_mapped, differs) = match element.name().as_ref() {
            "superblock" => {
                chunk = number(&element, "data_block_size")?.saturating_mul(SECTOR);
                continue;
            }
            "diff" => {
                ids = Some([number(&element, "left")?, number(&element, "right")?]);
                continue;
            }
            "same" => ([true, true], comparison.base.is_none()),
            "different" => ([true, true], true),
            "left_only" => ([true, false], true),
            "right_only" => ([false, true], true),
            other => return Err(io::Error::other(format!("unknown element {other:?}"))),
        };
        let bytes = |name| number(&element, name).map(|chunks| chunks.saturating_mul(chunk));
        let range = ByteRange::new(bytes("begin")?, bytes("length")?);
        for (total, _) in mapped_bytes
            .iter_mut()
            .zip(is_mapped)
            .filter(|(_, is_mapped)| *is_mapped)
        {
            *total = total.saturating_add(range.len);
        }
        if differs {
            changed.mark(range);
        }
        if comparison.marks_holes {
            changed.mark(ByteRange::new(
                listed_end,
                range.offset.saturating_sub(listed_end),
            ));
            listed_end = range.offset.saturating_add(range.len);
        }
    }
    if comparison.marks_holes {
        changed.mark(ByteRange::new(listed_end, size.saturating_sub(listed_end)));
    }
    let sides = comparison.sides();
    let is_complete = std::iter::zip(sides, mapped_bytes)
        .all(|(side, listed)| side.mapped_bytes.is_none_or(|bytes| bytes == listed));
    if ids != Some(sides.map(|side| side.id)) || !is_complete {
        return Err(io::Error::other(format!(
            "it lists {mapped_bytes:?} mapped bytes for the devices {ids:?}, but the kernel reports {sides:?}"
        )));
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 128 << 10;
    const DELTA: &str = r#"<superblock uuid="" time="1" transaction="3" data_block_size="256" nr_data_blocks="1000">
  <diff left="1" right="2">
    <same begin="0" length="10"/>
    <different begin="10" length="10"/>
    <left_only begin="50" length="1"/>
    <right_only begin="70" length="2"/>
  </diff>
</superblock>"#;

    fn device(id: u64, chunks: u64) -> ThinDevice {
        ThinDevice {
            id,
            mapped_bytes: Some(chunks * CHUNK),
        }
    }

    fn changed(output: &str, volume: ThinDevice, base: Option<ThinDevice>) -> io::Result<Vec<(u64, u64)>> {
        let marks_holes = false;
        marked(
            output,
            Comparison {
                volume,
                base,
                marks_holes,
            },
        )
    }

    fn marked(output: &str, comparison: Comparison) -> io::Result<Vec<(u64, u64)>> {
        let bitmap = parse(output.as_bytes(), comparison, 100 * CHUNK)?;
        let ranges = bitmap.ranges(ByteRange::new(0, 100 * CHUNK));
        Ok(ranges
            .iter()
            .map(|range| (range.offset / CHUNK, range.len / CHUNK))
            .collect())
    }

    #[test]
    fn releases_that_miss_changes_are_recognized() {
        for version in ["1.0.0\n", "thin_delta 1.0.4\n", "1.0.5-2.el9"] {
            assert!(misses_changes(version), "{version}");
        }
        for version in ["0.9.0\n", "thin_delta 1.0.6\n", "1.0.12", "1.1.0", "11.0.1"] {
            assert!(!misses_changes(version), "{version}");
        }
    }

    #[test]
    fn chunks_that_are_not_shared_are_changed() {
        let found = changed(DELTA, device(2, 22), Some(device(1, 21))).unwrap();
        assert_eq!(found, [(10, 10), (50, 1), (70, 2)]);
    }

    #[test]
    fn base_in_use_vouches_only_for_shared_chunks() {
        let comparison = |chunks| Comparison {
            volume: device(2, chunks),
            base: Some(ThinDevice {
                id: 1,
                mapped_bytes: None,
            }),
            marks_holes: true,
        };
        assert_eq!(marked(DELTA, comparison(22)).unwrap(), [(10, 90)]);
        let later = DELTA.replace(r#"begin="0" length="10""#, r#"begin="4" length="6""#);
        assert_eq!(marked(&later, comparison(18)).unwrap(), [(0, 4), (10, 90)]);
        assert!(marked(DELTA, comparison(23)).is_err());
    }

    #[test]
    fn mapped_chunks_are_changed_without_a_base() {
        let output = |runs| {
            format!(
                r#"<superblock data_block_size="256"><diff left="2" right="2">{runs}</diff></superblock>"#
            )
        };
        let found = changed(&output(r#"<same begin="3" length="4"/>"#), device(2, 4), None);
        assert_eq!(found.unwrap(), [(3, 4)]);
        assert_eq!(changed(&output(""), device(2, 0), None).unwrap(), []);
    }

    #[test]
    fn incomplete_or_unexpected_output_is_rejected() {
        let is_rejected = |output: &str| changed(output, device(2, 22), Some(device(1, 21))).is_err();
        for length in 0..DELTA.len() {
            assert!(is_rejected(&DELTA[..length]), "{length}");
        }
        for (from, to) in [
            (r#"<left_only begin="50" length="1"/>"#, ""),
            (r#"right="2""#, r#"right="3""#),
            ("different", "moved"),
            ("256", "0"),
            ("70", "-70"),
            (r#"length="2""#, r#"length="18446744073709551615""#),
        ] {
            assert!(is_rejected(&DELTA.replace(from, to)), "{from} -> {to}");
        }
    }

    #[test]
    fn thin_id_is_taken_only_from_a_plain_volume_of_the_pool() {
        let id = |kind: &str, parameters: &str| {
            let target = Target {
                sectors: 8,
                kind: kind.to_owned(),
                status: parameters.to_owned(),
            };
            thin_id(&[target], rustix::fs::makedev(253, 2))
        };
        assert_eq!(id("thin", "253:2 7"), Some(7));
        assert_eq!(id("thin", "253:3 7"), None);
        assert_eq!(id("thin", "253:2 7 8:16"), None);
        assert_eq!(id("linear", "253:2 7"), None);
    }
}
