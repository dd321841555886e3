//! The table follows the data, also across crashes, and every read is checked against it.
//= docs/dev/replication.md#K1
//= docs/dev/replication.md#K2
//= docs/dev/replication.md#K3
//= docs/dev/replication.md#K4

use std::sync::Arc;

use stor_replication::checksum::Mode;
use stor_replication::engine::{IoError, Request};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::replica::{CacheBudget, Command, Event};

use super::bench::{A, B, Bench, ReplicaCommands, block, disk, view};
use super::stack::{Stack, written};

#[test]
fn damaged_sector_fails_until_it_is_written_and_counts_once() {
    for wrong in [0, 3, 99] {
        let mut stack = written(&[A]);
        stack.restart(A);
        stack.damage(A, 1, wrong);
        assert_eq!(stack.read(0, 4), Err(IoError::Media));
        assert_eq!(stack.read(2, 3), Ok(vec![3, 4, 0]));
        assert_eq!(stack.engine.lost_sectors(), [4096]);
        stack
            .submit(Request::Zero {
                range: block(1),
                discard: true,
                fua: false,
            })
            .unwrap();
        assert_eq!(stack.engine.lost_sectors(), []);
        assert_eq!(stack.read(0, 4), Ok(vec![1, 0, 3, 4]));
        assert_eq!((stack.status(A).errors, stack.status(A).repaired), (1, 1));
    }
}

#[test]
fn hole_is_reported_as_data_if_its_page_or_a_pending_entry_says_so() {
    let mut stack = written(&[A]);
    stack.node(A).disk.has_exact_holes = true;
    stack.write(1500, &[5]);
    for (sector, is_hole) in [(1, false), (1500, false), (700, true)] {
        stack.damage(A, sector, 0);
        stack.submit(Request::Extents(block(sector))).unwrap();
        assert_eq!(stack.extents[0].hole, is_hole, "sector {sector}");
    }
}

#[test]
fn transient_mismatch_is_not_an_error() {
    let mut stack = written(&[A]);
    stack.damage(A, 0, 99);
    stack.node(A).damage_is_transient = true;
    assert_eq!((stack.read(0, 1), stack.status(A).errors), (Ok(vec![1]), 0));
}

#[test]
fn stale_entries_cause_no_false_alarm() {
    let crash = |_: &mut Stack| {};
    let table_without_space = |stack: &mut Stack| {
        stack.node(A).disk.full = true;
        stack.settle();
    };
    let erased_table = |stack: &mut Stack| {
        stack.settle();
        stack
            .node(A)
            .disk
            .put_page(PageId::Table(0).offset(false), vec![0; PAGE]);
    };
    for fault in [crash, table_without_space, erased_table] {
        // Nothing is confirmed while B is away.
        let mut stack = written(&[A, B]);
        stack.kill(B);
        stack.write(1, &[5]);
        fault(&mut stack);
        for _ in 0..2 {
            stack.restart(A);
            assert_eq!(stack.read(0, 3), Ok(vec![1, 5, 3]));
            stack.settle();
        }
        assert!(stack.status(A).unconfirmed_bytes > 0);
    }
}

#[test]
fn scrub_replaces_a_damaged_page_by_the_cached_one() {
    let mut stack = written(&[A]);
    let offset = PageId::Table(0).offset(false);
    let stored = stack.node(A).disk.read_meta(offset, PAGE);
    stack.node(A).disk.put_page(offset, vec![7; PAGE]);
    stack.scrub(None, false);
    assert_eq!(stack.node(A).disk.read_meta(offset, PAGE), stored);
    let status = stack.status(A);
    assert_eq!((status.damaged_table_pages, status.unconfirmed_bytes), (1, 0));
}

#[test]
fn replicas_share_one_cache_limit() {
    let (mut stack, budget) = (written(&[A, B]), CacheBudget::new(2 * PAGE));
    for id in [A, B] {
        stack.restart(id);
        stack
            .node(id)
            .replica
            .as_mut()
            .unwrap()
            .set_cache_budget(Arc::clone(&budget));
    }
    for sector in [7, 1007, 2015, 9] {
        stack.write(sector, &[sector, 1]);
        assert!(budget.used_bytes() <= 2 * PAGE);
    }
    for sector in [7, 1007, 2015, 9] {
        stack.damage(A, sector, 99);
        assert_eq!(stack.read(sector, 2), Ok(vec![sector, 1]));
    }
    drop(stack);
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn table_of_an_earlier_period_is_not_used() {
    let mut stack = written(&[A]);
    stack.tell(A, Event::Checksums(false));
    stack.settle();
    stack.write(1, &[5]);
    stack.settle();
    stack.restart(A);
    assert_eq!(stack.status(A).mode, Mode::Off);
    stack.tell(A, Event::Checksums(true));
    stack.settle();
    stack.restart(A);
    assert_eq!(
        (stack.status(A).mode, stack.read(0, 3)),
        (Mode::On, Ok(vec![1, 5, 3]))
    );
    stack.damage(A, 1, 2);
    assert_eq!(stack.read(1, 1), Err(IoError::Media));
}

#[test]
fn table_is_written_only_after_its_unconfirmed_map() {
    let stores_table = |out: ReplicaCommands| {
        out.iter()
            .any(|command| matches!(command, Command::StoreTable(_)))
    };
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.write(1, view(1, 0), block(0), 7);
    let (op, _) = disk(&bench.stored()).remove(0);
    bench.step(Event::Checksums(true));
    bench.disk_done(op, Ok(None));
    assert!(!stores_table(bench.step(Event::Closing)));
    assert!(stores_table(bench.stored()));
}

#[test]
fn known_damage_outlasts_a_crash_unless_it_was_overwritten() {
    let mut stack = written(&[A]);
    stack.damage(A, 1, 98);
    stack.damage(A, 2, 99);
    assert_eq!(stack.read(0, 4), Err(IoError::Media));
    stack.write(2, &[5]);
    stack.restart(A);
    for _ in 0..2 {
        assert_eq!(
            (stack.read(1, 1), stack.read(2, 1)),
            (Err(IoError::Media), Ok(vec![5]))
        );
        stack.settle();
    }
}

#[test]
fn clean_restart_leaves_nothing_unconfirmed_until_the_next_crash() {
    let mut stack = written(&[A]);
    stack.write(1, &[5]);
    stack.close(A);
    stack.cut_power(A);
    assert_eq!(stack.status(A).unconfirmed_bytes, 0);
    stack.crash_engine();
    stack.damage(A, 2, 99);
    assert_eq!(
        (stack.read(1, 1), stack.read(2, 1)),
        (Ok(vec![5]), Err(IoError::Media))
    );

    stack.write(1, &[6]);
    stack.restart(A);
    assert!(stack.status(A).unconfirmed_bytes > 0);
    assert_eq!(stack.read(1, 1), Ok(vec![6]));
}
