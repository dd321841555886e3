//! The desired state of storage nodes while a volume is rolled back to a snapshot.

use super::*;

/// Replicas of v1 that their nodes are told of, and whether they are to remove them.
async fn told(c: &mut Catalogue) -> Vec<(u32, bool)> {
    let (signer, _) = stor_attach_token::Signer::generate().unwrap();
    let mut told = Vec::new();
    for node in ["s1", "s2"] {
        let issuer = crate::security::attach_tokens::Issuer::new(&signer, node);
        let desired = crate::session::desired::load(&mut c.conn, node, issuer)
            .await
            .unwrap();
        let replicas = desired.unwrap().replicas;
        told.extend(replicas.iter().map(|one| (one.replica, one.delete)));
    }
    told.sort_unstable();
    told
}

#[tokio::test]
async fn what_a_volume_holds_stays_until_what_it_goes_back_to_is_there() {
    let mut c = with_snapshot().await;
    assert_eq!(c.run(back(1, 77, &[0, 1])).await, Ok(Outcome::Changed));
    let both = [(0, false), (1, false), (2, false), (3, false)];
    assert_eq!(told(&mut c).await, both);
    assert!(
        load::moving(&mut c.conn)
            .await
            .unwrap()
            .iter()
            .all(|one| one.replica.0 > 1)
    );
    c.run(observed("s1", 1, 2)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Creating);
    assert_eq!(told(&mut c).await, both, "one of two is not enough");
    // The copy on s2 can't be read: it goes back again, without that one.
    assert_eq!(c.run(back(2, 78, &[0])).await, Ok(Outcome::Changed));
    let again = [
        (0, false),
        (1, false),
        (2, true),
        (3, true),
        (4, false),
        (5, false),
    ];
    assert_eq!(told(&mut c).await, again);
    let before = (c.desired("s1").await, c.desired("s2").await);
    c.run(observed("s1", 1, 4)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    let old = [(0, true), (1, true), (2, true), (3, true), (4, false), (5, false)];
    assert_eq!(told(&mut c).await, old);
    assert!(c.desired("s1").await > before.0 && c.desired("s2").await > before.1);
    for (node, replica) in [("s1", 0), ("s2", 1), ("s1", 2), ("s2", 3)] {
        assert_eq!(c.run(gone(node, 1, replica)).await, Ok(Outcome::Changed));
    }
    assert!(load::tombstones(&mut c.conn, None).await.unwrap().is_empty());
    let late = Action::UndoRollBack {
        volume: id(1),
        expect: c.volume("v1").await.row.view.epoch,
    };
    assert!(matches!(c.run(late).await, Err(Refused::State { .. })));
}

#[tokio::test]
async fn a_volume_that_can_not_go_back_is_what_it_was() {
    let mut c = with_snapshot().await;
    // One replica is behind, and stays so.
    row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    let view = c.volume("v1").await.row.view;
    let remove = Change::Remove {
        expect: view,
        members: vec![(ReplicaId(1), EjectReason::TimedOut)],
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, remove)).await);
    let ended = Change::Detach {
        expect: view.epoch,
        clean: true,
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, ended)).await);
    let was = c.volume("v1").await;
    let undo = |epoch| Action::UndoRollBack {
        volume: id(1),
        expect: Epoch(epoch),
    };
    assert!(
        matches!(c.run(undo(2)).await, Err(Refused::State { .. })),
        "it does not go back"
    );
    assert_eq!(c.run(back(2, 77, &[0, 1])).await, Ok(Outcome::Changed));
    assert_eq!(c.run(back(3, 78, &[1])).await, Ok(Outcome::Changed));
    assert!(
        matches!(c.run(undo(3)).await, Err(Refused::State { .. })),
        "it was changed since"
    );
    assert_eq!(c.run(undo(4)).await, Ok(Outcome::Changed));
    let is = c.volume("v1").await;
    assert!(is.row.view.epoch > Epoch(4) && is.row.view.config > was.row.view.config);
    let expected = stor_replication::volume_row::VolumeRow {
        view: is.row.view,
        revision: is.row.revision,
        ..was.row.clone()
    };
    assert_eq!(
        (&is.row, &is.places, is.phase),
        (&expected, &was.places, was.phase)
    );
    let half = [(0, false), (1, false), (2, true), (3, true), (4, true), (5, true)];
    assert_eq!(told(&mut c).await, half);
    for (node, replica) in [("s1", 2), ("s2", 3), ("s1", 4), ("s2", 5)] {
        c.run(gone(node, 1, replica)).await.unwrap();
    }
    // Their numbers are not given again.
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
async fn a_volume_that_is_deleted_on_its_way_back_leaves_nothing() {
    for force in [None, Some(3)] {
        let mut c = with_snapshot().await;
        c.run(back(1, 77, &[0, 1])).await.unwrap();
        c.run(back(2, 78, &[0])).await.unwrap();
        c.run(observed("s2", 1, 5)).await.unwrap();
        sqlx::query("DELETE FROM snapshots")
            .execute(&mut c.conn)
            .await
            .unwrap();
        let delete = Action::DeleteVolume {
            name: "v1".into(),
            expect: None,
            gone: false,
            force: force.map(|epoch| ForcedDelete {
                expect: Epoch(epoch),
                allocated: Vec::new(),
            }),
        };
        assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
        let told = told(&mut c).await;
        assert_eq!(told, [0, 1, 2, 3, 4, 5].map(|replica| (replica, true)));
    }
}
