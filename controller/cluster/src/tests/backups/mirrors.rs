//! Tests of restores into a volume and of mirrors, from the commands to the content that a user finds.

use super::site::{Remote, Site};
use super::*;

/// A primary and a standby whose volumes have content 1.
pub(super) async fn pair(volumes: u128) -> (Site, Site, Remote) {
    let (mut a, mut b, mut remote) = (
        Site::new(volumes, true).await,
        Site::new(volumes, false).await,
        Remote::new(),
    );
    b.switch(Switch::Force, &[1]).await.unwrap_err();
    a.back_up(1, &mut remote).await;
    b.settle(&mut remote).await;
    (a, b, remote)
}

fn restore(record: &Record) -> Action {
    Action::RestoreInPlace(Box::new(InPlace {
        id: Uuid::now_v7(),
        remote: "r".into(),
        volume: id(1),
        record: record.clone(),
        base: None,
        pools: Vec::new(),
    }))
}

#[tokio::test]
async fn partly_restored_volume_is_unusable_until_a_restore_or_a_rollback_completes() {
    let (mut a, remote) = (Site::new(1, true).await, &mut Remote::new());
    a.back_up(1, remote).await;
    let mut encrypted = remote[0].clone();
    encrypted.description.wrapped_key = Some("key".into());
    a.c.run(restore(&encrypted)).await.unwrap_err();
    for rolls_back in [true, false] {
        a.write(1, 2);
        a.failing = Some(1);
        for outcome in [Outcome::Created, Outcome::Unchanged] {
            assert_eq!(a.c.run(restore(&remote[0])).await, Ok(outcome));
        }
        a.work(remote).await;
        assert_eq!(a.read(1).await, None);
        a.c.run(create_snapshots(1, "mixed", &[1])).await.unwrap_err();
        if rolls_back {
            let (previous, _) = a.c.volume("v1").await.restore.unwrap().previous.unwrap();
            a.c.run(Action::DeleteSnapshot(DeleteSnapshot {
                snapshot: previous,
                expect: None,
            }))
            .await
            .unwrap_err();
            let undone = a.rollback(1, previous).await;
            a.c.run(Action::RollBack(undone.clone())).await.unwrap();
            a.c.run(Action::UndoRollBack(UndoRollBack {
                volume: id(1),
                expect: undone.expect.next(),
            }))
            .await
            .unwrap();
            assert_eq!(a.read(1).await, None);
            let rollback = a.rollback(1, previous).await;
            a.c.run(Action::RollBack(rollback.clone())).await.unwrap();
            a.complete(&rollback).await;
        } else {
            a.failing = None;
            a.c.run(restore(&remote[0])).await.unwrap();
            a.work(remote).await;
        }
        assert_eq!(a.read(1).await, Some(if rolls_back { 2 } else { 1 }));
    }
    assert_eq!(a.kept("before-restore").await, [2, 2]);
}

#[tokio::test]
async fn planned_switches_lose_nothing_and_backups_continue() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    for content in [10, 20] {
        a.write(1, content);
        b.switch(Switch::Promote, &[1]).await.unwrap();
        b.settle(remote).await;
        assert_eq!(b.read(1).await, None, "there is no final backup");
        for outcome in [Outcome::Changed, Outcome::Unchanged] {
            assert_eq!(a.switch(Switch::Demote(None), &[1]).await, Ok(outcome));
        }
        a.settle(remote).await;
        b.switch(Switch::Promote, &[1]).await.unwrap();
        b.settle(remote).await;
        assert_eq!((a.read(1).await, b.read(1).await), (None, Some(content)));
        b.back_up(content + 1, remote).await;
        a.settle(remote).await;
        assert_eq!(
            (a.kept("mirror").await, b.kept("").await),
            (vec![content + 1], vec![content + 1])
        );
        std::mem::swap(&mut a, &mut b);
    }
    assert_eq!(a.mirror(1).await.lineage.generation(), 2);
}

#[tokio::test]
async fn demotion_stays_valid_until_a_promotion() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.write(1, 2);
    for successor in [Some(Uuid::max()), None] {
        assert_eq!(
            a.switch(Switch::Demote(successor), &[1]).await,
            Ok(Outcome::Changed)
        );
        a.settle(remote).await;
    }
    let delete = Action::DeleteMirror { name: "v1".into() };
    a.c.run(delete.clone()).await.unwrap_err();
    remote.pop();
    a.settle(remote).await;
    b.switch(Switch::Promote, &[1]).await.unwrap();
    b.settle(remote).await;
    assert_eq!(b.read(1).await, Some(2));
    a.lead(remote, true).await;
    a.c.run(delete).await.unwrap();
}

#[tokio::test]
async fn forced_promotion_gives_a_group_one_instant() {
    for upload_fails in [true, false] {
        let (mut a, mut b, ref mut remote) = pair(2).await;
        a.back_up(2, remote).await;
        b.settle(remote).await;
        (a.failing, b.failing) = (upload_fails.then_some(2), Some(2));
        a.back_up(3, remote).await;
        b.settle(remote).await;
        b.lead(remote, true).await;
        b.switch(Switch::Force, &[1, 2]).await.unwrap();
        assert_eq!([b.read(1).await, b.read(2).await], [Some(2); 2]);
    }
}

#[tokio::test]
async fn diverged_data_stays_until_a_rejoin_and_then_as_a_snapshot() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    let mut third = Site::new(1, false).await;
    a.back_up(2, remote).await;
    third.settle(remote).await;
    b.switch(Switch::Force, &[1]).await.unwrap();
    b.back_up(7, remote).await;
    a.back_up(3, remote).await;
    a.write(1, 4);
    for (site, expected) in [(&mut a, 4), (&mut third, 2)] {
        site.settle(remote).await;
        assert!(site.mirror(1).await.findings.conflict.is_some());
        assert!(!site.kept("").await.contains(&7));
        site.switch(Switch::Rejoin, &[1]).await.unwrap();
        site.settle(remote).await;
        let mirror = site.mirror(1).await;
        assert_eq!(mirror.findings.conflict, None);
        assert_eq!(site.kept(&mirror.diverged.unwrap()).await, [expected]);
        assert_eq!(site.kept(&mirror.applied.unwrap().name).await, [7]);
    }
    b.settle(remote).await;
    assert_eq!(b.mirror(1).await.findings.conflict, None);
}

#[tokio::test]
async fn restored_catalogue_overwrites_no_standby() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.back_up(2, remote).await;
    b.lead(remote, true).await;
    // The standby was promoted and written after the catalogue was saved.
    b.write(1, 9);
    let timeline = NewTimeline {
        holds_access: false,
        first_number: None,
        holds_requests: true,
        id: Uuid::now_v7(),
        backup_at: String::new(),
        backup_index: 1,
        ca_certificate: String::new(),
    };
    b.c.run(Action::BeginTimeline(timeline)).await.unwrap();
    let volumes = vec![(id(1), b.c.volume("v1").await.row.view)];
    b.c.run(Action::MarkVerified { volumes }).await.unwrap();
    b.settle(remote).await;
    b.switch(Switch::Force, &[1]).await.unwrap_err();
    b.switch(Switch::Rejoin, &[1]).await.unwrap();
    b.settle(remote).await;
    assert_eq!(
        (b.kept("diverged").await, b.kept("mirror").await),
        (vec![9], vec![2])
    );
}

#[tokio::test]
async fn restore_in_place_fails_if_its_engine_does_not_start() {
    let (mut a, remote) = (Site::new(1, true).await, &mut Remote::new());
    a.back_up(1, remote).await;
    a.c.run(restore(&remote[0])).await.unwrap();
    a.take_snapshots().await;
    let (mut dispatcher, observed, now) = (Dispatcher::default(), both(&[]), Instant::now());
    for (minutes, has_failed) in [(0, false), (9, false), (10, true)] {
        let decided = dispatcher.decide(&mut a.c.conn, &observed, now + Duration::from_mins(minutes));
        let actions = decided.await.unwrap().0;
        assert_eq!(
            format!("{actions:?}").contains("engine has not started"),
            has_failed,
            "{actions:?}"
        );
    }
}

#[tokio::test]
async fn demotion_takes_a_new_snapshot_once_the_lost_sector_of_its_first_is_repaired() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.switch(Switch::Demote(None), &[1]).await.unwrap();
    a.failing = Some(1);
    a.settle(remote).await;
    let snapshot = a.mirror(1).await.marker_snapshot.unwrap();
    for replica in [0, 1].map(ReplicaId) {
        let state = stor_catalogue::checksums::CheckState {
            pending: false,
            damaged: 1,
            offsets: vec![0],
        };
        let found = SnapshotChecked {
            snapshot,
            replica,
            expect: None,
            rate: 1,
            state,
            unverified: false,
        };
        a.c.run(Action::SnapshotChecked(found)).await.unwrap();
    }
    a.write(1, 2);
    a.failing = None;
    a.settle(remote).await;
    b.switch(Switch::Promote, &[1]).await.unwrap();
    b.settle(remote).await;
    assert_eq!(b.read(1).await, Some(2));
}

#[tokio::test]
async fn standby_follows_sequence_numbers_whatever_the_ids_say() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.back_up(2, remote).await;
    remote.last_mut().unwrap().description.snapshot_id = Uuid::max();
    b.settle(remote).await;
    a.back_up(3, remote).await;
    b.settle(remote).await;
    assert_eq!(b.kept("mirror").await, [3]);
}

#[tokio::test]
async fn sequence_numbers_overtake_those_of_an_earlier_catalogue() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.back_up(2, remote).await;
    remote.last_mut().unwrap().description.sequence = Some(1 << 40);
    b.settle(remote).await;
    for content in [3, 4] {
        a.back_up(content, remote).await;
    }
    b.settle(remote).await;
    assert_eq!(b.kept("mirror").await, [4]);
}

#[tokio::test]
async fn volumes_of_one_command_are_promoted_together() {
    let (mut a, mut b, ref mut remote) = pair(2).await;
    for n in [1, 2] {
        a.write(n, 2);
        a.switch(Switch::Demote(None), &[n]).await.unwrap();
    }
    a.settle(remote).await;
    b.failing = Some(2);
    b.switch(Switch::Promote, &[1, 2]).await.unwrap();
    b.settle(remote).await;
    assert_eq!([b.read(1).await, b.read(2).await], [None; 2]);
    b.failing = None;
    b.settle(remote).await;
    assert_eq!([b.read(1).await, b.read(2).await], [Some(2); 2]);
}
