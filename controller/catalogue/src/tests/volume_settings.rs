//! Tests of a volume's unformatted flag, properties and rate limits.

use stor_replication::ids::{Milestone, SnapshotId};

use super::*;
use crate::attachment::Attach;
use crate::recovery::NewTimeline;
use crate::snapshot::{CreateSnapshots, NewSnapshot, Restore};
use crate::volume::{MarkInitialized, RateLimits, SetRateLimits, SetVolumeProperties};

fn formats(n: u128, node: &str, epoch: u64) -> Attach {
    Attach {
        formats: true,
        ..attach(n, node, epoch)
    }
}

fn mark_initialized(n: u128, node: &str, epoch: u64) -> Action {
    Action::MarkInitialized(MarkInitialized {
        volume: id(n),
        expect: Epoch(epoch),
        caller: node.into(),
    })
}

fn detach(n: u128, node: &str, epoch: u64) -> Action {
    let clean = Change::Detach {
        expect: Epoch(epoch),
        clean: true,
        milestone: Milestone(0),
    };
    change(n, clean, node)
}

#[tokio::test]
async fn volume_is_unformatted_until_a_workload_may_have_written() {
    let mut c = with_volume().await;
    assert!(c.volume("v1").await.unformatted, "a new volume is unformatted");
    row(c.run(Action::Attach(formats(1, "k1", 0))).await);
    assert!(
        c.volume("v1").await.unformatted,
        "a formatting client reports before it uses the volume"
    );
    row(c.run(detach(1, "k1", 1)).await);
    let read_only_attach = Attach {
        read_only: true,
        ..attach(1, "k1", 1)
    };
    row(c.run(Action::Attach(read_only_attach)).await);
    assert!(
        c.volume("v1").await.unformatted,
        "a read-only attachment cannot write"
    );
    row(c.run(detach(1, "k1", 2)).await);
    row(c.run(Action::Attach(formats(1, "k1", 2))).await);

    assert!(
        matches!(
            c.run(mark_initialized(1, "k1", 2)).await,
            Err(Rejected::State { .. })
        ),
        "a report from an old epoch is rejected"
    );
    assert!(
        matches!(
            c.run(mark_initialized(1, "s1", 3)).await,
            Err(Rejected::State { .. })
        ),
        "a report from another node is rejected"
    );
    let before = c.desired("k1").await;
    assert_eq!(c.run(mark_initialized(1, "k1", 3)).await, Ok(Outcome::Changed));
    assert!(!c.volume("v1").await.unformatted);
    assert!(c.desired("k1").await > before, "the node's desired state changes");
    assert_eq!(c.run(mark_initialized(1, "k1", 3)).await, Ok(Outcome::Unchanged));
    row(c.run(detach(1, "k1", 3)).await);
    row(c.run(Action::Attach(formats(1, "k1", 3))).await);
    assert!(!c.volume("v1").await.unformatted, "the volume stays initialized");
}

#[tokio::test]
async fn attach_without_formats_initializes_the_volume() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert!(!c.volume("v1").await.unformatted);

    c.run(Action::CreateVolume(volume(2))).await.unwrap();
    c.run(observed("s1", 2, 0)).await.unwrap();
    c.run(observed("s2", 2, 1)).await.unwrap();
    row(c.run(Action::Attach(formats(2, "k1", 0))).await);
    // A second client repeats the attach without `formats`, and gets a writable device.
    assert_eq!(
        c.run(Action::Attach(attach(2, "k1", 1))).await,
        Ok(Outcome::Changed)
    );
    assert!(!c.volume("v2").await.unformatted);
    assert_eq!(
        c.run(Action::Attach(attach(2, "k1", 1))).await,
        Ok(Outcome::Unchanged)
    );
}

async fn snapshot_of_unformatted(c: &mut Catalogue, then_used: bool) -> SnapshotId {
    row(c.run(Action::Attach(formats(1, "k1", 0))).await);
    let snapshot = SnapshotId(Uuid::from_u128(77));
    let new = NewSnapshot {
        id: snapshot,
        volume: "v1".into(),
        name: "a".into(),
    };
    let create = Action::CreateSnapshots(CreateSnapshots {
        group: Uuid::from_u128(7),
        snapshots: vec![new],
        freeze: false,
    });
    c.run(create).await.unwrap();
    if then_used {
        c.run(mark_initialized(1, "k1", 1)).await.unwrap();
    }
    let taken = Change::SnapshotReady {
        expect: View {
            epoch: Epoch(1),
            config: ConfigSeq(0),
        },
        snapshot,
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: Vec::new(),
    };
    row(c.run(change(1, taken, "k1")).await);
    snapshot
}

fn restore(snapshot: SnapshotId) -> Action {
    let mut new = volume(2);
    new.placements.truncate(1);
    Action::RestoreSnapshot(Restore {
        new,
        snapshot,
        sources: vec![Some(ReplicaId(0))],
        replaces: Vec::new(),
        transfer: false,
        check: Vec::new(),
    })
}

#[tokio::test]
async fn restored_volume_inherits_the_unformatted_flag() {
    for (then_used, unformatted) in [(false, true), (true, false)] {
        let mut c = with_volume().await;
        let snapshot = snapshot_of_unformatted(&mut c, then_used).await;
        c.run(mark_initialized(1, "k1", 1)).await.unwrap();
        c.run(restore(snapshot)).await.unwrap();
        assert_eq!(
            c.volume("v2").await.unformatted,
            unformatted,
            "initialized before the snapshot was taken: {then_used}"
        );
    }
}

#[tokio::test]
async fn catalogue_restore_marks_everything_as_initialized() {
    let mut c = with_volume().await;
    let snapshot = snapshot_of_unformatted(&mut c, false).await;
    let new = NewTimeline {
        holds_access: false,
        first_number: None,
        holds_requests: true,
        id: Uuid::from_u128(9),
        backup_index: 1,
        backup_at: "2026-01-01T00:00:00Z".into(),
        ca_certificate: String::new(),
    };
    c.run(Action::BeginTimeline(new)).await.unwrap();
    assert!(!c.volume("v1").await.unformatted);
    c.run(restore(snapshot)).await.unwrap();
    assert!(!c.volume("v2").await.unformatted);
}

#[tokio::test]
async fn properties_and_rate_limits_are_stored() {
    let mut c = with_volume().await;
    let set_properties = |pairs: &[(&str, &str)]| {
        Action::SetVolumeProperties(SetVolumeProperties {
            name: "v1".into(),
            expect: None,
            properties: pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
        })
    };
    assert_eq!(
        c.run(set_properties(&[("a", "1"), ("b", "2")])).await,
        Ok(Outcome::Changed)
    );
    assert_eq!(c.run(set_properties(&[("a", "1")])).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(set_properties(&[("a", "")])).await, Ok(Outcome::Changed));
    assert_eq!(
        c.volume("v1").await.properties,
        BTreeMap::from([("b".into(), "2".into())])
    );
    let many: Vec<(String, String)> = (0..65).map(|n| (format!("k{n}"), "v".into())).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert!(
        matches!(c.run(set_properties(&many)).await, Err(Rejected::State { .. })),
        "too many properties"
    );

    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let before = c.desired("k1").await;
    let limits = RateLimits {
        requests: Some(500),
        bytes: None,
    };
    let limit = Action::SetRateLimits(SetRateLimits {
        name: "v1".into(),
        expect: None,
        limits,
    });
    assert_eq!(c.run(limit.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(limit).await, Ok(Outcome::Unchanged));
    assert_eq!(c.volume("v1").await.limits, limits);
    assert!(
        c.desired("k1").await > before,
        "the owner's desired state changes"
    );
}
