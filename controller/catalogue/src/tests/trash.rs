//! Tests of the trash: what purges a volume, and what never does.

use super::fixture::{back, with_snapshot};
use super::*;
use crate::expendable::{self, GiveUp, Item, Part};
use crate::recovery::NewTimeline;
use crate::snapshot::{Reinstate, RollBack};
use crate::volume::{DeleteVolumeAndSnapshots, NameVolume, TrashVolume, WithSnapshots};

const HOUR: u64 = 3600;
const NEXT_YEAR: &str = "2027-01-01T00:00:00Z";

fn delete(snapshots: WithSnapshots) -> Action {
    Action::TrashVolume(TrashVolume {
        is_expendable: false,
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

fn delete_by_default() -> Action {
    Action::TrashVolume(TrashVolume {
        name: "v1".into(),
        expect: None,
        keep_seconds: HOUR,
        snapshots: WithSnapshots::Delete,
        is_expendable: true,
    })
}

async fn only_item(c: &mut Catalogue) -> Item {
    let items = expendable::items(&mut c.conn, Part::All).await.unwrap();
    assert_eq!(items.len(), 1, "{items:?}");
    items[0]
}

fn give_up(item: Item) -> Action {
    Action::GiveUp(GiveUp { item, reason: None })
}

async fn catalogue() -> Catalogue {
    let mut c = with_snapshot().await;
    c.init(Uuid::from_u128(5)).await;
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
    assert_eq!(expired(&mut c, NEXT_YEAR).await.first(), None);
    c.run(Action::AgeTrash { seconds: 1 }).await.unwrap();
    assert_eq!(expired(&mut c, "2026-01-01T00:59:00Z").await.first(), None);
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
    assert_eq!(expired(&mut c, NEXT_YEAR).await.first(), None);
}

#[tokio::test]
async fn nothing_expires_from_a_restored_catalogue() {
    let mut c = catalogue().await;
    c.run(delete(WithSnapshots::Delete)).await.unwrap();
    let timeline = NewTimeline {
        holds_access: false,
        first_number: None,
        holds_requests: true,
        id: Uuid::from_u128(6),
        backup_index: c.index,
        backup_at: String::new(),
        ca_certificate: String::new(),
    };
    c.run(Action::BeginTimeline(timeline)).await.unwrap();
    c.run(Action::AgeTrash { seconds: 9 * HOUR }).await.unwrap();
    assert_eq!(expired(&mut c, NEXT_YEAR).await.first(), None);
}

#[tokio::test]
async fn a_volume_keeps_its_name_and_does_not_expire_while_its_snapshots_are_in_use() {
    let mut c = catalogue().await;
    assert_eq!(c.run(delete(WithSnapshots::Keep)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(delete(WithSnapshots::Keep)).await, Ok(Outcome::Unchanged));
    c.run(Action::AgeTrash { seconds: 9 * HOUR }).await.unwrap();
    assert_eq!(expired(&mut c, NEXT_YEAR).await.first(), None);
    c.run(undelete("v2")).await.unwrap_err();
    assert_eq!(c.run(undelete("v1")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(undelete("v1")).await, Ok(Outcome::Unchanged));
    assert!(!c.volume("v1").await.deletion_deferred);
}

#[tokio::test]
async fn only_the_deletion_that_the_leader_has_seen_is_given_up() {
    let mut c = catalogue().await;
    c.run(delete_by_default()).await.unwrap();
    let first = only_item(&mut c).await;
    assert_eq!(pool::pools(&mut c.conn).await.unwrap()[0].provisioned, 0);
    c.run(undelete("v1")).await.unwrap();
    assert_eq!(c.run(give_up(first)).await, Ok(Outcome::Unchanged));
    c.run(delete_by_default()).await.unwrap();
    assert_eq!(c.run(give_up(first)).await, Ok(Outcome::Unchanged));
    let second = only_item(&mut c).await;
    assert_eq!(c.run(give_up(second)).await, Ok(Outcome::Changed));
    assert!(volume::volume(&mut c.conn, id(1)).await.unwrap().is_none());
}

#[tokio::test]
async fn a_rollback_keeps_the_old_replicas_until_they_are_given_up() {
    let mut c = catalogue().await;
    let before = c.volume("v1").await.row;
    let Action::RollBack(rollback) = back(1, 77, &[0, 1]) else {
        unreachable!()
    };
    let keep_seconds = HOUR;
    c.run(Action::RollBack(RollBack {
        keep_seconds,
        ..rollback
    }))
    .await
    .unwrap();
    c.run(observed("s1", 1, 2)).await.unwrap();
    c.run(observed("s2", 1, 3)).await.unwrap();

    let (item, expect) = (only_item(&mut c).await, c.volume("v1").await.row.view.epoch);
    c.run(Action::Reinstate(Reinstate {
        item,
        expect,
        keep_seconds,
    }))
    .await
    .unwrap();
    let after = c.volume("v1").await.row;
    assert_eq!(after.lineage, before.lineage);
    assert!(after.replicas.keys().eq(before.replicas.keys()) && after.view.epoch > expect);

    let replaced = only_item(&mut c).await;
    assert_eq!(c.run(give_up(item)).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(give_up(replaced)).await, Ok(Outcome::Changed));
    let tombstones = replica::tombstones(&mut c.conn, None).await.unwrap();
    assert!(tombstones.len() == 2 && tombstones.iter().all(|one| !one.held));
}
