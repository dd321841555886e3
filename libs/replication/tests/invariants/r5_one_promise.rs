//= docs/dev/replication.md#R5
//! Engine takeover: replicas reject older epochs. A new engine needs one promise, and has unreachable
//! replicas removed.

use stor_replication::body::Body;
use stor_replication::engine::{Event, State, Timeouts};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Bench, Rig, block, lost, row, status, view};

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

/// Starts an engine after an unclean shutdown, with `B` offline.
fn without_b() -> Rig {
    let mut row = row(&[A, B], &[], 1);
    row.clean_before = false;
    let mut rig = Rig::new(row, false, None);
    rig.offline.push(B);
    rig
}

#[test]
fn intact_promise_shortens_the_wait_to_the_silence_timeout_but_not_below_a_lease() {
    for (silence, wait) in [(None, 1500), (Some(5000), 5000), (Some(500), 1000)] {
        let mut rig = without_b();
        rig.step(Event::Timeouts(Timeouts::from_millis(silence, None)));
        rig.run(wait - 100);
        assert_eq!(rig.proposed, []);
        rig.run(200);
        rig.decide();
        rig.run(100);
        assert_eq!(rig.engine.state(rig.now), State::Serving);
    }
}

#[test]
fn unclean_start_waits_for_grace_period_if_the_promised_replica_lost_its_cache() {
    let mut rig = without_b();
    rig.info.get_mut(&A).unwrap().loss = lost(3);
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
    let mut rig = without_b();
    rig.write(1, block(0));
    rig.run(31_000);
    assert!(!rig.is_done(1));
    assert_eq!(rig.waiting(Kind::Write), []);
}
