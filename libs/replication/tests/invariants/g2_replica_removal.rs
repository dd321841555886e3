//= docs/dev/replication.md#G2
//! Planned replica removal: the engine proposes it once no block is divergent and the remaining replicas are
//! online. The removal also deletes the replica from the volume.

use stor_replication::engine;
use stor_replication::ids::{ConfigSeq, ReplicaId};
use stor_replication::volume_row::{Change, EjectReason, Rejection, VolumeRow, decide};
use stor_replication::wire::Kind;

use super::bench::{A, B, C, Rig, block, row};

fn request_removal(row: &VolumeRow, replica: ReplicaId) -> Result<VolumeRow, Rejection> {
    decide(row, &Change::RequestRemoval { replica })
}

fn mark_for_removal(rig: &mut Rig, replica: ReplicaId) {
    rig.row = request_removal(&rig.row, replica).unwrap();
    let row = rig.row.clone();
    rig.step(engine::Event::Row(row));
}

fn removal(rig: &Rig) -> Option<Vec<(ReplicaId, EjectReason)>> {
    match rig.proposed.first() {
        Some((_, Change::Remove { members, .. })) => Some(members.clone()),
        _ => None,
    }
}

#[test]
fn marked_replica_stays_in_sync_until_removal_is_committed() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    mark_for_removal(&mut rig, B);
    rig.run(200);
    assert_eq!(removal(&rig), Some(vec![(B, EjectReason::Operator)]));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    assert!(
        !rig.is_done(1),
        "B must acknowledge writes until its removal is committed"
    );
    rig.decide();
    assert!(!rig.row.replicas.contains_key(&B));
    assert!(rig.closed.contains(&B), "the connection to B must be closed");
    rig.run(100);
    assert!(rig.is_done(1));
    rig.write(2, block(0));
    assert_eq!(rig.waiting(Kind::Write), [A]);
}

#[test]
fn planned_removal_waits_while_blocks_are_divergent() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    rig.dirty.insert(A, 1);
    rig.run_if(200, |sent| sent.header.kind != Kind::Read);
    mark_for_removal(&mut rig, B);
    rig.run_if(500, |sent| sent.header.kind != Kind::Read);
    assert_eq!(removal(&rig), None, "data that only B has would be lost");
    rig.run(1000);
    assert!(removal(&rig).is_some());
}

#[test]
fn planned_removal_waits_for_a_remaining_replica_to_respond() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.now = rig.now + std::time::Duration::from_millis(800);
    mark_for_removal(&mut rig, B);
    assert_eq!(removal(&rig), None, "A may have rebooted since its last response");
    rig.run(1200);
    assert!(removal(&rig).is_some());
}

#[test]
fn planned_removal_waits_while_another_replica_is_offline() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.take_offline(C);
    mark_for_removal(&mut rig, B);
    rig.run(200);
    assert_eq!(removal(&rig), None);
    rig.run(600);
    assert_eq!(
        removal(&rig),
        Some(vec![(C, EjectReason::Unreachable)]),
        "the offline replica must be removed first"
    );
    rig.decide();
    rig.run(200);
    assert_eq!(removal(&rig), Some(vec![(B, EjectReason::Operator)]));
}

#[test]
fn offline_marked_replica_is_deleted_from_the_volume() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.take_offline(B);
    mark_for_removal(&mut rig, B);
    rig.run(700);
    rig.decide();
    assert!(!rig.row.replicas.contains_key(&B));
    rig.run(100);
    assert_eq!(rig.engine.row().in_sync().collect::<Vec<_>>(), [A]);
}

#[test]
fn catalogue_removes_unneeded_replica_immediately() {
    let stale = request_removal(&row(&[A], &[B], 1), B).unwrap();
    assert!(!stale.replicas.contains_key(&B));
    let mut detached = row(&[A, B], &[], 1);
    detached.owner = None;
    let marked = request_removal(&detached, B).unwrap();
    assert!(
        marked.replicas[&B].pending_removal,
        "after an unclean shutdown, an engine must perform the removal"
    );
    assert_eq!(marked.view, detached.view);
    detached.clean = true;
    let removed = request_removal(&detached, B).unwrap();
    assert!(!removed.replicas.contains_key(&B));
    assert_eq!(removed.view.config, ConfigSeq(detached.view.config.0 + 1));
}

#[test]
fn removal_request_respects_the_minimum_in_sync() {
    assert_eq!(
        request_removal(&row(&[A], &[B], 1), A),
        Err(Rejection::TooFewInSync { left: 0, min: 1 })
    );
    assert_eq!(
        request_removal(&row(&[A, B], &[], 2), A),
        Err(Rejection::TooFewInSync { left: 1, min: 2 })
    );
    let one = request_removal(&row(&[A, B, C], &[], 2), A).unwrap();
    assert_eq!(
        request_removal(&one, A),
        Err(Rejection::NothingToDo { replica: A })
    );
    assert_eq!(
        request_removal(&one, B),
        Err(Rejection::TooFewInSync { left: 1, min: 2 })
    );
}

#[test]
fn new_replica_gets_a_full_resync() {
    let add_replica = |row: &VolumeRow, replica| {
        let node = String::from("n9");
        decide(row, &Change::Place { replica, node })
    };
    let mut rig = Rig::serving(row(&[A], &[], 1));
    assert_eq!(
        add_replica(&rig.row, A),
        Err(Rejection::NothingToDo { replica: A })
    );
    let full = (1..=8).map(ReplicaId).collect::<Vec<_>>();
    assert_eq!(
        add_replica(&row(&full, &[], 1), ReplicaId(9)),
        Err(Rejection::TooManyReplicas { count: 8 })
    );
    let mut info = rig.info[&A].clone();
    info.in_sync = false;
    rig.info.insert(B, info);
    rig.row = add_replica(&rig.row, B).unwrap();
    let row = rig.row.clone();
    rig.step(engine::Event::Row(row));
    rig.run(3000);
    let (_, change) = rig.proposed.first().expect("the new replica is resynced");
    std::assert_matches!(change, Change::Add { member: B, .. });
    assert_eq!(rig.engine.counters().resynced_bytes, super::bench::SIZE);
}
