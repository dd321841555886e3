//! Replicas that are reachable but stall a volume: lost packets, slow responses, or a full pool.

use stor_replication::engine::{Event, REQUEST_DEADLINE, ReplicaFault, Request};
use stor_replication::range::ByteRange;
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, Sent, block, row};

fn is_write_to(sent: &Sent, replica: stor_replication::ids::ReplicaId) -> bool {
    sent.replica == replica && sent.header.kind == Kind::Write
}

/// Runs for 10 ms with an MTU black hole: a message of `kind` to `B` is too large for the path, and blocks
/// all later messages on its connection.
fn run_with_black_hole(rig: &mut Rig, kind: Kind) {
    let large = |sent: &Sent| sent.replica == B && sent.header.kind == kind;
    let blocked = rig.sent.iter().find(|sent| large(sent)).map(|sent| sent.link);
    rig.run_if(10, |sent| !large(sent) && Some(sent.link) != blocked);
}

fn expect_removal_within_the_deadline(rig: &mut Rig, mut step: impl FnMut(&mut Rig)) {
    let start = rig.now;
    while rig.proposed.is_empty() {
        assert!(
            rig.now.since(start).as_secs() <= REQUEST_DEADLINE.as_secs() + 1,
            "the replica was not removed within the request deadline"
        );
        step(rig);
    }
    assert!(
        rig.closed.len() >= 2,
        "the replica must have reconnected before its removal"
    );
    let Change::Remove { members, .. } = &rig.proposed[0].1 else {
        panic!("{:?}", rig.proposed)
    };
    assert_eq!(members, &[(B, EjectReason::TimedOut)]);
}

#[test]
fn reconnecting_replica_that_stalls_writes_is_removed_within_deadline() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    expect_removal_within_the_deadline(&mut rig, |rig| run_with_black_hole(rig, Kind::Write));
    assert_eq!(rig.engine.replica_faults(rig.now), [(B, ReplicaFault::Stalled)]);
    assert!(rig.engine.longest_wait(rig.now) >= REQUEST_DEADLINE);
    rig.decide();
    run_with_black_hole(&mut rig, Kind::Write);
    assert!(rig.is_done(1));
}

#[test]
fn reconnecting_replica_that_stalls_reads_is_removed_within_deadline() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(B));
    rig.run(200);
    let mut io = 0;
    expect_removal_within_the_deadline(&mut rig, |rig| {
        if io == 0 || rig.is_done(io) {
            io += 1;
            rig.read(io, block(0));
        }
        run_with_black_hole(rig, Kind::Read);
    });
}

#[test]
fn request_deadline_restarts_after_outage_of_all_replicas() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.take_offline(A);
    rig.take_offline(B);
    rig.run(20_000);
    rig.bring_online(A);
    rig.bring_online(B);
    rig.run_if(2500, |sent| !is_write_to(sent, B));
    assert_eq!(rig.proposed, []);
    rig.run(100);
    assert!(rig.is_done(1));
}

#[test]
fn stall_fault_clears_once_the_timed_out_request_completes() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.submit(1, Request::Flush);
    rig.run_if(4000, |_| false);
    rig.run(2000);
    assert!(rig.is_done(1) && !rig.closed.is_empty());
    assert_eq!(rig.engine.replica_faults(rig.now), []);
}

#[test]
fn replica_is_slow_while_its_writes_lag_behind_another() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    for io in 1..5 {
        rig.write(io, block(0));
        rig.run_if(200, |sent| !is_write_to(sent, B));
        rig.run(10);
    }
    let faults = rig.engine.replica_faults(rig.now);
    assert!(
        matches!(faults[..], [(B, ReplicaFault::Slow { .. })]),
        "{faults:?}"
    );
    for io in 5..50 {
        rig.write(io, block(0));
        rig.run_if(200, |sent| sent.header.kind != Kind::Write);
        rig.run(10);
    }
    assert_eq!(
        rig.engine.replica_faults(rig.now),
        [],
        "equally slow replicas must not be reported"
    );
}

/// Runs while `A` rejects every write for lack of space. Returns the ranges and data that were written to
/// `B`.
fn resync_from_full_replica(rig: &mut Rig, millis: u64) -> Vec<(ByteRange, Option<u64>)> {
    let is_handled_here = |sent: &Sent| match sent.header.kind {
        Kind::Write | Kind::Zero => true,
        kind => kind == Kind::Extents && sent.replica == B,
    };
    let mut received = Vec::new();
    for _ in 0..millis / 10 {
        rig.run_if(10, |sent| !is_handled_here(sent));
        while let Some(at) = rig.sent.iter().position(is_handled_here) {
            let sent = rig.sent.remove(at).unwrap();
            if sent.replica == A {
                rig.reject(&sent, Status::NoSpace);
            } else if sent.header.kind == Kind::Extents {
                // `B` reports no holes, because it has the write that `A` rejected.
                rig.respond_with(&sent, Status::Ok, stor_replication::body::Body::None);
            } else {
                let data = if let stor_replication::body::Body::Data(data) = sent.body {
                    Some(data)
                } else {
                    None
                };
                received.push((sent.header.range(), data));
                rig.respond(&sent);
            }
        }
    }
    received
}

//= docs/dev/replication.md#R12
//= docs/dev/replication.md#R15
#[test]
fn new_replica_replaces_last_replica_whose_pool_is_full() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.write(7, block(3));
    resync_from_full_replica(&mut rig, 2000);
    assert!(!rig.is_done(7));
    assert_eq!(rig.engine.replica_faults(rig.now), [(A, ReplicaFault::NoSpace)]);

    let add_replica = Change::Place {
        replica: B,
        node: "n2".into(),
    };
    rig.row = stor_replication::volume_row::decide(&rig.row, &add_replica).unwrap();
    rig.add(B, rig.row.clone());
    let received = resync_from_full_replica(&mut rig, 4000);
    let last = received.iter().rfind(|(range, _)| range.overlaps(block(3)));
    assert_eq!(
        last,
        Some(&(block(3), Some(7))),
        "a resync copy must not overwrite the deferred write"
    );

    assert!(
        matches!(rig.proposed[..], [(_, Change::Add { member: B, .. })]),
        "{:?}",
        rig.proposed
    );
    rig.decide();
    for _ in 0..20 {
        if rig.proposed.is_empty() {
            resync_from_full_replica(&mut rig, 100);
        }
    }
    std::assert_matches!(&rig.proposed[..], [(_, Change::Remove { members, .. })] if members == &[(A, EjectReason::NoSpace)]);
    rig.decide();
    rig.step(Event::Tick);
    rig.run(100);
    assert!(rig.is_done(7));
}

#[test]
fn discard_reaches_a_full_replica_before_the_writes_that_wait() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.write(1, block(0));
    let (range, discard, fua) = (block(1), true, false);
    rig.submit(2, Request::Zero { range, discard, fua });
    let write = rig.take(Kind::Write, A);
    rig.sent.clear();
    rig.reject(&write, Status::NoSpace);
    let is_data = |sent: &Sent| matches!(sent.header.kind, Kind::Write | Kind::Zero);
    rig.run_if(1500, |sent| !is_data(sent));
    let order: Vec<_> = rig
        .sent
        .iter()
        .filter(|sent| is_data(sent))
        .map(|sent| sent.header.kind)
        .collect();
    assert_eq!(order, [Kind::Zero, Kind::Write]);
}
