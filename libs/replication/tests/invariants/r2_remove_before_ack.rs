//= docs/dev/replication.md#R2
//! Removal before completion: writes complete without a replica only after the catalogue has removed it and a
//! remaining replica has stored the new view.

use stor_replication::engine::{FailReason, IoError, State};
use stor_replication::ids::Milestone;
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, C, Rig, block, row, view};

#[test]
fn removal_requires_a_response_from_a_remaining_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.is_done(1));
    // A stops responding. It may have rebooted, so B may be the last replica with the write.
    rig.run_if(1000, |sent| sent.replica == B);
    rig.take_offline(B);
    rig.run_if(1500, |sent| sent.replica == B);
    assert_eq!(
        rig.proposed,
        [],
        "no remaining replica has confirmed that it still has the write"
    );
    assert_eq!(rig.waiting(Kind::StoreView), [A]);
    rig.run(100);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn ping_responses_are_not_enough_for_a_removal() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(5000);
    // A's disk fails while the volume is idle. Its process keeps running and responds to pings from memory.
    let from_memory = |sent: &super::bench::Sent| sent.header.kind == Kind::Ping;
    rig.run_if(1000, from_memory);
    rig.take_offline(B);
    rig.run_if(5000, from_memory);
    assert_eq!(rig.proposed, [], "B is the last replica with a working disk");
    rig.bring_online(B);
    rig.run_if(1000, |sent| sent.replica == B || from_memory(sent));
    assert_eq!(rig.proposed, []);
}

#[test]
fn completed_writes_are_not_enough_for_a_removal() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    // A's data file is truncated. Writes to it succeed, but it stores no view.
    let is_no_check = |sent: &super::bench::Sent| sent.header.kind != Kind::StoreView;
    rig.run_if(1000, is_no_check);
    rig.take_offline(B);
    for id in 1..10 {
        rig.write(id, block(id));
        rig.run_if(100, is_no_check);
    }
    assert_eq!(rig.proposed, [], "B is the last replica with the data");
    rig.run(100);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn write_waits_for_committed_removal_and_stored_view() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.take_offline(B);
    rig.run(700);
    let remove = Change::Remove {
        expect: view(3, 1),
        members: vec![(B, EjectReason::Unreachable)],
        milestone: Milestone(0),
    };
    assert_eq!(
        rig.proposed
            .iter()
            .map(|(_, change)| change.clone())
            .collect::<Vec<_>>(),
        [remove]
    );
    std::assert_matches!(rig.engine.state(rig.now), State::Suspended(_));
    rig.run(5000);
    assert!(
        !rig.is_done(1),
        "the write must wait until the removal is committed"
    );
    assert_eq!(
        rig.proposed.len(),
        1,
        "the removal must not be proposed again while its outcome is unknown"
    );

    rig.decide();
    assert_eq!(rig.waiting(Kind::StoreView), [A]);
    assert!(
        !rig.is_done(1),
        "the write must wait until a replica has stored the new view"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::StoreView);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn new_engine_completes_no_write_before_its_view_is_stored() {
    // The previous engine may have removed a replica and crashed before another replica stored the new view.
    let mut rig = Rig::new(row(&[A], &[B], 1), false, None);
    rig.write(1, block(0));
    rig.run_if(200, |sent| sent.header.kind != Kind::StoreView);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert!(!rig.is_done(1));
    rig.respond_if(|sent| sent.header.kind == Kind::StoreView);
    rig.run(20);
    assert!(rig.is_done(1));
}

#[test]
fn replica_with_newer_membership_version_fails_the_engine() {
    // The catalogue was restored from a backup and has lost the record of later removals.
    for later in [A, C] {
        let mut rig = Rig::new(row(&[A, B], &[C], 1), true, None);
        rig.info.get_mut(&later).unwrap().stored = view(2, 7);
        rig.write(1, block(0));
        rig.run(1000);
        let state = rig.engine.state(rig.now);
        assert_eq!(
            state,
            State::Failed(FailReason::CatalogueBehind),
            "replica {later}"
        );
        assert_eq!(rig.done.get(&1), Some(&Err(IoError::Failed)));
    }
}

/// No controller responds. The pending removal could be committed at any later time, regardless of the state
/// of the other replicas by then.
#[test]
fn pending_removal_is_cancelled_when_the_replica_reconnects() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.take_offline(B);
    rig.run(700);
    assert_eq!(rig.proposed.len(), 1);
    rig.bring_online(B);
    rig.run(5000);
    let cancellation = Change::Remove {
        expect: view(3, 1),
        members: Vec::new(),
        milestone: Milestone(0),
    };
    assert_eq!(
        rig.proposed.len(),
        2,
        "the cancellation must be proposed exactly once"
    );
    assert_eq!(rig.proposed[1].1, cancellation);
    rig.write(1, block(0));
    rig.run(100);
    assert!(rig.is_done(1), "both replicas have acknowledged the write");

    // If the cancellation is committed first, the removal is rejected.
    rig.proposed.swap(0, 1);
    rig.decide();
    rig.decide();
    assert_eq!(rig.row.in_sync().collect::<Vec<_>>(), [A, B]);
    rig.write(2, block(1));
    rig.run(2000);
    assert!(rig.is_done(2));
    assert_eq!(rig.proposed, []);
}

#[test]
fn pending_removal_is_cancelled_when_the_remaining_disk_fails() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.take_offline(B);
    rig.run(5000);
    assert_eq!(
        rig.proposed.len(),
        1,
        "the removal must stay pending while A is healthy"
    );
    // The volume is idle, so only a probe of A's disk can detect its failure.
    rig.run_if(1000, |sent| sent.header.kind == Kind::Ping);
    let probe = rig.sent.iter().find(|sent| sent.header.kind == Kind::StoreView);
    let probe = probe.expect("the engine probes the disk of A").clone();
    rig.reject(&probe, Status::DiskFailed);
    rig.run_if(1000, |sent| sent.header.kind == Kind::Ping);
    assert!(rig.proposed[1].1.withdraws());
}

#[test]
fn pending_removal_is_cancelled_when_no_replica_remains_online() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.take_offline(B);
    rig.run(700);
    rig.run(5000);
    assert_eq!(
        rig.proposed.len(),
        1,
        "the removal must stay pending while A is online"
    );
    rig.take_offline(A);
    rig.run(100);
    assert!(rig.proposed[1].1.withdraws());
    rig.proposed.remove(0);
    rig.decide();
    rig.bring_online(B);
    rig.run(3000);
    // B has all writes, while A may have rebooted.
    std::assert_matches!(&rig.proposed[0].1, Change::Remove { members, .. } if members[0].0 == A);
}
