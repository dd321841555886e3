//= docs/dev/replication.md#S4
//! Snapshot atomicity: a snapshot is ready when every in-sync replica has created it in the same
//! uninterrupted attempt and the catalogue has accepted it.

use stor_replication::engine::Event;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{Change, Rejection, SnapshotFailReason, decide};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, C, Rig, Sent, block, row, snapshot, view};

fn has_failed_with(rig: &Rig, expected: SnapshotFailReason) -> bool {
    matches!(rig.proposed[..], [(_, Change::SnapshotFailed { reason: reported, .. })] if reported == expected)
}

#[test]
fn snapshot_needs_every_in_sync_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(1000, |sent| {
        sent.header.kind != Kind::Snapshot || sent.replica == A
    });
    assert_eq!(rig.proposed, []);
    rig.run(20);
    std::assert_matches!(&rig.proposed[..], [(_, Change::SnapshotReady { members, .. })] if members[..] == [A, B]);
}

#[test]
fn lost_connection_aborts_the_snapshot_and_resumes_writes() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(100, |sent| sent.header.kind != Kind::Snapshot);
    rig.write(1, block(0));
    assert_eq!(rig.waiting(Kind::Write), []);
    rig.take_offline(B);
    rig.bring_online(B);
    rig.run(300);
    assert!(rig.is_done(1));
    assert!(
        has_failed_with(&rig, SnapshotFailReason::Interrupted),
        "{:?}",
        rig.proposed
    );
}

/// Decides all proposals, and checks that the snapshot is among them and that the in-sync set ends as `in_sync`.
fn check_snapshot_and_change_succeed(mut rig: Rig, in_sync: &[ReplicaId]) {
    let mut is_ready = false;
    for _ in 0..20 {
        rig.run(200);
        if let Some((_, change)) = rig.proposed.first() {
            assert!(!matches!(change, Change::SnapshotFailed { .. }), "{change:?}");
            is_ready |= matches!(change, Change::SnapshotReady { .. });
            rig.decide();
        }
    }
    assert_eq!(
        (is_ready, &rig.row.in_sync().collect::<Vec<_>>()[..]),
        (true, in_sync)
    );
}

#[test]
fn end_of_a_resync_or_a_move_does_not_abort_a_snapshot() {
    for is_snapshot_first in [false, true] {
        for (members, absent, in_sync) in [(&[A][..], &[B][..], &[A, B][..]), (&[A, B], &[], &[A])] {
            let mut rig = Rig::new(row(members, absent, 1), true, None);
            let is_held_back =
                |sent: &Sent| absent.contains(&sent.replica) && sent.header.kind == Kind::Flush;
            rig.run_if(3000, |sent| !is_held_back(sent));
            if is_snapshot_first {
                rig.request_snapshot(Some(1), true);
                rig.run_if(100, |sent| !is_held_back(sent));
            }
            if absent.is_empty() {
                rig.row = decide(&rig.row, &Change::RequestRemoval { replica: B }).unwrap();
                rig.step(Event::Row(rig.row.clone()));
            }
            rig.run(300);
            rig.request_snapshot(Some(1), false);
            check_snapshot_and_change_succeed(rig, in_sync);
        }
    }
}

#[test]
fn rejected_snapshot_names_the_replica_without_removing_it() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    let precheck = rig.sent.iter().find(|sent| sent.replica == B).cloned().unwrap();
    assert_eq!(precheck.header.kind, Kind::MaySnapshot);
    rig.reject(&precheck, Status::SnapshotUnsupported);
    let expected = Change::SnapshotFailed {
        expect: view(3, 1).epoch,
        snapshot: snapshot(1),
        reason: SnapshotFailReason::NotSupported,
        replica: Some(B),
    };
    assert_eq!(rig.proposed, [(rig.proposed[0].0, expected)]);
    rig.write(1, block(0));
    rig.run(2000);
    assert!(rig.is_done(1));
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn precheck_is_retried_while_the_snapshot_is_unknown() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    for _ in 0..3 {
        let precheck = rig.sent.iter().find(|sent| sent.replica == B).cloned().unwrap();
        rig.sent.retain(|sent| *sent != precheck);
        rig.reject(&precheck, Status::SnapshotUnknown);
        rig.run_if(250, |sent| sent.replica == A);
    }
    assert_eq!(rig.proposed, []);
    rig.run(250);
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotReady { .. })]);
}

#[test]
fn catalogue_rejects_snapshot_with_wrong_view_or_missing_replica() {
    let row = row(&[A, B], &[C], 1);
    let ready = |expect, members: &[_]| Change::SnapshotReady {
        expect,
        snapshot: snapshot(1),
        members: members.to_vec(),
        copying: Vec::new(),
    };
    std::assert_matches!(
        decide(&row, &ready(view(3, 0), &[A, B])),
        Err(Rejection::ViewChanged { .. })
    );
    std::assert_matches!(
        decide(&row, &ready(view(3, 1), &[A])),
        Err(Rejection::SnapshotIncomplete { replica: B, .. })
    );
    let next = decide(&row, &ready(view(3, 1), &[A, B])).unwrap();
    assert!(next.revision > row.revision);
}

#[test]
fn responses_to_an_earlier_attempt_are_ignored() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(20, |sent| sent.header.kind != Kind::Snapshot);
    let first: Vec<_> = rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Snapshot)
        .cloned()
        .collect();
    assert_eq!(first.len(), 2);
    rig.request_snapshot(Some(2), false);
    rig.run_if(300, |sent| sent.header.kind != Kind::Snapshot);
    assert_eq!(rig.waiting(Kind::Snapshot).len(), 4);
    rig.write(1, block(0));
    for sent in first {
        rig.respond(&sent);
    }
    assert_eq!(rig.proposed, []);
    rig.run(50);
    let ready =
        |change: &Change| matches!(change, Change::SnapshotReady { snapshot: of, .. } if *of == snapshot(2));
    assert!(
        matches!(&rig.proposed[..], [(_, change)] if ready(change)),
        "{:?}",
        rig.proposed
    );
}
