//! Tests of forced volume deletion and tombstones, and of pools that never became ready.

use super::*;
use crate::node::DeleteNode;
use crate::pool::{DeletePool, PoolsObserved};
use crate::replica::ReplicaPhase;
use crate::volume::{DeleteVolume, ForcedDelete, NewVolume};

fn forced(n: u128, epoch: u64) -> Action {
    Action::DeleteVolume(DeleteVolume {
        name: format!("v{n}"),
        expect: None,
        absent: false,
        force: Some(ForcedDelete {
            expect: Epoch(epoch),
            allocated: vec![(ReplicaId(1), 3 * GIB)],
        }),
    })
}

async fn list_tombstones(c: &mut Catalogue) -> Vec<(String, Option<u64>)> {
    let tombstones = replica::tombstones(&mut c.conn, None).await.unwrap();
    tombstones
        .into_iter()
        .map(|tombstone| {
            (
                format!(
                    "{} of {} on {}/{}",
                    tombstone.replica, tombstone.name, tombstone.node, tombstone.pool
                ),
                tombstone.allocated,
            )
        })
        .collect()
}

async fn kinds(c: &mut Catalogue) -> Vec<String> {
    let events = event::events(&mut c.conn, 0, 1000).await.unwrap();
    events.into_iter().map(|event| event.kind).collect()
}

#[tokio::test]
async fn forced_deletion_frees_the_volume_name_immediately() {
    let mut c = with_volume().await;
    let before = (c.desired("s1").await, c.desired("s2").await);
    assert_eq!(c.run(forced(1, 0)).await, Ok(Outcome::Changed));
    assert!(volume::volume_named(&mut c.conn, "v1").await.unwrap().is_none());
    assert_eq!(
        list_tombstones(&mut c).await,
        [
            ("0 of v1 on s1/sp01".into(), None),
            ("1 of v1 on s2/sp01".into(), Some(3 * GIB))
        ]
    );
    assert!(
        c.desired("s1").await > before.0 && c.desired("s2").await > before.1,
        "the desired state of both nodes changes"
    );
    std::assert_matches!(c.run(forced(1, 0)).await, Err(Rejected::NotFound { .. }));
    let same_name = NewVolume {
        id: id(2),
        ..volume(1)
    };
    assert_eq!(c.run(Action::CreateVolume(same_name)).await, Ok(Outcome::Created));

    // A node treats a tombstone like any other replica to delete.
    let pending = replica::pending_replicas(&mut c.conn).await.unwrap();
    let removed: Vec<_> = pending.iter().filter(|m| m.volume == id(1)).collect();
    assert_eq!(removed.len(), 2);
    assert!(removed.iter().all(|m| m.phase == ReplicaPhase::Deleting));
    assert_eq!(
        c.run(replica_removed("s1", 1, 1)).await,
        Ok(Outcome::Unchanged),
        "the replica is on another node"
    );
    assert_eq!(c.run(replica_removed("s2", 1, 1)).await, Ok(Outcome::Changed));
    assert_eq!(
        c.run(replica_removed("s2", 1, 1)).await,
        Ok(Outcome::Unchanged),
        "reported again"
    );
    assert_eq!(
        list_tombstones(&mut c).await,
        [("0 of v1 on s1/sp01".into(), None)]
    );
    assert_eq!(
        c.volume("v1").await.row.volume,
        id(2),
        "the name now refers to the new volume"
    );
}

#[tokio::test]
async fn forced_deletion_completes_a_pending_deletion() {
    let mut c = with_volume().await;
    let unforced = Action::DeleteVolume(DeleteVolume {
        name: "v1".into(),
        expect: None,
        absent: false,
        force: None,
    });
    assert_eq!(c.run(unforced).await, Ok(Outcome::Changed));
    assert_eq!(c.run(replica_removed("s1", 1, 0)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(forced(1, 0)).await, Ok(Outcome::Changed));
    assert_eq!(
        list_tombstones(&mut c).await,
        [("1 of v1 on s2/sp01".into(), Some(3 * GIB))]
    );
    assert!(volume::volume_named(&mut c.conn, "v1").await.unwrap().is_none());
}

#[tokio::test]
async fn forced_deletion_fences_only_the_expected_epoch() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    std::assert_matches!(
        c.run(forced(1, 0)).await,
        Err(Rejected::View {
            rejection: Rejection::ViewChanged { .. },
            ..
        })
    );
    let before = c.desired("k1").await;
    assert_eq!(c.run(forced(1, 1)).await, Ok(Outcome::Changed));
    assert!(
        c.desired("k1").await > before,
        "the owner is asked to stop its engine"
    );
}

#[tokio::test]
async fn tombstones_are_abandoned_with_their_node_or_pool() {
    let mut c = with_volume().await;
    c.run(forced(1, 0)).await.unwrap();
    let pool = |force| {
        Action::DeletePool(DeletePool {
            name: "sp01".into(),
            node: "s1".into(),
            expect: None,
            force,
            unusable_reason: None,
        })
    };
    assert_eq!(
        c.run(pool(false)).await.unwrap_err().to_string(),
        "pool sp01 on s1 is in use: cleanup is still pending for 1 replica of deleted volumes"
    );
    assert_eq!(c.run(pool(true)).await, Ok(Outcome::Changed));
    assert_eq!(list_tombstones(&mut c).await.len(), 1);
    let node = |force| {
        Action::DeleteNode(DeleteNode {
            name: "s2".into(),
            expect: None,
            force,
        })
    };
    assert_eq!(
        c.run(node(false)).await.unwrap_err().to_string(),
        "node s2 is in use: it has 1 pool"
    );
    assert_eq!(c.run(node(true)).await, Ok(Outcome::Changed));
    assert_eq!(list_tombstones(&mut c).await.first(), None);
    assert!(
        pool::pools(&mut c.conn).await.unwrap().is_empty(),
        "the node's pools were deleted with it"
    );
    let event_kinds = kinds(&mut c).await;
    assert_eq!(
        event_kinds
            .iter()
            .filter(|kind| *kind == "replica-left-behind")
            .count(),
        2
    );
}

#[tokio::test]
async fn node_with_replicas_cannot_be_force_deleted() {
    let mut c = with_volume().await;
    let node = Action::DeleteNode(DeleteNode {
        name: "s2".into(),
        expect: None,
        force: true,
    });
    assert_eq!(
        c.run(node).await.unwrap_err().to_string(),
        "node s2 is in use: it holds 1 replica"
    );
}

#[tokio::test]
async fn pool_event_is_recorded_once_when_ready_or_rejected() {
    let mut c = cluster().await;
    let ready = |node: &str| {
        Action::PoolsObserved(PoolsObserved {
            node: node.into(),
            ready: vec!["sp01".into()],
        })
    };
    assert!(!kinds(&mut c).await.contains(&"pool-created".into()));
    assert_eq!(c.run(ready("s1")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(ready("s1")).await, Ok(Outcome::Unchanged));
    assert_eq!(
        c.run(ready("k1")).await,
        Ok(Outcome::Unchanged),
        "the node has no pool"
    );
    for node in ["s1", "s2"] {
        let delete = Action::DeletePool(DeletePool {
            name: "sp01".into(),
            node: node.into(),
            expect: None,
            force: false,
            unusable_reason: Some("/pools does not exist".into()),
        });
        assert_eq!(c.run(delete).await, Ok(Outcome::Changed));
    }
    let events = event::events(&mut c.conn, 0, 1000).await.unwrap();
    let pool_events: Vec<(&str, &str)> = events
        .iter()
        .filter(|event| event.kind.starts_with("pool"))
        .map(|event| (event.kind.as_str(), event.message.as_str()))
        .collect();
    assert_eq!(
        pool_events,
        [
            ("pool-created", "Pool sp01 was created on node s1 in /pools/s1."),
            (
                "pool-deleted",
                "Pool sp01 on node s1 was deleted; its directory was not removed."
            ),
            (
                "pool-refused",
                "Pool sp01 was not created: node s2 cannot use /pools/s2: /pools does not exist."
            ),
        ]
    );
}
