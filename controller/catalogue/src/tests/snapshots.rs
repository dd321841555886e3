//! Snapshots: made together, failed together, removed with their last copy; volumes made of them.

use stor_replication::ids::{Milestone, SnapshotId};
use stor_replication::volume_row::SnapshotTrouble;

use super::fixture::{ask, attached, change_of, of, ready, view, with_snapshot};
use super::*;
use crate::audit;
use crate::snapshot::{self, CopyPhase, SnapshotPhase};

async fn one(c: &mut Catalogue, id: SnapshotId) -> snapshot::Snapshot {
    snapshot::snapshot(&mut c.conn, id).await.unwrap().unwrap()
}

fn copy_gone(id: SnapshotId, node: &str, replica: u32) -> Action {
    Action::CopiesObserved {
        node: node.into(),
        gone: vec![(id, ReplicaId(replica))],
        made: Vec::new(),
        lost: Vec::new(),
    }
}

#[tokio::test]
async fn it_is_ready_when_the_engine_of_that_view_says_so() {
    let mut c = attached().await;
    let before = (c.desired("s1").await, c.desired("k1").await);
    assert_eq!(c.run(ask(1, "a", &[1])).await, Ok(Outcome::Created));
    assert!(c.desired("s1").await > before.0 && c.desired("k1").await > before.1);
    assert_eq!(
        c.run(ask(2, "a", &[1])).await,
        Ok(Outcome::Unchanged),
        "asked again"
    );
    let id = of(1, 1);
    assert_eq!(one(&mut c, id).await.phase, SnapshotPhase::Creating);
    let old = View {
        epoch: Epoch(0),
        config: ConfigSeq(0),
    };
    assert!(c.run(ready(id, 1, old)).await.is_err(), "of another epoch");
    let incomplete = Change::SnapshotReady {
        expect: view(),
        snapshot: id,
        members: vec![ReplicaId(0)],
        copying: Vec::new(),
    };
    assert!(c.run(change_of(1, incomplete)).await.is_err(), "without a member");
    row(c.run(ready(id, 1, view())).await);
    let made = one(&mut c, id).await;
    assert_eq!(made.phase, SnapshotPhase::Ready);
    assert!(made.copies.values().all(|copy| copy.phase == CopyPhase::Ready));
    row(c.run(ready(id, 1, view())).await);
    let late = Change::SnapshotFailed {
        expect: Epoch(1),
        snapshot: id,
        why: SnapshotTrouble::TimedOut,
        replica: None,
    };
    assert!(
        c.run(change_of(1, late)).await.is_err(),
        "what is ready does not fail"
    );
    assert_eq!(one(&mut c, id).await.phase, SnapshotPhase::Ready);
}

#[tokio::test]
async fn of_a_batch_all_are_ready_or_none() {
    let mut c = attached().await;
    c.run(Action::CreateVolume(volume(2))).await.unwrap();
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(observed(node, 2, replica)).await.unwrap();
    }
    row(c.run(Action::Attach(attach(2, "k1", 0))).await);
    assert_eq!(c.run(ask(1, "a", &[1, 2])).await, Ok(Outcome::Created));
    assert!(one(&mut c, of(1, 1)).await.holds());
    assert!(
        c.run(ready(of(1, 1), 1, view())).await.is_err(),
        "not before all hold their writes"
    );
    let go = |batch| Action::GoSnapshots {
        batch: Uuid::from_u128(batch),
    };
    assert_eq!(c.run(go(1)).await, Ok(Outcome::Changed));
    row(c.run(ready(of(1, 1), 1, view())).await);
    assert_eq!(one(&mut c, of(1, 1)).await.phase, SnapshotPhase::Taken);
    row(c.run(ready(of(1, 2), 2, view())).await);
    for n in [1, 2] {
        assert_eq!(one(&mut c, of(1, n)).await.phase, SnapshotPhase::Ready);
    }
    // And one that fails takes along what the other has.
    assert_eq!(c.run(ask(2, "b", &[1, 2])).await, Ok(Outcome::Created));
    assert_eq!(c.run(go(2)).await, Ok(Outcome::Changed));
    row(c.run(ready(of(2, 1), 1, view())).await);
    let failed = Change::SnapshotFailed {
        expect: Epoch(1),
        snapshot: of(2, 2),
        why: SnapshotTrouble::NotSupported,
        replica: Some(ReplicaId(1)),
    };
    row(c.run(change_of(2, failed)).await);
    for n in [1, 2] {
        let void = one(&mut c, of(2, n)).await;
        assert_eq!(void.phase, SnapshotPhase::Failed);
        assert!(
            void.reason.contains("node s2") && void.reason.contains("reflink"),
            "{}",
            void.reason
        );
        assert!(void.copies.values().all(|copy| copy.phase == CopyPhase::Deleting));
    }
    // Asked for again under the same name: what failed is forgotten with its last copy.
    assert_eq!(c.run(ask(3, "b", &[1])).await, Ok(Outcome::Created));
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(copy_gone(of(2, 1), node, replica)).await.unwrap();
    }
    assert!(snapshot::snapshot(&mut c.conn, of(2, 1)).await.unwrap().is_none());
    let named = snapshot::snapshot_named(&mut c.conn, "v1", "b").await.unwrap();
    assert_eq!(named.unwrap().id, of(3, 1));
}

#[tokio::test]
async fn it_goes_with_its_last_copy_and_the_volume_after_it() {
    let mut c = with_snapshot().await;
    let id = of(1, 1);
    let delete = |name: &str| Action::DeleteVolume {
        name: name.into(),
        expect: None,
        gone: false,
        force: None,
    };
    assert!(matches!(c.run(delete("v1")).await, Err(Refused::InUse { .. })));
    let remove = Action::DeleteSnapshot {
        snapshot: id,
        expect: None,
    };
    assert_eq!(c.run(remove.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(remove).await, Ok(Outcome::Unchanged));
    assert_eq!(
        c.run(copy_gone(id, "s2", 0)).await,
        Ok(Outcome::Unchanged),
        "that one is on s1"
    );
    c.run(copy_gone(id, "s1", 0)).await.unwrap();
    assert_eq!(one(&mut c, id).await.copies.len(), 1);
    c.run(copy_gone(id, "s2", 1)).await.unwrap();
    assert!(snapshot::snapshot(&mut c.conn, id).await.unwrap().is_none());
    assert_eq!(c.run(delete("v1")).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn a_volume_is_deleted_before_its_snapshots() {
    let mut c = with_snapshot().await;
    let retire = || Action::RetireVolume {
        name: "v1".into(),
        expect: None,
    };
    let refused = |reply: Reply| matches!(reply, Err(Refused::State { .. } | Refused::InUse { .. }));
    row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    assert!(refused(c.run(retire()).await), "somebody has it");
    let ended = Change::Detach {
        expect: Epoch(2),
        clean: true,
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, ended)).await);
    assert_eq!(c.run(retire()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(retire()).await, Ok(Outcome::Unchanged));

    assert!(refused(c.run(Action::Attach(attach(1, "k1", 2))).await));
    assert!(refused(c.run(ask(2, "later", &[1])).await));
    assert!(
        refused(c.run(Action::CreateVolume(volume(1))).await),
        "its name is taken"
    );
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Available, "its replicas stay");
    let bereft = load::Which::Bereft;
    assert!(load::volumes_which(&mut c.conn, bereft).await.unwrap().is_empty());

    let remove = Action::DeleteSnapshot {
        snapshot: of(1, 1),
        expect: None,
    };
    c.run(remove).await.unwrap();
    let left = load::volumes_which(&mut c.conn, load::Which::Bereft)
        .await
        .unwrap();
    assert_eq!(left.len(), 1, "nothing needs it any more");
    let delete = Action::DeleteVolume {
        name: "v1".into(),
        expect: Some(left[0].row.revision),
        gone: false,
        force: None,
    };
    assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn after_a_restore_nothing_is_made_in_place_of_what_may_be_ready() {
    let mut c = attached().await;
    c.run(ask(1, "a", &[1])).await.unwrap();
    c.run(Action::BeginHistory(NewHistory {
        id: Uuid::from_u128(88),
        backup_index: 9,
        backup_at: "2026-01-01T00:00:00Z".into(),
        authority: String::new(),
    }))
    .await
    .unwrap();
    let kept = one(&mut c, of(1, 1)).await;
    assert_eq!(kept.phase, SnapshotPhase::Failed);
    assert!(kept.copies.values().all(|copy| copy.phase == CopyPhase::Ready));
}

#[tokio::test]
async fn a_node_or_pool_with_copies_is_not_forgotten() {
    let mut c = with_snapshot().await;
    let force = Action::DeleteVolume {
        name: "v1".into(),
        expect: None,
        gone: false,
        force: Some(ForcedDelete {
            expect: Epoch(1),
            allocated: Vec::new(),
        }),
    };
    assert!(
        matches!(c.run(force).await, Err(Refused::InUse { .. })),
        "not by force either"
    );
    let pool = |force| Action::DeletePool {
        name: "sp01".into(),
        node: "s1".into(),
        expect: None,
        force,
        refused: None,
    };
    assert!(matches!(c.run(pool(false)).await, Err(Refused::InUse { .. })));
}

/// What the engine says when both replicas' pools can't share blocks.
fn begun(id: SnapshotId, n: u128) -> Action {
    let change = Change::SnapshotReady {
        expect: view(),
        snapshot: id,
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: vec![ReplicaId(0), ReplicaId(1)],
    };
    change_of(n, change)
}

fn copies_seen(id: SnapshotId, node: &str, replica: u32, is_made: bool) -> Action {
    let (mut made, mut lost) = (Vec::new(), Vec::new());
    if is_made { &mut made } else { &mut lost }.push((id, ReplicaId(replica)));
    Action::CopiesObserved {
        node: node.into(),
        gone: Vec::new(),
        made,
        lost,
    }
}

#[tokio::test]
async fn one_that_is_copied_is_ready_when_every_copy_is_whole() {
    let mut c = attached().await;
    let id = of(1, 1);
    c.run(ask(1, "a", &[1])).await.unwrap();
    row(c.run(begun(id, 1)).await);
    assert_eq!(one(&mut c, id).await.phase, SnapshotPhase::Taken);
    assert_eq!(c.run(copies_seen(id, "s1", 0, true)).await, Ok(Outcome::Changed));
    assert_eq!(
        one(&mut c, id).await.phase,
        SnapshotPhase::Taken,
        "one is not enough"
    );
    assert_eq!(c.run(copies_seen(id, "s2", 1, true)).await, Ok(Outcome::Changed));
    let made = one(&mut c, id).await;
    assert_eq!(made.phase, SnapshotPhase::Ready);
    assert!(made.copies.values().all(|copy| copy.phase == CopyPhase::Ready));
}

#[tokio::test]
async fn half_a_copy_goes_and_without_a_whole_one_there_is_no_snapshot() {
    for other_is_whole in [true, false] {
        let mut c = attached().await;
        let id = of(1, 1);
        c.run(ask(1, "a", &[1])).await.unwrap();
        row(c.run(begun(id, 1)).await);
        c.run(copies_seen(id, "s2", 1, false)).await.unwrap();
        let half = one(&mut c, id).await;
        assert_eq!(half.copies[&ReplicaId(1)].phase, CopyPhase::Deleting);
        assert_eq!(half.phase, SnapshotPhase::Taken);
        c.run(copies_seen(id, "s1", 0, other_is_whole)).await.unwrap();
        let ended = one(&mut c, id).await;
        if other_is_whole {
            assert_eq!(ended.phase, SnapshotPhase::Ready, "the other is copied anew");
            c.run(copy_gone(id, "s2", 1)).await.unwrap();
            let volume = c.volume("v1").await;
            assert!(one(&mut c, id).await.lacks(&volume, ReplicaId(1)));
        } else {
            assert_eq!(ended.phase, SnapshotPhase::Failed);
            assert!(ended.reason.contains("no replica could finish"), "{ended:?}");
        }
    }
}

#[tokio::test]
async fn what_is_being_made_of_a_volume_that_grows_is_not_made() {
    let mut c = attached().await;
    assert_eq!(c.run(ask(1, "a", &[1])).await, Ok(Outcome::Created));
    let resize = Action::ResizeVolume {
        name: "v1".into(),
        expect: None,
        size: 20 * GIB,
        pools: Vec::new(),
    };
    c.run(resize).await.unwrap();
    let grow = Action::GrowVolume {
        volume: id(1),
        size: 20 * GIB,
        expect: None,
    };
    row(c.run(grow).await);
    let late = c.run(ready(of(1, 1), 1, view())).await;
    assert!(
        late.is_err(),
        "it would have 10 GiB, and its copies more: {late:?}"
    );
}

#[tokio::test]
async fn a_tenant_has_no_more_snapshots_than_it_may_have() {
    let mut c = cluster().await;
    let wish = TenantWish {
        most_snapshots: Some(2),
        ..tenant("kc1")
    };
    c.run(Action::CreateTenant(wish)).await.unwrap();
    let mut new = volume(1);
    new.wish.tenant = Some("kc1".into());
    c.run(Action::CreateVolume(new)).await.unwrap();
    c.run(observed("s1", 1, 0)).await.unwrap();
    c.run(observed("s2", 1, 1)).await.unwrap();
    assert_eq!(c.run(ask(1, "a", &[1])).await, Ok(Outcome::Created));
    assert_eq!(c.run(ask(2, "b", &[1])).await, Ok(Outcome::Created));
    let refused = c.run(ask(3, "c", &[1])).await.unwrap_err().to_string();
    assert!(refused.contains("2 of the 2 snapshots"), "{refused}");
    assert_eq!(c.run(ask(2, "b", &[1])).await, Ok(Outcome::Unchanged));
}

#[tokio::test]
async fn the_audit_log_names_what_a_change_is_about() {
    let mut c = with_snapshot().await;
    let gone = SnapshotId(Uuid::from_u128(9));
    let deletes = |snapshot| Action::DeleteSnapshot {
        snapshot,
        expect: None,
    };
    let detach = Action::Detach {
        volume: id(1),
        expect: Epoch(1),
        force: false,
    };
    let restore = Restore {
        new: volume(2),
        snapshot: of(1, 1),
        copies: Vec::new(),
        replaces: Vec::new(),
        transfer: false,
    };
    for (action, expected) in [
        (ask(2, "b", &[1, 2]), "create-snapshots v1@b v2@b".to_owned()),
        (deletes(of(1, 1)), "delete-snapshot v1@a".to_owned()),
        (deletes(gone), format!("delete-snapshot {gone}")),
        (Action::Attach(attach(1, "k1", 1)), "attach v1 on k1".to_owned()),
        (detach, "detach v1".to_owned()),
        (
            Action::RestoreSnapshot(restore),
            "restore-snapshot v1@a as v2".to_owned(),
        ),
        (
            Action::CreatePool(pool_wish("s1")),
            "create-pool sp01 on s1".to_owned(),
        ),
        (Action::CreateVolume(volume(3)), "create-volume v3".to_owned()),
    ] {
        let summary = audit::Summary::of(&action);
        assert_eq!(summary.change(&mut c.conn).await.unwrap(), expected);
    }
}
