//! Tests of creating, changing and deleting nodes, pools, classes and volumes, including the rejections.

use super::*;
use crate::attachment::Attach;
use crate::class::{ClassTimeouts, StoredClassSpec};
use crate::node::{ChangeNode, DeleteNode, NodeKind, NodeReported, ReportedNodeInfo};
use crate::pool::{DeletePool, PoolRepaired, StoredPoolSpec};
use crate::replica::ReplicaRepaired;
use crate::volume::{DeleteVolume, NewVolume};

#[tokio::test]
async fn replica_metadata_repair_is_recorded_once_for_existing_replica() {
    let mut c = cluster().await;
    c.run(Action::CreateVolume(volume(1))).await.unwrap();
    let repaired = |node: &str, found: &str| {
        Action::ReplicaRepaired(ReplicaRepaired {
            node: node.into(),
            volume: id(1),
            replica: ReplicaId(0),
            description: "copy A of the superblock was damaged at byte 0 of /p/r0.meta".into(),
            found: found.into(),
        })
    };
    assert_eq!(c.run(repaired("s1", "then")).await, Ok(Outcome::Changed));
    // A new leader reports the same repair again.
    assert_eq!(c.run(repaired("s1", "then")).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(repaired("s2", "then")).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(repaired("s1", "later")).await, Ok(Outcome::Changed));
    let events = event::events(&mut c.conn, 0, 100).await.unwrap();
    let repair_events: Vec<_> = events
        .iter()
        .filter(|event| event.kind == "replica-mended")
        .collect();
    assert_eq!(repair_events.len(), 2);
    assert!(
        repair_events[0].message.contains("volume v1 on node s1")
            && repair_events[0].message.contains("/p/r0.meta")
    );
}

#[tokio::test]
async fn pool_repair_is_recorded_once_for_existing_pool() {
    let mut c = cluster().await;
    let repaired = |pool: &str| {
        Action::PoolRepaired(PoolRepaired {
            node: "s1".into(),
            pool: pool.into(),
            description: "it goes on".into(),
            found: "then".into(),
        })
    };
    let pool = pool_spec("s1").name;
    assert_eq!(c.run(repaired(&pool)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(repaired(&pool)).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(repaired("other")).await, Ok(Outcome::Unchanged));
}

#[tokio::test]
async fn create_is_idempotent_and_conflicts_name_the_difference() {
    let mut c = cluster().await;
    assert_eq!(c.run(node("s1", NodeKind::Storage)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(
        c.run(node("s1", NodeKind::Diskless)).await,
        Err(Rejected::Exists { .. })
    );
    assert_eq!(
        c.run(Action::CreatePool(pool_spec("s1"))).await,
        Ok(Outcome::Unchanged)
    );
    let other_dir = StoredPoolSpec {
        dir: "/elsewhere".into(),
        ..pool_spec("s1")
    };
    let rejected = c.run(Action::CreatePool(other_dir)).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "pool sp01 on s1 already exists: its directory is /pools/s1"
    );
    let same_dir = StoredPoolSpec {
        name: "sp02".into(),
        ..pool_spec("s1")
    };
    let rejected = c.run(Action::CreatePool(same_dir)).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "pool sp01 on s1 already exists: it uses directory /pools/s1"
    );
    for dir in ["/pools/s1/inner", "/pools"] {
        let nested = StoredPoolSpec {
            name: "sp02".into(),
            dir: dir.into(),
            ..pool_spec("s1")
        };
        let rejected = c.run(Action::CreatePool(nested)).await.unwrap_err();
        assert_eq!(
            rejected.to_string(),
            "node s1 has pool sp01 in /pools/s1, and pools cannot be nested; choose a directory outside it"
        );
    }
    let beside = StoredPoolSpec {
        name: "sp02".into(),
        dir: "/pools/s1-too".into(),
        ..pool_spec("s1")
    };
    let allowed = c.try_out(Action::CreatePool(beside)).await;
    assert_eq!(allowed, Ok(Outcome::Created));
    let diskless = c.run(Action::CreatePool(pool_spec("k1"))).await.unwrap_err();
    assert_eq!(diskless.to_string(), "node k1 is diskless and cannot have pools");
    std::assert_matches!(
        c.run(Action::CreatePool(pool_spec("s9"))).await,
        Err(Rejected::NotFound { .. })
    );

    assert_eq!(c.run(Action::CreateVolume(volume(1))).await, Ok(Outcome::Created));
    // A retried request is planned again and therefore has a different id.
    let again = NewVolume {
        id: id(77),
        ..volume(1)
    };
    assert_eq!(c.run(Action::CreateVolume(again)).await, Ok(Outcome::Unchanged));
    let larger = NewVolume {
        spec: volume_spec(11 * GIB),
        ..volume(1)
    };
    let rejected = c.run(Action::CreateVolume(larger)).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "volume v1 already exists: its size is 10.0 GiB (10737418240 bytes)"
    );

    let class = |replicas, transport: Option<&str>| {
        Action::CreateClass(StoredClassSpec {
            name: "gold".into(),
            replicas,
            pool: None,
            tags: Vec::new(),
            transport: transport.map(str::to_owned),
            anti_affinity: None,
            affinity: None,
            scrub_days: None,
            sector_size: None,
            timeouts: ClassTimeouts::default(),
            locality: false,
            keep_deleted: None,
            checksums: None,
        })
    };
    assert_eq!(c.run(class(3, Some("fuse"))).await, Ok(Outcome::Created));
    for (other, difference) in [
        (class(2, Some("fuse")), "its number of replicas is 3"),
        (class(3, None), "its `transport` setting is fuse"),
    ] {
        let rejected = c.run(other).await.unwrap_err().to_string();
        assert!(rejected.ends_with(difference), "{rejected}");
    }
}

#[tokio::test]
async fn stale_placement_is_rejected() {
    let mut c = cluster().await;
    let mut changed = volume(1);
    changed.placements[1].pool_revision = 3;
    std::assert_matches!(
        c.run(Action::CreateVolume(changed)).await,
        Err(Rejected::PlacementStale { .. })
    );
    let mut full = volume(1);
    full.placements[1].provision_limit = 10 * GIB - 1;
    std::assert_matches!(
        c.run(Action::CreateVolume(full)).await,
        Err(Rejected::PlacementStale { .. })
    );
    // The placement is empty because it was skipped while a volume of the same name was being deleted.
    let mut without = volume(1);
    without.placements.clear();
    std::assert_matches!(
        c.run(Action::CreateVolume(without)).await,
        Err(Rejected::PlacementStale { .. })
    );
    // Two concurrently planned volumes count against the same provisioning limit.
    let tight = |n| {
        let mut new = volume(n);
        for placement in &mut new.placements {
            placement.provision_limit = 15 * GIB;
        }
        Action::CreateVolume(new)
    };
    assert_eq!(c.run(tight(1)).await, Ok(Outcome::Created));
    let rejected = c.run(tight(2)).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "the placement is out of date: the capacity of pool sp01 on s1 was provisioned for other volumes"
    );
}

#[tokio::test]
async fn change_with_wrong_expected_revision_is_rejected() {
    let mut c = cluster().await;
    let set = |expect| {
        Action::ChangeNode(ChangeNode {
            name: "s1".into(),
            expect,
            properties: BTreeMap::from([("zone".into(), String::new()), ("rack".into(), "7".into())]),
            address: None,
        })
    };
    std::assert_matches!(
        c.run(set(Some(9))).await,
        Err(Rejected::Revision {
            expected: 9,
            current: 1,
            ..
        })
    );
    assert_eq!(c.run(set(Some(1))).await, Ok(Outcome::Changed));
    assert_eq!(c.run(set(None)).await, Ok(Outcome::Unchanged));
    let node = node::node(&mut c.conn, "s1").await.unwrap().unwrap();
    assert_eq!(node.properties, BTreeMap::from([("rack".into(), "7".into())]));
    assert_eq!(node.revision, 7);
}

#[tokio::test]
async fn objects_in_use_cannot_be_deleted() {
    let mut c = with_volume().await;
    let delete_node = |name: &str| {
        Action::DeleteNode(DeleteNode {
            name: name.into(),
            expect: None,
            force: false,
        })
    };
    let delete_pool = || {
        Action::DeletePool(DeletePool {
            name: "sp01".into(),
            node: "s1".into(),
            expect: None,
            force: false,
            unusable_reason: None,
        })
    };
    assert_eq!(
        c.run(delete_node("s1")).await.unwrap_err().to_string(),
        "node s1 is in use: it holds 1 replica"
    );
    assert_eq!(
        c.run(delete_pool()).await.unwrap_err().to_string(),
        "pool sp01 on s1 is in use: it holds 1 replica"
    );
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert_eq!(
        c.run(delete_node("k1")).await.unwrap_err().to_string(),
        "node k1 is in use: volume v1 is attached on it"
    );
    let delete = || {
        Action::DeleteVolume(DeleteVolume {
            name: "v1".into(),
            expect: None,
            absent: false,
            force: None,
        })
    };
    assert_eq!(
        c.run(delete()).await.unwrap_err().to_string(),
        "volume v1 is in use: it is attached on node k1"
    );
    row(c
        .run(change(
            1,
            Change::Detach {
                expect: Epoch(1),
                clean: true,
                milestone: Milestone(0),
            },
            "k1",
        ))
        .await);
    assert_eq!(c.run(delete_node("k1")).await, Ok(Outcome::Changed));

    assert_eq!(c.run(delete()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(delete()).await, Ok(Outcome::Unchanged));
    std::assert_matches!(
        c.run(Action::CreateVolume(volume(1))).await,
        Err(Rejected::State { .. })
    );
    std::assert_matches!(
        c.run(Action::Attach(attach(1, "s1", 1))).await,
        Err(Rejected::State { .. })
    );
    assert_eq!(
        c.run(replica_removed("s2", 1, 0)).await,
        Ok(Outcome::Unchanged),
        "s2 does not hold replica 0"
    );
    assert_eq!(c.run(replica_removed("s1", 1, 0)).await, Ok(Outcome::Changed));
    assert_eq!(c.volume("v1").await.locations.len(), 1);
    assert_eq!(
        c.run(replica_removed("s1", 1, 0)).await,
        Ok(Outcome::Unchanged),
        "a repeated report must change nothing"
    );
    assert_eq!(c.run(replica_removed("s2", 1, 1)).await, Ok(Outcome::Changed));
    assert!(volume::volume_named(&mut c.conn, "v1").await.unwrap().is_none());
    assert_eq!(c.run(delete_pool()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(delete_node("s1")).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn desired_state_changes_only_on_affected_nodes() {
    let mut c = with_volume().await;
    let before = (
        c.desired("s1").await,
        c.desired("s2").await,
        c.desired("k1").await,
    );
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert_eq!(c.desired("k1").await, c.index);
    assert_eq!(
        (c.desired("s1").await, c.desired("s2").await),
        (before.0, before.1)
    );
    let node_report = |address: &str| {
        Action::NodeReported(NodeReported {
            name: "s2".into(),
            info: ReportedNodeInfo {
                rejoins: false,
                data_address: Some(address.into()),
                version: "0.1.0".into(),
                boot_id: "b".into(),
                transports: Vec::new(),
            },
        })
    };
    assert_eq!(c.run(node_report("10.0.0.2:3371")).await, Ok(Outcome::Changed));
    assert_eq!(
        c.desired("k1").await,
        c.index,
        "the engine on k1 needs the new address of s2"
    );
    assert_eq!(c.run(node_report("10.0.0.2:3371")).await, Ok(Outcome::Unchanged));
    let forced = Attach {
        force: true,
        ..attach(1, "s1", 1)
    };
    row(c.run(Action::Attach(forced)).await);
    assert_eq!(
        (c.desired("k1").await, c.desired("s1").await),
        (c.index, c.index),
        "k1 must stop its engine and s1 must start one"
    );
    let since = node::desired_since(&mut c.conn, c.index - 1).await.unwrap();
    assert_eq!(since.len(), 2);
}
