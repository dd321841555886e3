//! Tests of the desired state of storage nodes while a volume is rolled back to a snapshot.

use super::*;

/// Returns the replicas of v1 in the desired state of s1 and s2, each with its delete flag.
async fn desired_replicas(c: &mut Catalogue) -> Vec<(u32, bool)> {
    let (signer, _) = stor_attach_token::Signer::generate().unwrap();
    let mut entries = Vec::new();
    for node in ["s1", "s2"] {
        let issuer = crate::security::attach_tokens::Issuer::new(&signer, node);
        let desired = crate::session::desired::load(&mut c.conn, node, issuer)
            .await
            .unwrap();
        let replicas = desired.unwrap().replicas;
        entries.extend(replicas.iter().map(|one| (one.replica, one.delete)));
    }
    entries.sort_unstable();
    entries
}

#[tokio::test]
async fn rollback_keeps_old_replicas_until_new_ones_are_ready() {
    let mut c = with_snapshot().await;
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    let both = [(0, false), (1, false), (2, false), (3, false)];
    assert_eq!(desired_replicas(&mut c).await, both);
    assert!(
        stor_catalogue::replica::pending_replicas(&mut c.conn)
            .await
            .unwrap()
            .iter()
            .all(|one| one.replica.0 > 1)
    );
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Creating);
    assert_eq!(
        desired_replicas(&mut c).await,
        both,
        "one ready replica of two is not enough"
    );
    // The snapshot replica on s2 is unreadable, so the rollback is repeated without it.
    assert_eq!(c.run(back(2, 78, &[0])).await, Ok(Outcome::Changed));
    let again = [
        (0, false),
        (1, false),
        (2, true),
        (3, true),
        (4, false),
        (5, false),
    ];
    assert_eq!(desired_replicas(&mut c).await, again);
    let before = (c.desired("s1").await, c.desired("s2").await);
    c.run(observed("s1", 1, 4)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    let old = [(0, true), (1, true), (2, true), (3, true), (4, false), (5, false)];
    assert_eq!(desired_replicas(&mut c).await, old);
    assert!(c.desired("s1").await > before.0 && c.desired("s2").await > before.1);
    for (node, replica) in [("s1", 0), ("s2", 1), ("s1", 2), ("s2", 3)] {
        assert_eq!(
            c.run(replica_removed(node, 1, replica)).await,
            Ok(Outcome::Changed)
        );
    }
    assert_eq!(
        stor_catalogue::replica::tombstones(&mut c.conn, None)
            .await
            .unwrap()
            .first(),
        None
    );
    let late = Action::UndoRollBack(UndoRollBack {
        volume: id(1),
        expect: c.volume("v1").await.row.view.epoch,
    });
    std::assert_matches!(c.run(late).await, Err(Rejected::State { .. }));
}

#[tokio::test]
async fn undoing_a_rollback_restores_the_previous_state() {
    let mut c = with_snapshot().await;
    // One replica is stale, and must still be stale after the undo.
    row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    let view = c.volume("v1").await.row.view;
    let remove = Change::Remove {
        expect: view,
        members: vec![(ReplicaId(1), EjectReason::TimedOut)],
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, remove)).await);
    let detach = Change::Detach {
        expect: view.epoch,
        clean: true,
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, detach)).await);
    let before = c.volume("v1").await;
    let undo = |epoch| {
        Action::UndoRollBack(UndoRollBack {
            volume: id(1),
            expect: Epoch(epoch),
        })
    };
    assert!(
        matches!(c.run(undo(2)).await, Err(Rejected::State { .. })),
        "no rollback is in progress"
    );
    assert_eq!(c.run(back(2, 77, &[0, 1])).await, Ok(Outcome::Changed));
    assert_eq!(c.run(back(3, 78, &[1])).await, Ok(Outcome::Changed));
    assert!(
        matches!(c.run(undo(3)).await, Err(Rejected::State { .. })),
        "the epoch has changed"
    );
    assert_eq!(c.run(undo(4)).await, Ok(Outcome::Changed));
    let after = c.volume("v1").await;
    assert!(after.row.view.epoch > Epoch(4) && after.row.view.config > before.row.view.config);
    let expected = stor_replication::volume_row::VolumeRow {
        view: after.row.view,
        revision: after.row.revision,
        ..before.row.clone()
    };
    assert_eq!(
        (&after.row, &after.locations, after.phase),
        (&expected, &before.locations, before.phase)
    );
    let half = [(0, false), (1, false), (2, true), (3, true), (4, true), (5, true)];
    assert_eq!(desired_replicas(&mut c).await, half);
    for (node, replica) in [("s1", 2), ("s2", 3), ("s1", 4), ("s2", 5)] {
        c.run(replica_removed(node, 1, replica)).await.unwrap();
    }
    // Replica ids are not reused.
    let next = c.volume("v1").await.row.view.epoch.0;
    assert_eq!(c.run(back(next, 79, &[0, 1])).await, Ok(Outcome::Changed));
    assert!(
        c.volume("v1")
            .await
            .row
            .replicas
            .keys()
            .all(|replica| replica.0 > 5)
    );
}

#[tokio::test]
async fn deleting_a_volume_during_rollback_removes_all_replicas() {
    for force in [None, Some(3)] {
        let mut c = with_snapshot().await;
        c.run(back(1, 77, &[0, 1])).await.unwrap();
        c.run(back(2, 78, &[0])).await.unwrap();
        c.run(observed("s2", 1, 5)).await.unwrap();
        sqlx::query("DELETE FROM snapshots")
            .execute(&mut c.conn)
            .await
            .unwrap();
        let delete = Action::DeleteVolume(DeleteVolume {
            name: "v1".into(),
            expect: None,
            absent: false,
            force: force.map(|epoch| ForcedDelete {
                expect: Epoch(epoch),
                allocated: Vec::new(),
            }),
        });
        assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
        let entries = desired_replicas(&mut c).await;
        assert_eq!(entries, [0, 1, 2, 3, 4, 5].map(|replica| (replica, true)));
    }
}
