//! A replica that returns heals what the others cannot verify, and undoes nothing that a client relies on.
//= docs/dev/replication.md#K10

use stor_replication::engine::{IoError, Request};
use stor_replication::ids::ReplicaId;
use stor_replication::range::ByteRange;

use super::bench::{A, B};
use super::stack::{Stack, written};

/// Returns a volume whose first region is dirty.
fn dirty() -> Stack {
    let mut stack = written(&[A, B]);
    stack.write(9, &[9]);
    stack
}

/// Lets a new engine start while B is down.
fn start_without_b(stack: &mut Stack) {
    stack.kill(B);
    stack.crash_engine();
    stack.run(40_000);
    assert_eq!(stack.row.in_sync().collect::<Vec<_>>(), [A]);
}

fn resync(stack: &mut Stack, start: fn(&mut Stack, ReplicaId)) {
    start(stack, B);
    stack.settle();
    assert_eq!(stack.row.in_sync().count(), 2);
}

#[test]
fn replica_that_returns_last_heals_the_first() {
    for crash in [Stack::restart, Stack::cut_power] {
        let mut stack = dirty();
        stack.damage(A, 1, 99);
        stack.damage(B, 2, 99);
        stack.node(A).disk.bad.insert(3);
        crash(&mut stack, A);
        start_without_b(&mut stack);
        stack.write(0, &[5]);
        // A read that fails has shown nothing.
        assert_eq!(stack.read(3, 1), Err(IoError::Media));
        resync(&mut stack, crash);
        let on_disks = [0, 1, 2, 3].map(|sector| stack.on_disks(sector));
        assert_eq!(on_disks, [[5, 5], [2, 2], [3, 3], [4, 4]]);
        assert_eq!(stack.read(0, 4), Ok(vec![5, 2, 3, 4]));
        assert_eq!(stack.status(A).unconfirmed_bytes, 0);
    }
}

#[test]
fn running_engine_heals_from_a_replica_whose_writes_were_flushed() {
    let mut stack = dirty();
    stack.submit(Request::Flush).unwrap();
    stack.kill(B);
    stack.write(0, &[5]);
    stack.damage(A, 1, 99);
    stack.restart(A);
    resync(&mut stack, Stack::cut_power);
    assert_eq!(stack.on_disks(1), [2, 2]);
}

#[test]
fn read_does_not_wait_for_the_resync_to_reach_the_damage() {
    let mut stack = dirty();
    stack.damage(A, 1, 99);
    stack.node(A).disk.bad.insert(3);
    stack.restart(A);
    start_without_b(&mut stack);
    stack.withholds_resync_slots = true;
    stack.restart(B);
    stack.run(2000);
    assert_eq!([stack.read(1, 1), stack.read(3, 1)], [Ok(vec![2]), Ok(vec![4])]);
    assert_eq!(stack.row.in_sync().count(), 1);
}

#[test]
fn write_that_the_replica_has_missed_stays() {
    for engine_crashes in [false, true] {
        let mut stack = dirty();
        start_without_b(&mut stack);
        stack.write(1, &[5]);
        stack.restart(A);
        if engine_crashes {
            stack.crash_engine();
        }
        resync(&mut stack, Stack::restart);
        assert_eq!(stack.on_disks(1), [5, 5]);
    }
}

#[test]
fn write_that_the_replica_has_lost_stays() {
    for engine_crashes in [false, true] {
        let mut stack = written(&[A, B]);
        stack.write(1, &[5]);
        stack.restart(A);
        if engine_crashes {
            start_without_b(&mut stack);
        }
        resync(&mut stack, Stack::cut_power);
        assert_eq!(stack.on_disks(1), [5, 5]);
    }
}

#[test]
fn unacknowledged_write_stays_once_a_client_has_read_it() {
    let mut stack = dirty();
    stack.kill(B);
    let (range, discard, fua) = (ByteRange::new(4096, 4096), false, false);
    stack.begin(Request::Zero { range, discard, fua });
    stack.run(10);
    stack.restart(A);
    start_without_b(&mut stack);
    assert_eq!(stack.read(1, 1), Ok(vec![0]));
    resync(&mut stack, Stack::restart);
    assert_eq!(stack.on_disks(1), [0, 0]);
}
