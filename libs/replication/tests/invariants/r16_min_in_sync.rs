//= docs/dev/replication.md#R16
//! Minimum in-sync count: I/O is suspended if the in-sync set would otherwise shrink below the minimum.

use stor_replication::engine::State;
use stor_replication::ids::Milestone;
use stor_replication::volume_row::{Change, EjectReason, Rejection, decide};

use super::bench::{A, B, C, Rig, block, cache, lost, row, view};

#[test]
fn catalogue_rejects_removal_below_the_minimum() {
    let row = row(&[A, B, C], &[], 2);
    let members = vec![(B, EjectReason::Unreachable), (C, EjectReason::Unreachable)];
    let remove = Change::Remove {
        expect: view(3, 1),
        members,
        milestone: Milestone(0),
    };
    assert_eq!(
        decide(&row, &remove),
        Err(Rejection::TooFewInSync { left: 1, min: 2 })
    );
    let remove = Change::Remove {
        expect: view(3, 1),
        members: vec![(C, EjectReason::Unreachable)],
        milestone: Milestone(0),
    };
    assert_eq!(
        decide(&row, &remove).unwrap().in_sync().collect::<Vec<_>>(),
        [A, B]
    );
}

#[test]
fn engine_suspends_with_reason_and_resumes_on_reconnect() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    rig.take_offline(B);
    rig.run(60_000);
    assert_eq!(rig.proposed, []);
    assert!(!rig.is_done(1));
    let State::Suspended(reason) = rig.engine.state(rig.now) else {
        panic!("the engine must be suspended")
    };
    assert!(
        reason.contains("n2") && reason.contains("unreachable"),
        "{reason}"
    );
    rig.bring_online(B);
    rig.run(2000);
    assert_eq!(rig.done[&1], Ok(None));
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn last_in_sync_replica_is_never_removed() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.write(1, block(0));
    rig.take_offline(A);
    rig.run(60_000);
    assert_eq!(rig.proposed, []);
    assert!(!rig.is_done(1));
    rig.bring_online(A);
    rig.run(2000);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn rebooted_replica_is_repaired_while_another_stays_offline() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    assert!(rig.is_done(1));
    rig.take_offline(C);
    rig.take_offline(A);
    rig.run(1000);
    assert_eq!(rig.proposed, []);
    let info = rig.info.get_mut(&A).unwrap();
    (info.cache, info.loss) = (cache(9), lost(3));
    rig.bring_online(A);
    rig.write(2, block(9));
    rig.run(5000);
    let remove = Change::Remove {
        expect: view(3, 1),
        members: vec![(C, EjectReason::Unreachable)],
        milestone: Milestone(0),
    };
    let proposed: Vec<Change> = rig.proposed.iter().map(|(_, change)| change.clone()).collect();
    assert_eq!(proposed, [remove], "A and B together meet the minimum");
    rig.decide();
    rig.run(2000);
    assert!(rig.is_done(2));
    assert_eq!(rig.engine.divergent_bytes(), 0);
}
