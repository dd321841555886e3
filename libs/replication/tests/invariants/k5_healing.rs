//! Damage is replaced with good data, and never the other way round.
//= docs/dev/replication.md#K5
//= docs/dev/replication.md#K6
//= docs/dev/replication.md#K7
//= docs/dev/replication.md#K8

use stor_replication::checksum::Mode;
use stor_replication::engine::IoError;
use stor_replication::replica::Event;

use super::bench::{A, B};
use super::stack::{Stack, written};

#[test]
fn read_crash_repair_and_scrub_take_each_sector_from_its_good_replica() {
    let read = |stack: &mut Stack| assert_eq!(stack.read(0, 4), Ok(vec![1, 2, 3, 4]));
    for heal in [read, Stack::crash_engine, |stack: &mut Stack| {
        stack.scrub(None, false);
    }] {
        let mut stack = written(&[A, B]);
        stack.write(9, &[9]);
        stack.damage(A, 1, 99);
        stack.damage(B, 2, 0);
        heal(&mut stack);
        assert_eq!([stack.on_disks(1), stack.on_disks(2)], [[2, 2], [3, 3]]);
    }
}

#[test]
fn verified_data_replaces_unverified_data() {
    // Sector 9 has a zero entry after the restart.
    for (sector, wrong, right) in [(1, 99, 2), (9, 0, 9)] {
        for (id, engine_crashes) in [(A, false), (A, true), (B, true)] {
            let mut stack = written(&[A, B]);
            stack.write(9, &[9]);
            stack.damage(id, sector, wrong);
            stack.restart(id);
            if engine_crashes {
                stack.crash_engine();
            }
            stack.settle();
            assert_eq!(stack.on_disks(sector), [right; 2]);
            assert_eq!(stack.status(id).unconfirmed_bytes, 0);
        }
    }
}

#[test]
fn replicas_that_differ_give_no_unverified_answer() {
    for damaged in [A, B] {
        // Zeroes match an entry that was never stored, so no replica can verify them after a restart.
        let mut stack = written(&[A, B]);
        stack.write(9, &[0, 10]);
        stack.damage(damaged, 9, 99);
        for id in [A, B] {
            stack.restart(id);
        }
        stack.settle();
        assert_eq!(stack.read(9, 1), Err(IoError::Media));
        assert_eq!(stack.read(10, 1), Ok(vec![10]));
        stack.write(9, &[7]);
        assert_eq!(stack.read(9, 1), Ok(vec![7]));
    }
}

#[test]
fn damage_is_healed_after_all_replicas_lost_power() {
    let mut stack = written(&[A, B]);
    stack.write(9, &[9]);
    for (id, sector) in [(A, 1), (B, 2)] {
        stack.damage(id, sector, 99);
        stack.cut_power(id);
    }
    stack.crash_engine();
    assert_eq!([stack.on_disks(1), stack.on_disks(2)], [[2, 2], [3, 3]]);
}

#[test]
fn old_data_with_its_old_checksum_does_not_undo_a_write() {
    let mut stack = written(&[A, B]);
    stack.write(1, &[5]);
    stack.restart(A);
    stack.cut_power(B);
    stack.crash_engine();
    assert_eq!(stack.on_disks(1), [5, 5]);
}

#[test]
fn conversion_does_not_certify_replicas_that_differ() {
    let mut stack = Stack::new(&[A, B], Mode::Off);
    stack.write(0, &[1, 2]);
    stack.damage(A, 1, 99);
    for id in [A, B] {
        stack.tell(id, Event::Checksums(true));
    }
    stack.settle();
    assert_eq!(
        (stack.engine.disputed_sector(), stack.on_disks(1)),
        (Some(4096), vec![99, 2])
    );
    assert_eq!(stack.status(B).unconfirmed_bytes, 1 << 20);
    stack.scrub(Some(B), false);
    assert_eq!(
        (stack.engine.disputed_sector(), stack.on_disks(1)),
        (None, vec![2, 2])
    );
    assert_eq!(stack.status(A).mode, Mode::On);
}

#[test]
fn conversion_skips_only_what_is_a_hole_on_every_replica() {
    let (written, differing) = ((100 << 20) / 4096 + 5, (200 << 20) / 4096 + 7);
    let mut stack = Stack::with_size(&[A, B], Mode::Off, 512 << 20);
    stack.write(written, &[1]);
    stack.damage(A, differing, 99);
    for id in [A, B] {
        stack.node(id).disk.has_exact_holes = true;
        stack.tell(id, Event::Checksums(true));
    }
    stack.run(1500);
    assert!(stack.surveys < 16, "{} surveys", stack.surveys);
    stack.settle();
    assert_eq!(stack.engine.disputed_sector(), Some(differing * 4096));
    assert_eq!(stack.status(B).unconfirmed_bytes, 1 << 20);
    stack.scrub(Some(B), false);
    assert_eq!(stack.status(A).mode, Mode::On);
    // The entries of the data and of the holes are right.
    stack.damage(A, written, 99);
    stack.damage(A, written + 9000, 99);
    assert_eq!(
        [stack.read(written, 1), stack.read(written + 9000, 1)],
        [Ok(vec![1]), Ok(vec![0])]
    );
}

#[test]
fn conversion_reads_32_mib_per_second() {
    let mut stack = Stack::new(&[A, B], Mode::Off);
    for mebibyte in 0..8 {
        stack.write(mebibyte * 256, &[1; 256]);
    }
    stack.settle();
    for id in [A, B] {
        stack.tell(id, Event::Checksums(true));
    }
    let mut run_until_below = |bytes| {
        (1..1000).find(|_| {
            stack.run(10);
            stack.status(A).unconfirmed_bytes < bytes
        })
    };
    run_until_below(8 << 20).unwrap();
    // The other 7 MiB take 219 ms. Each read waits for a tick of 10 ms.
    let ticks = run_until_below(1).unwrap();
    assert!((20..40).contains(&ticks), "{ticks}");
}

/// Returns a volume whose replica B has missed the write of 5 to sector 1.
fn degraded() -> Stack {
    let mut stack = written(&[A, B]);
    stack.kill(B);
    stack.write(1, &[5]);
    stack
}

fn resync(stack: &mut Stack) {
    stack.restart(B);
    stack.settle();
    assert_eq!(stack.row.in_sync().count(), 2);
}

#[test]
fn resync_passes_a_lost_sector_which_fails_until_it_is_accepted() {
    let mut stack = degraded();
    stack.damage(A, 1, 99);
    resync(&mut stack);
    assert_eq!(stack.engine.lost_sectors(), [4096]);
    stack.write(9, &[9]);
    stack.restart(B);
    stack.crash_engine();
    stack.scrub(None, false);
    assert_eq!(
        (stack.read(1, 1), stack.read(2, 2)),
        (Err(IoError::Media), Ok(vec![3, 4]))
    );
    assert_eq!(stack.status(B).errors, 0, "the disk of B is not at fault");
    stack.scrub(None, true);
    assert_eq!(
        (stack.read(0, 3), stack.engine.lost_sectors()),
        (Ok(vec![1, 99, 3]), vec![])
    );
}

#[test]
fn resync_keeps_the_last_good_copy_on_its_target() {
    let mut stack = degraded();
    stack.damage(A, 2, 99);
    stack.node(A).disk.bad.insert(3);
    // The new engine does not know what B has missed (K10).
    stack.crash_engine();
    resync(&mut stack);
    assert_eq!(stack.read(0, 4), Ok(vec![1, 5, 3, 4]));
}

#[test]
fn unreadable_sector_is_not_replaced_with_old_data() {
    let mut stack = degraded();
    stack.restart(A);
    stack.node(A).disk.bad.insert(1);
    resync(&mut stack);
    assert_eq!(stack.read(1, 1), Err(IoError::Media));
}

#[test]
fn scrub_leaves_the_content_of_two_damaged_replicas_to_the_operator() {
    let mut stack = written(&[A, B]);
    stack.damage(A, 1, 98);
    stack.damage(B, 1, 99);
    stack.scrub(Some(B), false);
    assert_eq!(stack.on_disks(1), [98, 99]);
    stack.scrub(Some(B), true);
    assert_eq!(stack.read(1, 1), Ok(vec![99]));
}
