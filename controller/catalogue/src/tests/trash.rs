//! Tests of the trash: what purges a volume, and what never does.

use super::fixture::with_snapshot;
use super::*;
use crate::recovery::NewTimeline;
use crate::volume::{DeleteVolumeAndSnapshots, NameVolume, TrashVolume, WithSnapshots};

const HOUR: u64 = 3600;
const NEXT_YEAR: &str = "2027-01-01T00:00:00Z";

fn delete(snapshots: WithSnapshots) -> Action {
    Action::TrashVolume(TrashVolume {
        name: "v1".into(),
        expect: None,
        keep_seconds: HOUR,
        snapshots,
    })
}

fn undelete(to: &str) -> Action {
    Action::UndeleteVolume(NameVolume {
        volume: id(1),
        expect: None,
        from: String::new(),
        to: to.into(),
    })
}

async fn catalogue() -> Catalogue {
    let mut c = with_snapshot().await;
    c.run(Action::InitCluster {
        id: Uuid::from_u128(5),
    })
    .await
    .unwrap();
    c.run(Action::RaiseFeatureVersion { to: NEWEST }).await.unwrap();
    c
}

async fn expired(c: &mut Catalogue, now: &str) -> Vec<volume::Volume> {
    let clock = volume::trash_clock(&mut c.conn).await.unwrap().unwrap();
    volume::expired_trash(&mut c.conn, &now.into(), clock)
        .await
        .unwrap()
}

#[tokio::test]
async fn a_volume_expires_only_when_both_clocks_say_so() {
    let mut c = catalogue().await;
    c.run(Action::AgeTrash { seconds: 9 * HOUR }).await.unwrap();
    c.run(delete(WithSnapshots::Refuse)).await.unwrap_err();
    c.run(delete(WithSnapshots::Delete)).await.unwrap();
    c.run(Action::AgeTrash { seconds: HOUR - 1 }).await.unwrap();
    assert!(expired(&mut c, NEXT_YEAR).await.is_empty());
    c.run(Action::AgeTrash { seconds: 1 }).await.unwrap();
    assert!(expired(&mut c, "2026-01-01T00:59:00Z").await.is_empty());
    let due = expired(&mut c, NEXT_YEAR).await.remove(0);

    // The purge that a leader has decided on must not hit a later deletion.
    c.run(undelete("v1")).await.unwrap();
    c.run(delete(WithSnapshots::Delete)).await.unwrap();
    let purge = DeleteVolumeAndSnapshots {
        name: due.name,
        expect: Some(due.row.revision),
        absent: false,
        force: None,
    };
    let reply = c.run(Action::DeleteVolumeAndSnapshots(purge)).await;
    assert!(matches!(reply, Err(Rejected::Revision { .. })), "{reply:?}");
    assert!(expired(&mut c, NEXT_YEAR).await.is_empty());
}

#[tokio::test]
async fn nothing_expires_from_a_restored_catalogue() {
    let mut c = catalogue().await;
    c.run(delete(WithSnapshots::Delete)).await.unwrap();
    let timeline = NewTimeline {
        holds_requests: true,
        id: Uuid::from_u128(6),
        backup_index: c.index,
        backup_at: String::new(),
        ca_certificate: String::new(),
    };
    c.run(Action::BeginTimeline(timeline)).await.unwrap();
    c.run(Action::AgeTrash { seconds: 9 * HOUR }).await.unwrap();
    assert!(expired(&mut c, NEXT_YEAR).await.is_empty());
}

#[tokio::test]
async fn a_volume_keeps_its_name_and_does_not_expire_while_its_snapshots_are_in_use() {
    let mut c = catalogue().await;
    assert_eq!(c.run(delete(WithSnapshots::Keep)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(delete(WithSnapshots::Keep)).await, Ok(Outcome::Unchanged));
    c.run(Action::AgeTrash { seconds: 9 * HOUR }).await.unwrap();
    assert!(expired(&mut c, NEXT_YEAR).await.is_empty());
    c.run(undelete("v2")).await.unwrap_err();
    assert_eq!(c.run(undelete("v1")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(undelete("v1")).await, Ok(Outcome::Unchanged));
    assert!(!c.volume("v1").await.deletion_deferred);
}
