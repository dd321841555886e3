//! The checksum table, its maps and the survey payload.

use proptest::prelude::*;
use stor_replication::checksum::log::{RECORDS, Record};
use stor_replication::checksum::survey::Survey;
use stor_replication::checksum::{
    self, ENTRIES, Mode, TableMaps, Verdict, decode_table_page, encode_table_page,
};
use stor_replication::log_bounds::LogBounds;
use stor_replication::metadata_format::{PAGE, Superblock};
use stor_replication::range::ByteRange;

use super::{page, superblock};

#[test]
fn zeroes_have_checksum_zero() {
    let sectors = [[0; PAGE], [1; PAGE]];
    let found: Vec<u32> = checksum::of_sectors(sectors.as_flattened()).collect();
    assert!(matches!(found[..], [0, 1..=u32::MAX]), "{found:?}");
}

#[test]
fn only_a_superblock_with_checksums_has_version_2() {
    for (checksums, version) in [(Mode::Off, 1), (Mode::Converting, 2), (Mode::On, 2)] {
        let written = Superblock {
            checksums,
            ..superblock()
        };
        let page = page(0, &written);
        assert_eq!((page[4], page[64 + 2048]), (version, checksums as u8));
        assert_eq!(Superblock::decode(&page[64..]), Some(written));
    }
}

#[test]
fn version_2_encoding_is_unchanged() {
    let mut maps = TableMaps::empty(8 << 20);
    maps.unconfirmed.set(3);
    maps.occupied.set(1);
    let mut entries = [0; ENTRIES];
    entries[5] = checksum::of_sectors(&[1; PAGE]).next().unwrap();
    let mut written = page(
        0,
        &Superblock {
            checksums: Mode::On,
            ..superblock()
        },
    );
    written.extend(
        maps.pages()
            .chain([encode_table_page(1, &entries)])
            .flat_map(|stored| *stored.page),
    );
    assert!(
        written == include_bytes!("version-2.bin"),
        "the format changed without a new version"
    );
}

#[test]
fn version_3_encoding_is_unchanged() {
    let mut log = LogBounds {
        first: 35,
        len: 0,
        capacity: 16,
    };
    let copies = log.push(&[Record::Merged(1), Record::Entry(1013, 0xfeed)]);
    assert_eq!(
        copies.each_ref().map(|copy| (copy.offset - (1856 << 20)) / 4096),
        [6, 7]
    );
    let with_log = Superblock {
        checksums: Mode::On,
        log,
        ..superblock()
    };
    let mut written = page(0, &with_log);
    assert_eq!(
        (written[4], Superblock::decode(&written[64..])),
        (3, Some(with_log))
    );
    written.extend(copies.into_iter().flat_map(|copy| *copy.page));
    assert!(
        written == include_bytes!("version-3.bin"),
        "the format changed without a new version"
    );
}

#[test]
fn pages_have_their_documented_positions() {
    let maps = TableMaps::unknown(8 << 20);
    let pages = maps.pages().chain([encode_table_page(1, &[7; ENTRIES])]);
    let found: Vec<_> = pages
        .map(|stored| {
            (
                (stored.offset - (2 << 30)) / 4096,
                stored.page[5],
                stored.page[64],
            )
        })
        .collect();
    assert_eq!(
        found,
        [
            (0, 4, 0xff),
            (1, 4, 0xff),
            (6144, 5, 0),
            (6145, 5, 0),
            (8193, 6, 7)
        ]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn table_page_is_read_back_unless_damaged_or_misplaced(index in 0..1_u64 << 24, entry: u32, bit in 0..PAGE * 8) {
        let mut entries = [!entry; ENTRIES];
        entries[bit % ENTRIES] = entry;
        let mut page = *encode_table_page(index, &entries).page;
        prop_assert_eq!(decode_table_page(index, &page), Some(entries));
        prop_assert_eq!(decode_table_page(index + 1, &page), None);
        page[bit / 8] ^= 1 << (bit % 8);
        prop_assert_eq!(decode_table_page(index, &page), None);
    }

    #[test]
    fn log_page_is_read_back_unless_damaged_or_of_another_turn(
        first in 0..1_u64 << 40,
        records in prop::collection::vec((0..1_u64 << 34, any::<Option<u32>>()), 1..=RECORDS),
        bit in 0..PAGE * 8,
    ) {
        let record = |(number, entry): &(u64, Option<u32>)| entry.map_or(Record::Merged(*number), |entry| Record::Entry(*number, entry));
        let records: Vec<_> = records.iter().map(record).collect();
        let mut log = LogBounds { first, len: 0, capacity: 16 };
        let mut page = *log.push(&records)[0].page;
        prop_assert_eq!(log.decode_page(first, &page), Some(records));
        prop_assert_eq!(log.decode_page(first + 16, &page), None);
        page[bit / 8] ^= 1 << (bit % 8);
        prop_assert_eq!(log.decode_page(first, &page), None);
    }

    #[test]
    fn superblock_lists_the_sectors_that_were_added_and_not_removed(changes in prop::collection::vec((0..100_u64, 0..12_u64), 0..200)) {
        let mut written = Superblock { checksums: Mode::On, ..superblock() };
        let mut expected = std::collections::BTreeSet::new();
        for (sector, count) in changes {
            if (1..4).contains(&count) {
                written.damaged.remove(sector..sector + count);
                expected.retain(|other| !(sector..sector + count).contains(other));
            } else {
                prop_assert_eq!(written.damaged.insert(sector), expected.insert(sector));
            }
        }
        let read = Superblock::decode(&page(0, &written)[64..]).unwrap();
        prop_assert!((0..110).filter(|sector| read.damaged.contains(*sector)).eq(expected));
    }

    #[test]
    fn survey_is_read_back_unless_cut_or_too_long(next: u64, sectors in prop::collection::vec((0..4_usize, any::<u32>()), 1..32)) {
        let verdicts = [Verdict::Verified, Verdict::Unverified, Verdict::Damaged];
        let sectors = sectors.iter().map(|(state, checksum)| Some((*verdicts.get(*state)?, *checksum)));
        let survey = Survey { read: 4096, next, sectors: sectors.collect() };
        let (bytes, range) = (survey.encode(), ByteRange::new(0, 16 * 4096));
        prop_assert_eq!(Survey::decode(&bytes[..bytes.len() - 1], range), None);
        prop_assert_eq!(Survey::decode(&bytes, range), (survey.sectors.len() <= 16).then_some(survey));
    }
}
