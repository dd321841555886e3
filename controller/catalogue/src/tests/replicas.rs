//! Tests of adding, moving and removing replicas, draining nodes, and growing volumes.

use super::*;
use crate::node::{EvacuateNode, EvacuationMode, NodeConnection, NodeKind};
use crate::replica::{PlaceReplica, RemoveReplica};
use crate::volume::{GrowVolume, Placement, ResizeVolume, SetMinInSync};

/// Returns a catalogue with a third storage node, s3, and the revision of its pool.
pub(super) async fn with_third_node() -> (Catalogue, u64) {
    let mut c = with_volume().await;
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(observed(node, 1, replica)).await.unwrap();
    }
    c.run(node("s3", NodeKind::Storage)).await.unwrap();
    c.run(Action::CreatePool(pool_spec("s3"))).await.unwrap();
    let revision = c.index;
    (c, revision)
}

/// Builds the action that places a replica of v1 on s3. `revision` is the expected revision of the pool.
pub(super) fn place_on_s3(revision: u64, replaces: Option<u32>) -> Action {
    Action::PlaceReplica(PlaceReplica {
        volume: id(1),
        placement: Placement {
            node: "s3".into(),
            pool: "sp01".into(),
            pool_revision: revision,
            provision_limit: 100 * GIB,
        },
        replaces: replaces.map(ReplicaId),
    })
}

impl Catalogue {
    /// Requests the removal of the replaced replicas, as the leader does once it has evidence of the others.
    pub(super) async fn remove_replaced(&mut self, name: &str) {
        let found = self.volume(name).await;
        for replica in found.replaced(&found.row) {
            let volume = found.row.volume;
            self.run(Action::RemoveReplica(RemoveReplica { volume, replica }))
                .await
                .unwrap();
        }
    }
}

fn request_removal(replica: u32) -> Action {
    Action::RemoveReplica(RemoveReplica {
        volume: id(1),
        replica: ReplicaId(replica),
    })
}

async fn replicas(c: &mut Catalogue) -> Vec<(u32, String, bool, bool)> {
    let volume = c.volume("v1").await;
    let one = |(id, m): (&ReplicaId, &stor_replication::volume_row::ReplicaEntry)| {
        (
            id.0,
            m.node.clone(),
            m.state == SyncState::InSync,
            m.pending_removal,
        )
    };
    volume.row.replicas.iter().map(one).collect()
}

async fn tombstones(c: &mut Catalogue) -> Vec<(u32, String)> {
    let left = replica::tombstones(&mut c.conn, None).await.unwrap();
    left.into_iter().map(|one| (one.replica.0, one.node)).collect()
}

fn replica_state(id: u32, node: &str, in_sync: bool, leaving: bool) -> (u32, String, bool, bool) {
    (id, node.to_owned(), in_sync, leaving)
}

/// Returns a catalogue with v1 attached on k1 and replica 0 being moved to s3. The new replica exists but is
/// not in sync yet.
async fn with_move_in_progress() -> Catalogue {
    let (mut c, revision) = with_third_node().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    row(c.run(place_on_s3(revision, Some(0))).await);
    c.run(observed("s3", 1, 2)).await.unwrap();
    c
}

pub(super) fn add(member: u32, config: u64) -> Action {
    let expect = View {
        epoch: Epoch(1),
        config: ConfigSeq(config),
    };
    let member = ReplicaId(member);
    change(
        1,
        Change::Add {
            expect,
            member,
            size: None,
        },
        "k1",
    )
}

fn remove(member: u32, config: u64, reason: EjectReason) -> Action {
    let expect = View {
        epoch: Epoch(1),
        config: ConfigSeq(config),
    };
    let members = vec![(ReplicaId(member), reason)];
    change(
        1,
        Change::Remove {
            expect,
            members,
            milestone: Milestone(0),
        },
        "k1",
    )
}

#[tokio::test]
async fn replica_move_never_reduces_the_in_sync_count() {
    let mut c = with_move_in_progress().await;
    assert_eq!(
        replicas(&mut c).await,
        [
            replica_state(0, "s1", true, false),
            replica_state(1, "s2", true, false),
            replica_state(2, "s3", false, false)
        ]
    );
    let updated = row(c.run(add(2, 0)).await);
    assert!(
        !updated.replicas[&ReplicaId(0)].pending_removal,
        "the old replica must stay until the leader has evidence of the others"
    );
    c.remove_replaced("v1").await;
    assert_eq!(
        replicas(&mut c).await,
        [
            replica_state(0, "s1", true, true),
            replica_state(1, "s2", true, false),
            replica_state(2, "s3", true, false)
        ]
    );
    let before = c.desired("s1").await;
    let updated = row(c.run(remove(0, 1, EjectReason::Operator)).await);
    assert!(!updated.replicas.contains_key(&ReplicaId(0)));
    assert_eq!(
        replicas(&mut c).await,
        [
            replica_state(1, "s2", true, false),
            replica_state(2, "s3", true, false)
        ]
    );
    assert_eq!(tombstones(&mut c).await, [(0, "s1".into())]);
    assert!(
        c.desired("s1").await > before,
        "s1 must be notified to delete the replica"
    );
    c.run(replica_removed("s1", 1, 0)).await.unwrap();
    assert_eq!(tombstones(&mut c).await, []);
}

#[tokio::test]
async fn ejected_move_source_is_removed_when_its_replacement_joins() {
    let mut c = with_move_in_progress().await;
    row(c.run(remove(0, 0, EjectReason::Unreachable)).await);
    row(c.run(add(2, 1)).await);
    c.remove_replaced("v1").await;
    assert_eq!(
        replicas(&mut c).await,
        [
            replica_state(1, "s2", true, false),
            replica_state(2, "s3", true, false)
        ]
    );
    assert_eq!(tombstones(&mut c).await, [(0, "s1".into())]);
}

#[tokio::test]
async fn replaced_replica_stays_while_another_is_out_of_sync() {
    let mut c = with_move_in_progress().await;
    row(c.run(remove(1, 0, EjectReason::Unreachable)).await);
    row(c.run(add(2, 1)).await);
    c.remove_replaced("v1").await;
    let all = [
        replica_state(0, "s1", true, false),
        replica_state(1, "s2", false, false),
        replica_state(2, "s3", true, false),
    ];
    assert_eq!(
        replicas(&mut c).await,
        all,
        "s3 would otherwise hold the only in-sync replica"
    );
    let volume = c.volume("v1").await;
    assert_eq!(volume.replaced(&volume.row).len(), 0);
    // If the move is cancelled, the old replica no longer counts as replaced.
    let mut modified = volume.row.clone();
    modified.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    assert_eq!(volume.replaced(&modified).len(), 1);
    modified.replicas.get_mut(&ReplicaId(2)).unwrap().pending_removal = true;
    assert_eq!(volume.replaced(&modified).len(), 0);
    row(c.run(add(1, 2)).await);
    c.remove_replaced("v1").await;
    assert_eq!(replicas(&mut c).await[0], replica_state(0, "s1", true, true));
    // The replacement is ejected before the old replica has been removed.
    row(c.run(remove(2, 3, EjectReason::Unreachable)).await);
    assert_eq!(replicas(&mut c).await[0], replica_state(0, "s1", true, false));
    row(c.run(add(2, 4)).await);
    c.remove_replaced("v1").await;
    assert_eq!(replicas(&mut c).await[0], replica_state(0, "s1", true, true));
}

#[tokio::test]
async fn node_holds_at_most_one_replica_of_a_volume() {
    let (mut c, revision) = with_third_node().await;
    row(c.run(place_on_s3(revision, Some(0))).await);
    for replaces in [None, Some(1)] {
        let second = c.run(place_on_s3(revision, replaces)).await;
        assert!(
            matches!(second, Err(Rejected::PlacementStale { .. })),
            "{second:?}"
        );
    }
}

#[tokio::test]
async fn replica_move_is_idempotent_and_can_be_cancelled() {
    let (mut c, revision) = with_third_node().await;
    row(c.run(place_on_s3(revision, Some(0))).await);
    assert_eq!(
        c.run(place_on_s3(revision, Some(0))).await,
        Ok(Outcome::Unchanged)
    );
    row(c.run(request_removal(2)).await);
    assert_eq!(
        replicas(&mut c).await,
        [
            replica_state(0, "s1", true, false),
            replica_state(1, "s2", true, false)
        ]
    );
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    row(c.run(request_removal(0)).await);
    assert_eq!(c.run(request_removal(0)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(c.run(request_removal(7)).await, Err(Rejected::View { .. }));
    let too_few = c.run(request_removal(1)).await;
    std::assert_matches!(
        too_few,
        Err(Rejected::View {
            rejection: Rejection::TooFewInSync { left: 0, min: 1 },
            ..
        })
    );
}

/// Returns a catalogue with v1 attached, three replicas in sync and a minimum of 2.
async fn with_three_in_sync(replaces: Option<u32>) -> Catalogue {
    let (mut c, revision) = with_third_node().await;
    let minimum = SetMinInSync {
        name: "v1".into(),
        expect: None,
        min: 2,
        explicit: true,
    };
    for action in [
        Action::InitCluster { id: Uuid::max() },
        Action::RaiseFeatureVersion { to: NEWEST },
        Action::SetMinInSync(minimum),
        Action::Attach(attach(1, "k1", 0)),
        place_on_s3(revision, replaces),
        observed("s3", 1, 2),
        add(2, 0),
    ] {
        c.run(action).await.unwrap();
    }
    c
}

#[tokio::test]
async fn replica_and_its_replacement_count_once_for_a_removal() {
    let mut c = with_three_in_sync(Some(0)).await;
    let refused = c.run(request_removal(1)).await;
    assert!(
        matches!(
            refused,
            Err(Rejected::View {
                rejection: Rejection::TooFewInSync { left: 1, min: 2 },
                ..
            })
        ),
        "{refused:?}"
    );
    row(c.run(request_removal(0)).await);
}

#[tokio::test]
async fn pending_removal_ends_when_the_minimum_needs_its_replica() {
    let mut c = with_three_in_sync(None).await;
    row(c.run(request_removal(0)).await);
    row(c.run(remove(1, 1, EjectReason::Unreachable)).await);
    assert_eq!(replicas(&mut c).await[0], replica_state(0, "s1", true, true));
    row(c.run(request_removal(1)).await);
    assert_eq!(replicas(&mut c).await[0], replica_state(0, "s1", true, false));
}

#[tokio::test]
async fn replica_ids_are_never_reused() {
    let (mut c, revision) = with_third_node().await;
    for number in 2..5 {
        row(c.run(place_on_s3(revision, None)).await);
        assert!(
            replicas(&mut c)
                .await
                .contains(&replica_state(number, "s3", false, false))
        );
        row(c.run(request_removal(number)).await);
        c.run(replica_removed("s3", 1, number)).await.unwrap();
        assert_eq!(tombstones(&mut c).await, []);
    }
}

#[tokio::test]
async fn replica_of_detached_volume_is_removed_immediately() {
    let (mut c, _) = with_third_node().await;
    row(c.run(request_removal(1)).await);
    assert_eq!(replicas(&mut c).await, [replica_state(0, "s1", true, false)]);
    assert_eq!(c.volume("v1").await.row.view.config, ConfigSeq(1));
}

#[tokio::test]
async fn stale_pool_revision_or_unknown_replaced_replica_is_rejected() {
    let (mut c, revision) = with_third_node().await;
    std::assert_matches!(
        c.run(place_on_s3(revision - 1, None)).await,
        Err(Rejected::PlacementStale { .. })
    );
    std::assert_matches!(
        c.run(place_on_s3(revision, Some(9))).await,
        Err(Rejected::View { .. })
    );
}

#[tokio::test]
async fn node_evacuation_is_idempotent_and_can_be_cancelled() {
    let (mut c, _) = with_third_node().await;
    let evacuate = |leaving| {
        Action::EvacuateNode(EvacuateNode {
            name: "s1".into(),
            mode: leaving,
        })
    };
    for mode in [Some(EvacuationMode::Drain), Some(EvacuationMode::Lost), None] {
        assert_eq!(c.run(evacuate(mode)).await, Ok(Outcome::Changed));
        assert_eq!(c.run(evacuate(mode)).await, Ok(Outcome::Unchanged));
        let node = node::node(&mut c.conn, "s1").await.unwrap().unwrap();
        assert_eq!(node.evacuation, mode);
    }
}

#[tokio::test]
async fn offline_since_is_stored_in_the_catalogue() {
    let (mut c, _) = with_third_node().await;
    let connection = |online| {
        Action::NodeConnection(NodeConnection {
            name: "s1".into(),
            online,
        })
    };
    c.run(connection(true)).await.unwrap();
    c.run(connection(false)).await.unwrap();
    let at = c.log.last().unwrap().at.clone();
    let node = node::node(&mut c.conn, "s1").await.unwrap().unwrap();
    assert_eq!(node.offline_since, Some(at));
    c.run(connection(true)).await.unwrap();
    let node = node::node(&mut c.conn, "s1").await.unwrap().unwrap();
    assert_eq!(node.offline_since, None);
}

#[tokio::test]
async fn replicas_grow_before_the_volume_does() {
    let (mut c, _) = with_third_node().await;
    let resize = |size| {
        Action::ResizeVolume(ResizeVolume {
            name: "v1".into(),
            expect: None,
            size,
            pools: volume(1).placements,
        })
    };
    assert!(
        matches!(c.run(resize(5 * GIB)).await, Err(Rejected::View { .. })),
        "shrinking must be rejected"
    );
    std::assert_matches!(
        c.run(resize(200 * GIB)).await,
        Err(Rejected::PlacementStale { .. })
    );
    let before = c.desired("s1").await;
    assert_eq!(c.run(resize(20 * GIB)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(resize(20 * GIB)).await, Ok(Outcome::Unchanged));
    assert!(c.desired("s1").await > before);
    let growing = c.volume("v1").await;
    assert_eq!((growing.row.size, growing.grow_to), (10 * GIB, Some(20 * GIB)));
    let pool = pool::pool(&mut c.conn, "sp01", "s1").await.unwrap().unwrap();
    assert_eq!(
        pool.provisioned,
        20 * GIB,
        "the new size must already count as provisioned"
    );
    let view = growing.row.view;
    let grow = |expect| {
        Action::GrowVolume(GrowVolume {
            volume: id(1),
            size: 20 * GIB,
            expect: Some(expect),
        })
    };
    let other_view = View {
        config: ConfigSeq(view.config.0 + 1),
        ..view
    };
    std::assert_matches!(c.run(grow(other_view)).await, Err(Rejected::View { .. }));
    row(c.run(grow(view)).await);
    let grown = c.volume("v1").await;
    assert_eq!((grown.row.size, grown.grow_to), (20 * GIB, None));
    assert_eq!(c.run(grow(view)).await, Ok(Outcome::Unchanged));
}

#[tokio::test]
async fn min_in_sync_cannot_exceed_current_in_sync_count() {
    let (mut c, _) = with_third_node().await;
    let set = |least| {
        Action::SetMinInSync(SetMinInSync {
            name: "v1".into(),
            expect: None,
            min: least,
            explicit: true,
        })
    };
    let before = c.volume("v1").await.row;
    let in_sync = u8::try_from(before.in_sync().count()).unwrap();
    assert!(
        matches!(c.run(set(in_sync + 1)).await, Err(Rejected::View { .. })),
        "a minimum above the in-sync count would suspend I/O"
    );
    assert_eq!(c.run(set(in_sync)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(set(in_sync)).await, Ok(Outcome::Unchanged));
    let raised = c.volume("v1").await.row;
    assert_eq!(raised.min_in_sync, in_sync);
    assert!(
        raised.revision > before.revision,
        "the revision must increase, or engines ignore the row"
    );
    assert_eq!(c.run(set(1)).await, Ok(Outcome::Changed));
    assert_eq!(c.volume("v1").await.row.min_in_sync, 1);
}
