//! A write does not read its table page, and its entry survives in the log until it is merged.
//= docs/dev/replication.md#K9

use stor_replication::checksum::{ENTRIES, Mode};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::SECTOR;
use stor_replication::replica::Event;

use super::large_replica::{LargeReplica, Requests};
use crate::simulation::rng::Rng;

const PAGE_SECTORS: u64 = ENTRIES as u64;

/// A replica with a sector in each of its table `pages`, which are stored and not cached.
fn cold(pages: u64, cache_pages: usize) -> LargeReplica {
    let mut replica = LargeReplica::new(pages * PAGE_SECTORS * SECTOR, cache_pages);
    replica.budget.allow_log(false);
    (0..pages).for_each(|index| replica.write(index * PAGE_SECTORS));
    replica.settle();
    replica.crash();
    replica.budget.allow_log(true);
    replica.requests = Requests::default();
    replica
}

fn write_anywhere(replica: &mut LargeReplica, count: usize) {
    for _ in 0..count {
        let sector = replica.rng.below(replica.bench.replica.size() / SECTOR);
        replica.write(sector);
    }
}

fn stored_version(replica: &LargeReplica) -> u8 {
    let copies = [false, true].map(|second| replica.bench.meta[&PageId::Superblock.offset(second)][4]);
    copies[0].max(copies[1])
}

#[test]
fn random_writes_cost_few_requests_with_a_sixteenth_of_the_table_in_memory() {
    let mut replica = cold(1024, 64);
    for _ in 0..8 {
        write_anywhere(&mut replica, 5000);
        replica.settle();
        assert!(replica.budget.used_bytes() <= 64 * PAGE);
    }
    replica.wait(80);
    let requests = replica.requests;
    assert!(
        requests.table_reads + requests.table_writes < 40_000 / 20,
        "{requests:?}"
    );
    assert_eq!(replica.check_stored(), replica.data.len());
}

#[test]
fn entries_outlast_a_restart_in_the_log_and_are_merged_when_the_replica_is_idle() {
    let mut replica = cold(200, 64);
    write_anywhere(&mut replica, 500);
    replica.clean();
    replica.step(Event::Closing);
    replica.finish();
    assert!(replica.bench.replica.is_idle());
    assert_eq!((replica.requests.table_reads, stored_version(&replica)), (0, 3));
    replica.crash();
    let sectors: Vec<_> = replica.data.keys().copied().collect();
    assert!(sectors.iter().all(|sector| replica.read(*sector)));
    replica.wait(70);
    assert_eq!(
        (stored_version(&replica), replica.bench.replica.deadline()),
        (2, None)
    );
    assert_eq!(replica.check_stored(), sectors.len());
}

#[test]
fn dirty_bit_outlasts_the_write_of_the_log_and_of_its_bounds() {
    let mut replica = cold(16, 64);
    replica.checks_partial_batches = true;
    replica.write(0);
    replica.settle();
    assert_eq!((replica.check_stored(), stored_version(&replica)), (16, 3));
}

#[test]
fn no_log_is_written_until_it_is_allowed() {
    let mut replica = cold(200, 64);
    replica.budget.allow_log(false);
    write_anywhere(&mut replica, 500);
    replica.settle();
    let log = PageId::Log(0).offset(false)..PageId::Unconfirmed(0).offset(false);
    assert_eq!(
        (replica.bench.meta.range(log).count(), stored_version(&replica)),
        (0, 2)
    );
}

#[test]
fn turning_checksums_off_drops_the_log() {
    let mut replica = cold(200, 64);
    write_anywhere(&mut replica, 500);
    replica.settle();
    for (is_wanted, mode, version) in [(false, Mode::Off, 1), (true, Mode::Converting, 2)] {
        replica.step(Event::Checksums(is_wanted));
        replica.wait(2);
        assert_eq!(
            (
                replica.stored().replica.superblock().checksums,
                stored_version(&replica)
            ),
            (mode, version)
        );
    }
    assert_eq!(replica.budget.used_bytes(), 0);
}

#[test]
fn page_that_was_written_again_replaces_its_records() {
    let mut replica = cold(200, 64);
    replica.write(5);
    replica.write(100 * PAGE_SECTORS);
    replica.settle();
    (0..PAGE_SECTORS).rev().for_each(|sector| replica.write(sector));
    replica.settle();
    assert_eq!(
        (replica.check_stored(), stored_version(&replica)),
        (replica.data.len(), 3)
    );
}

#[test]
fn log_without_space_is_merged_and_costs_no_confirmed_region() {
    let mut replica = cold(200, 64);
    write_anywhere(&mut replica, 500);
    replica.settle();
    replica.has_no_space_for_log = true;
    write_anywhere(&mut replica, 3000);
    replica.settle();
    assert_eq!(
        (replica.check_stored(), stored_version(&replica)),
        (replica.data.len(), 2)
    );
}

#[test]
fn log_page_has_a_second_copy_and_its_loss_causes_no_false_alarm() {
    let mut replica = cold(200, 64);
    write_anywhere(&mut replica, 500);
    replica.settle();
    for (second, confirmed) in [(false, replica.data.len()), (true, 0)] {
        replica
            .bench
            .meta
            .get_mut(&PageId::Log(0).offset(second))
            .unwrap()[99] ^= 1;
        assert_eq!(replica.check_stored(), confirmed);
    }
    replica.crash();
    assert_eq!((replica.check_stored(), stored_version(&replica)), (0, 2));
}

#[test]
fn snapshot_gets_the_pending_entries_of_its_instant() {
    let mut replica = cold(200, 64);
    write_anywhere(&mut replica, 500);
    replica.write(7 * PAGE_SECTORS + 1);
    let (frozen, data) = (
        replica.bench.replica.freeze_table().unwrap(),
        replica.data.clone(),
    );
    write_anywhere(&mut replica, 500);
    replica.wait(70);
    replica
        .bench
        .meta
        .get_mut(&PageId::Table(7).offset(false))
        .unwrap()[99] ^= 1;
    assert!(frozen.is_intact());
    // The damaged page has a part in the regions 27 to 31.
    let unconfirmed = data.range(27 * 256..32 * 256).count();
    assert_eq!(replica.check(frozen, &data), data.len() - unconfirmed);
}

#[test]
fn sequential_reader_reads_ahead_and_leaves_the_cache_to_others() {
    let mut replica = cold(1024, 160);
    let hot = || (0..80).map(|index| index * 2 * PAGE_SECTORS + 500);
    assert!(hot().all(|sector| replica.read(sector)));
    assert_eq!(std::mem::take(&mut replica.requests).table_reads, 80);
    assert!((200..1024).all(|index| replica.read(index * PAGE_SECTORS)));
    assert!(std::mem::take(&mut replica.requests).table_reads <= 1 + 824 / 15);
    assert!(hot().all(|sector| replica.read(sector)));
    assert_eq!(replica.requests.table_reads, 0);
}

#[test]
fn unreadable_page_does_not_spoil_those_that_are_read_with_it() {
    let mut replica = cold(64, 64);
    replica.unreadable = Some(5);
    (0..64).for_each(|index| _ = replica.read(index * PAGE_SECTORS));
    assert_eq!(replica.bench.replica.checksum_status().damaged_table_pages, 1);
}

#[test]
fn crash_at_any_moment_leaves_no_stale_entry_in_a_confirmed_region() {
    let mut checked = 0;
    for seed in 0..8 {
        let mut replica = cold(300, [2, 8, 64, 1000][seed % 4]);
        replica.rng = Rng::new(seed as u64);
        for _ in 0..300 {
            // Few pages, spread over many segments, so that writes meet earlier ones.
            let first = replica.rng.below(20) * 15 * PAGE_SECTORS;
            match replica.rng.below(20) {
                0 => replica.has_no_space_for_log = replica.rng.chance(20),
                1 => replica.tick(61_000),
                2 => (first..first + 70).for_each(|sector| replica.write(sector)),
                3 => (first..first + 4).for_each(|sector| replica.discard(sector)),
                4 if replica.rng.chance(20) => replica.crash(),
                5 => write_anywhere(&mut replica, 30),
                6..12 => {
                    replica.clean();
                    replica.tick(1000);
                    for _ in 0..replica.rng.below(12) {
                        if replica.complete_one() && replica.rng.chance(15) {
                            checked += replica.check_stored();
                        }
                    }
                }
                _ => {
                    let sector = first + replica.rng.below(8);
                    replica.read(sector);
                    replica.write(sector);
                }
            }
        }
        replica.settle();
        assert_eq!(replica.stored().replica.dirty_regions(), 0, "seed {seed}");
    }
    assert!(checked > 100_000, "{checked}");
}
