//= docs/dev/replication.md#R5
//! Engine takeover: replicas reject older epochs. A new engine needs one promise, and has unreachable
//! replicas removed.

use stor_replication::body::Body;
use stor_replication::engine::State;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Bench, Rig, block, row, status, view};

#[test]
fn engine_of_older_epoch_is_rejected() {
    let mut bench = Bench::new();
    bench.open(1, view(5, 0), &[]);
    let header = bench.header(Kind::Open, view(4, 0));
    let out = bench.request(2, header, Body::None);
    assert_eq!(status(&out, header.op), Some(Status::Fenced));
    let (op, out) = bench.write(1, view(4, 0), block(0), 7);
    assert_eq!(status(&out, op), Some(Status::WrongView));
}

#[test]
fn fence_survives_a_restart() {
    let mut bench = Bench::new();
    bench.open(1, view(5, 0), &[]);
    let mut bench = bench.restart(super::bench::cache(1));
    let header = bench.header(Kind::Open, view(4, 0));
    let out = bench.request(2, header, Body::None);
    assert_eq!(status(&out, header.op), Some(Status::Fenced));
}

#[test]
fn unclean_start_waits_for_grace_period_before_removal() {
    let mut row = row(&[A, B], &[], 1);
    row.clean_before = false;
    let mut rig = Rig::new(row, false, None);
    rig.offline.push(B);
    rig.run(29_000);
    assert_eq!(rig.proposed, []);
    assert_eq!(rig.engine.state(rig.now), State::Starting);
    rig.run(2000);
    rig.decide();
    rig.run(100);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    rig.write(1, block(0));
    rig.run(10);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn clean_start_removes_offline_replica_within_a_second() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), false, None);
    rig.offline.push(B);
    rig.run(700);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn no_io_is_served_before_offline_replica_is_removed() {
    let mut row = row(&[A, B], &[], 1);
    row.clean_before = false;
    let mut rig = Rig::new(row, false, None);
    rig.offline.push(B);
    rig.write(1, block(0));
    rig.run(31_000);
    assert!(!rig.is_done(1));
    assert_eq!(rig.waiting(Kind::Write), []);
}
