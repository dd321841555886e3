//! Tests of cordoning, and of changes to a class and to a volume's replica count.

use super::fixture::{GIB, attach, observed, row, volume, with_volume};
use super::replicas::{add, place_on_s3, with_third_node};
use super::*;
use crate::class::{ChangeClass, ClassTimeouts, DeleteClass, StoredClassSpec};
use crate::node::CordonNode;
use crate::volume::{ChangeVolumeClass, ReplicaCount, ResizeVolume, SetMinInSync, SetReplicaCount};

fn cordon(name: &str, cordoned: bool) -> Action {
    Action::CordonNode(CordonNode {
        name: name.into(),
        expect: None,
        cordoned,
    })
}

fn count(replicas: u8, min_in_sync: u8) -> Action {
    let count = ReplicaCount {
        replicas,
        min_in_sync,
        explicit: false,
    };
    Action::SetReplicaCount(SetReplicaCount {
        name: "v1".into(),
        expect: None,
        count,
    })
}

fn gold(replicas: u8, scrub_days: Option<u16>) -> StoredClassSpec {
    StoredClassSpec {
        name: "gold".into(),
        replicas,
        pool: None,
        tags: Vec::new(),
        transport: None,
        anti_affinity: None,
        affinity: None,
        scrub_days,
        sector_size: None,
        timeouts: ClassTimeouts::default(),
        locality: false,
        keep_deleted: None,
        checksums: None,
    }
}

fn change_class(spec: StoredClassSpec) -> Action {
    Action::ChangeClass(ChangeClass { spec, expect: None })
}

#[tokio::test]
async fn cordon_rejects_earlier_placements_but_not_a_resize() {
    let (mut c, revision) = with_third_node().await;
    for node in ["s1", "s3"] {
        assert_eq!(c.run(cordon(node, true)).await, Ok(Outcome::Changed));
    }
    assert_eq!(c.run(cordon("s3", true)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(c.run(cordon("k1", true)).await, Err(Rejected::State { .. }));
    for action in [place_on_s3(revision, None), Action::CreateVolume(volume(2))] {
        let rejected = c.run(action).await.unwrap_err();
        assert!(
            matches!(&rejected, Rejected::PlacementStale { reason } if reason.contains("cordoned")),
            "{rejected}"
        );
    }
    let resize = Action::ResizeVolume(ResizeVolume {
        name: "v1".into(),
        expect: None,
        size: 20 * GIB,
        pools: volume(1).placements,
    });
    assert_eq!(c.run(resize).await, Ok(Outcome::Changed));
    assert_eq!(c.run(cordon("s3", false)).await, Ok(Outcome::Changed));
    c.run(place_on_s3(revision, None)).await.unwrap();
}

/// Returns a catalogue in which attached v1 grows to three replicas. The third is not in sync yet.
async fn with_growing_volume() -> Catalogue {
    let (mut c, revision) = with_third_node().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert_eq!(c.run(count(3, 2)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(count(3, 2)).await, Ok(Outcome::Unchanged));
    row(c.run(place_on_s3(revision, None)).await);
    c.run(observed("s3", 1, 2)).await.unwrap();
    c
}

#[tokio::test]
async fn min_in_sync_rises_after_the_resync_and_falls_immediately() {
    let mut c = with_growing_volume().await;
    assert_eq!(c.volume("v1").await.row.min_in_sync, 1);
    assert_eq!(row(c.run(add(2, 0)).await).min_in_sync, 2);
    assert_eq!(c.volume("v1").await.min_in_sync_policy.target, None);
    assert_eq!(c.run(count(1, 1)).await, Ok(Outcome::Changed));
    let volume = c.volume("v1").await;
    assert_eq!((volume.spec.replicas, volume.row.min_in_sync), (Some(1), 1));
    assert_eq!(c.desired("k1").await, c.index, "the engine must be notified");
}

#[tokio::test]
async fn explicit_min_in_sync_cancels_a_pending_raise() {
    let mut c = with_growing_volume().await;
    let keep = Action::SetMinInSync(SetMinInSync {
        name: "v1".into(),
        expect: None,
        min: 1,
        explicit: true,
    });
    c.run(keep).await.unwrap();
    assert_eq!(row(c.run(add(2, 0)).await).min_in_sync, 1);
    assert_eq!(c.volume("v1").await.min_in_sync_policy.explicit, Some(true));
}

#[tokio::test]
async fn volume_keeps_its_rules_until_the_changed_class_is_applied() {
    let mut c = with_volume().await;
    let apply = || {
        Action::ChangeVolumeClass(ChangeVolumeClass {
            name: "v1".into(),
            expect: None,
            class: "gold".into(),
        })
    };
    std::assert_matches!(
        c.run(change_class(gold(2, None))).await,
        Err(Rejected::NotFound { .. })
    );
    c.run(Action::CreateClass(gold(2, None))).await.unwrap();
    c.run(apply()).await.unwrap();
    assert_eq!(c.run(change_class(gold(2, None))).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(change_class(gold(2, Some(7)))).await, Ok(Outcome::Changed));
    assert_eq!(
        c.volume("v1").await.pinned_class,
        None,
        "no placement rule changed"
    );
    for replicas in [3, 4] {
        c.run(change_class(gold(replicas, Some(7)))).await.unwrap();
        assert_eq!(c.volume("v1").await.pinned_class, Some(gold(2, Some(7))));
    }
    let stale = Action::ChangeClass(ChangeClass {
        spec: gold(1, None),
        expect: Some(1),
    });
    let logged = serde_json::to_string(&stale).unwrap();
    assert_eq!(serde_json::from_str::<Action>(&logged).unwrap(), stale);
    std::assert_matches!(c.run(stale).await, Err(Rejected::Revision { .. }));
    assert_eq!(c.run(apply()).await, Ok(Outcome::Changed));
    assert_eq!(c.volume("v1").await.pinned_class, None);
    assert_eq!(c.run(apply()).await, Ok(Outcome::Unchanged));
}

fn gold_with_silence(silence_ms: u32) -> StoredClassSpec {
    let mut spec = gold(2, None);
    spec.timeouts.silence_ms = Some(silence_ms);
    spec
}

#[tokio::test]
async fn every_change_of_timeouts_reaches_the_attached_volume() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    c.run(Action::CreateClass(gold_with_silence(1000))).await.unwrap();
    let apply = Action::ChangeVolumeClass(ChangeVolumeClass {
        name: "v1".into(),
        expect: None,
        class: "gold".into(),
    });
    let delete = Action::DeleteClass(DeleteClass {
        name: "gold".into(),
        expect: None,
    });
    for (action, expected) in [
        (apply, Some(1000)),
        (change_class(gold_with_silence(2000)), Some(2000)),
        (delete, None),
        (Action::CreateClass(gold_with_silence(3000)), Some(3000)),
    ] {
        c.run(action).await.unwrap();
        let volume = c.volume("v1").await;
        assert_eq!(
            (volume.timeouts.silence_ms, volume.pinned_class),
            (expected, None)
        );
        assert_eq!(c.desired("k1").await, c.index, "the engine must be notified");
    }
}
