//! Failed pools and the replacement of their storage.

use super::fixture::{GIB, attached, change_of, id, of, pool_wish, view, with_snapshot, with_volume};
use super::*;
use crate::feature_version::DIFFERENCES_KEPT;
use crate::load::pool_failure::{conditions, lost_replicas};

fn failure(node: &str, failed: bool) -> Action {
    Action::PoolFailure {
        name: "sp01".into(),
        node: node.into(),
        failed,
    }
}

fn ready(node: &str) -> Action {
    Action::PoolsObserved {
        node: node.into(),
        ready: vec!["sp01".into()],
    }
}

fn replace(node: &str, expect: u64, force: bool) -> Action {
    Action::ReplacePool {
        wish: pool_wish(node),
        expect,
        force,
    }
}

#[tokio::test]
async fn a_failure_keeps_its_first_time_until_the_pool_recovers() {
    let mut c = with_volume().await;
    assert_eq!(
        c.run(failure("s1", true)).await,
        Ok(Outcome::Unchanged),
        "it never worked"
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
async fn a_lost_replica_may_be_rebuilt_in_its_own_pool() {
    let mut c = with_snapshot().await;
    let rebuild = |pool_revision| Action::PlaceReplica {
        volume: id(1),
        placement: Placement {
            node: "s1".into(),
            pool: "sp01".into(),
            pool_revision,
            // One replica fits: the lost one does not count.
            promise_limit: 10 * GIB,
        },
        replaces: Some(ReplicaId(0)),
    };
    assert!(c.run(rebuild(4)).await.is_err());
    assert!(matches!(
        c.run(replace("s1", 3, false)).await,
        Err(Refused::Revision { .. })
    ));
    assert_eq!(c.run(replace("s1", 4, false)).await, Ok(Outcome::Changed));
    let revision = c.index;
    let lost = lost_replicas(&mut c.conn).await.unwrap();
    assert_eq!((lost.len(), lost[0].replica), (1, ReplicaId(0)));
    let pool = load::pools_on(&mut c.conn, "s1").await.unwrap().remove(0);
    assert!(pool.replaced && !pool.ready);
    let kept = snapshot::snapshot(&mut c.conn, of(1, 1)).await.unwrap().unwrap();
    assert_eq!(kept.copies.keys().collect::<Vec<_>>(), [&ReplicaId(1)]);
    c.run(rebuild(revision)).await.unwrap();

    let Err(Refused::InUse { by, .. }) = c.run(replace("s2", 5, false)).await else {
        panic!("s2 has the only copies now");
    };
    assert_eq!(by, "it holds the last good copy of volume v1, snapshot v1@a");
}

#[tokio::test]
async fn the_last_good_copy_is_given_up_only_by_force() {
    let mut c = with_volume().await;
    c.run(ready("s2")).await.unwrap();
    c.run(failure("s2", true)).await.unwrap();
    assert!(matches!(
        c.run(replace("s1", 4, false)).await,
        Err(Refused::InUse { .. })
    ));

    let mut c = attached().await;
    let remove = Change::Remove {
        expect: view(),
        members: vec![(ReplicaId(1), EjectReason::Unreachable)],
        milestone: Milestone(0),
    };
    c.run(change_of(1, remove)).await.unwrap();
    assert!(matches!(
        c.run(replace("s1", 4, false)).await,
        Err(Refused::InUse { .. })
    ));
    assert_eq!(c.run(replace("s1", 4, true)).await, Ok(Outcome::Changed));
    let members: Vec<_> = c.volume("v1").await.row.in_sync().collect();
    assert_eq!(members, [ReplicaId(0)], "the stale replica is not promoted");
}

#[tokio::test]
async fn nothing_is_replaced_until_every_controller_is_upgraded() {
    let mut c = with_volume().await;
    c.run(Action::InitCluster { id: Uuid::nil() }).await.unwrap();
    c.run(Action::RaiseLevel { to: DIFFERENCES_KEPT }).await.unwrap();
    assert!(matches!(
        c.run(replace("s1", 4, false)).await,
        Err(Refused::State { .. })
    ));
}

#[tokio::test]
async fn a_copy_on_a_node_that_is_offline_is_not_a_good_copy() {
    let mut c = with_snapshot().await;
    for online in [true, false] {
        c.run(Action::NodeConnection {
            name: "s2".into(),
            online,
        })
        .await
        .unwrap();
    }
    let Err(Refused::InUse { by, .. }) = c.run(replace("s1", 4, false)).await else {
        panic!("s2 may never come back");
    };
    assert_eq!(by, "it holds the last good copy of volume v1, snapshot v1@a");
}
