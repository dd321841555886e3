//! Failed pools and the replacement of their storage.

use super::fixture::{GIB, attached, change_of, id, of, pool_spec, view, with_snapshot, with_volume};
use super::*;
use crate::node::NodeConnection;
use crate::pool::{PoolFailure, PoolsObserved, ReplacePool, conditions, lost_replicas};
use crate::replica::PlaceReplica;
use crate::volume::Placement;

fn failure(node: &str, failed: bool) -> Action {
    Action::PoolFailure(PoolFailure {
        name: "sp01".into(),
        node: node.into(),
        failed,
    })
}

fn ready(node: &str) -> Action {
    Action::PoolsObserved(PoolsObserved {
        node: node.into(),
        ready: vec!["sp01".into()],
    })
}

fn replace(node: &str, expect: u64, force: bool) -> Action {
    Action::ReplacePool(ReplacePool {
        spec: pool_spec(node),
        expect,
        force,
    })
}

#[tokio::test]
async fn failed_pool_keeps_first_failure_time_until_it_recovers() {
    let mut c = with_volume().await;
    assert_eq!(
        c.run(failure("s1", true)).await,
        Ok(Outcome::Unchanged),
        "a pool that was never ready cannot fail"
    );
    c.run(ready("s1")).await.unwrap();
    assert_eq!(c.run(failure("s1", true)).await, Ok(Outcome::Changed));
    let first = conditions(&mut c.conn).await.unwrap();
    assert!(first[0].failed_since.is_some());
    assert_eq!(c.run(failure("s1", true)).await, Ok(Outcome::Unchanged));
    assert_eq!(conditions(&mut c.conn).await.unwrap(), first);
    assert_eq!(c.run(failure("s1", false)).await, Ok(Outcome::Changed));
    assert_eq!(conditions(&mut c.conn).await.unwrap()[0].failed_since, None);
}

#[tokio::test]
async fn lost_replica_can_be_rebuilt_in_its_replaced_pool() {
    let mut c = with_snapshot().await;
    let rebuild = |pool_revision| {
        Action::PlaceReplica(PlaceReplica {
            volume: id(1),
            placement: Placement {
                node: "s1".into(),
                pool: "sp01".into(),
                pool_revision,
                // Only one replica fits, so the lost replica must not count against the limit.
                provision_limit: 10 * GIB,
            },
            replaces: Some(ReplicaId(0)),
        })
    };
    std::assert_matches!(c.run(rebuild(4)).await, Err(Rejected::PlacementStale { .. }));
    std::assert_matches!(
        c.run(replace("s1", 3, false)).await,
        Err(Rejected::Revision { .. })
    );
    assert_eq!(c.run(replace("s1", 4, false)).await, Ok(Outcome::Changed));
    let revision = c.index;
    let lost = lost_replicas(&mut c.conn).await.unwrap();
    assert_eq!((lost.len(), lost[0].replica), (1, ReplicaId(0)));
    let pool = pool::pools_on(&mut c.conn, "s1").await.unwrap().remove(0);
    assert!(pool.replaced && !pool.ready);
    let kept = snapshot::snapshot(&mut c.conn, of(1, 1)).await.unwrap().unwrap();
    assert_eq!(kept.replicas.keys().collect::<Vec<_>>(), [&ReplicaId(1)]);
    c.run(rebuild(revision)).await.unwrap();

    let Err(Rejected::InUse { by, .. }) = c.run(replace("s2", 5, false)).await else {
        panic!("replacing the pool on s2 must be rejected: it holds the only replicas");
    };
    assert_eq!(by, "it holds the last good replica of volume v1, snapshot v1@a");
}

#[tokio::test]
async fn replacing_pool_with_last_good_replica_requires_force() {
    let mut c = with_volume().await;
    c.run(ready("s2")).await.unwrap();
    c.run(failure("s2", true)).await.unwrap();
    std::assert_matches!(c.run(replace("s1", 4, false)).await, Err(Rejected::InUse { .. }));

    let mut c = attached().await;
    let remove = Change::Remove {
        expect: view(),
        members: vec![(ReplicaId(1), EjectReason::Unreachable)],
        milestone: Milestone(0),
    };
    c.run(change_of(1, remove)).await.unwrap();
    std::assert_matches!(c.run(replace("s1", 4, false)).await, Err(Rejected::InUse { .. }));
    assert_eq!(c.run(replace("s1", 4, true)).await, Ok(Outcome::Changed));
    let members: Vec<_> = c.volume("v1").await.row.in_sync().collect();
    assert_eq!(members, [ReplicaId(0)], "the stale replica is not promoted");
}

#[tokio::test]
async fn replica_on_offline_node_does_not_count_as_good() {
    let mut c = with_snapshot().await;
    for online in [true, false] {
        c.run(Action::NodeConnection(NodeConnection {
            name: "s2".into(),
            online,
        }))
        .await
        .unwrap();
    }
    let Err(Rejected::InUse { by, .. }) = c.run(replace("s1", 4, false)).await else {
        panic!("replacing the pool on s1 must be rejected: s2 may never reconnect");
    };
    assert_eq!(by, "it holds the last good replica of volume v1, snapshot v1@a");
}
