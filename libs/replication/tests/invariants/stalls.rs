//! Replicas that can be reached but hold a volume up: lost packets, slow answers, a full pool.

use stor_replication::engine::{Event, REQUEST_DEADLINE, ReplicaFault, Request};
use stor_replication::range::ByteRange;
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, Sent, block, row};

fn is_write_to(sent: &Sent, replica: stor_replication::ids::ReplicaId) -> bool {
    sent.replica == replica && sent.header.kind == Kind::Write
}

/// Runs for 10 ms. A message of `kind` to `B` is too large for the path, and nothing behind it arrives either.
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
            "not removed"
        );
        step(rig);
    }
    assert!(rig.closed.len() >= 2, "it has reconnected");
    let Change::Remove { members, .. } = &rig.proposed[0].1 else {
        panic!("{:?}", rig.proposed)
    };
    assert_eq!(members, &[(B, EjectReason::TimedOut)]);
}

#[test]
fn a_member_that_reconnects_but_takes_no_write_is_removed_within_the_deadline() {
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
fn a_member_that_reconnects_but_answers_no_read_is_removed_within_the_deadline() {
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
fn a_member_gets_the_whole_deadline_again_after_an_outage_of_all() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.lose(A);
    rig.lose(B);
    rig.run(20_000);
    rig.back(A);
    rig.back(B);
    rig.run_if(2500, |sent| !is_write_to(sent, B));
    assert_eq!(rig.proposed, []);
    rig.run(100);
    assert!(rig.is_done(1));
}

#[test]
fn a_member_is_not_stalled_once_it_has_answered_what_timed_out() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.submit(1, Request::Flush);
    rig.run_if(4000, |_| false);
    rig.run(2000);
    assert!(rig.is_done(1) && !rig.closed.is_empty());
    assert_eq!(rig.engine.replica_faults(rig.now), []);
}

#[test]
fn a_member_is_slow_while_its_writes_lag_behind_another() {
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
    assert_eq!(rig.engine.replica_faults(rig.now), [], "equally slow");
}

/// Runs while `A` refuses every write for lack of space. Returns the ranges and data that were written to `B`.
fn resync_from_a_full_member(rig: &mut Rig, millis: u64) -> Vec<(ByteRange, Option<u64>)> {
    let mut received = Vec::new();
    for _ in 0..millis / 10 {
        rig.run_if(10, |sent| !matches!(sent.header.kind, Kind::Write | Kind::Zero));
        while let Some(at) = rig
            .sent
            .iter()
            .position(|sent| matches!(sent.header.kind, Kind::Write | Kind::Zero))
        {
            let sent = rig.sent.remove(at).unwrap();
            if sent.replica == A {
                rig.refuse(&sent, Status::NoSpace);
            } else {
                let data = if let stor_replication::body::Body::Data(data) = sent.body {
                    Some(data)
                } else {
                    None
                };
                received.push((sent.header.range(), data));
                rig.answer(&sent);
            }
        }
    }
    received
}

//= docs/replication.md#R12
//= docs/replication.md#R15
#[test]
fn a_new_replica_takes_the_place_of_the_last_member_when_its_pool_is_full() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.write(7, block(3));
    resync_from_a_full_member(&mut rig, 2000);
    assert!(!rig.is_done(7));
    assert_eq!(rig.engine.replica_faults(rig.now), [(A, ReplicaFault::NoSpace)]);

    let place = Change::Place {
        replica: B,
        node: "n2".into(),
    };
    rig.row = stor_replication::volume_row::decide(&rig.row, &place).unwrap();
    rig.add(B, rig.row.clone());
    let received = resync_from_a_full_member(&mut rig, 4000);
    let last = received.iter().rfind(|(range, _)| range.overlaps(block(3)));
    assert_eq!(
        last,
        Some(&(block(3), Some(7))),
        "a copy without the write came last"
    );

    assert!(
        matches!(rig.proposed[..], [(_, Change::Add { member: B, .. })]),
        "{:?}",
        rig.proposed
    );
    rig.decide();
    for _ in 0..20 {
        if rig.proposed.is_empty() {
            resync_from_a_full_member(&mut rig, 100);
        }
    }
    assert!(
        matches!(&rig.proposed[..], [(_, Change::Remove { members, .. })] if members == &[(A, EjectReason::NoSpace)])
    );
    rig.decide();
    rig.step(Event::Tick);
    rig.run(100);
    assert!(rig.is_done(7));
}
