//! Two clusters that back up one volume. The second knows it by another name, and its clock is behind.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use uuid::Uuid;

use super::concurrency::{at_every_request, interleave};
use super::harness::{Image, MIB, Snapshot, Target, VOLUME, files, flip_byte, make_old};
use crate::job::{Deletion, HistoryQuery, Summary};
use crate::lineage::{Alias, Group, Promotion, retention_time};
use crate::{CHUNK_SIZE, Description, Pins, Query, Record, Repository, Run};

/// The first snapshot of the first cluster. Lower numbers are from the second, whose snapshot 1 equals it.
const ORIGIN: u128 = 100;

fn origin() -> Snapshot {
    Snapshot {
        number: ORIGIN,
        ..promoted()
    }
}

fn promoted() -> Snapshot {
    Snapshot::first(Image::new(MIB).write(1, 0..4))
}

fn describe(snapshot: &Snapshot) -> Description {
    let mut description = snapshot.description();
    if snapshot.number < ORIGIN {
        description.lineage.promotions.push(Promotion {
            generation: 1,
            parent: description.branch(),
            parent_snapshot: Uuid::from_u128(ORIGIN),
            parent_sequence: None,
            at: "2030-01-01T00:00:00Z".to_owned(),
        });
        description.cluster_id = Uuid::max();
        "standby".clone_into(&mut description.backup.volume);
        description.alias = Some(Alias {
            origin: Uuid::from_u128(ORIGIN),
            local: Uuid::from_u128(1),
        });
    }
    description.run = Some(Run {
        schedule_id: Uuid::nil(),
        schedule: "hourly".to_owned(),
        planned: snapshot.number.try_into().unwrap(),
    });
    description
}

async fn store(snapshot: &Snapshot, description: &Description, repository: &Repository) -> Record {
    repository
        .backup(description, Arc::new(snapshot.clone()), &Arc::default())
        .await
        .unwrap()
}

async fn back_up(snapshot: &Snapshot, repository: &Repository) -> Record {
    store(snapshot, &describe(snapshot), repository).await
}

async fn assert_restores(snapshot: &Snapshot, record: &Record, repository: &Repository) {
    let volume = super::overwrite::Existing::holding(&Image::new(MIB));
    volume.overwrite(repository, record, None).await.unwrap();
    volume.assert_holds(&snapshot.image);
}

fn lose_index(target: &Target) {
    fs::remove_file(target.root.join(format!("volumes/{VOLUME}/index.json"))).unwrap();
}

/// Returns the names of the backups, unless they are known.
async fn poll(repository: &Repository, known: &mut String) -> Option<String> {
    let query = HistoryQuery {
        volume_id: VOLUME,
        volume: "db".to_owned(),
        known: known.clone(),
    };
    let history = repository.history(&query).await.unwrap();
    *known = history.fingerprint;
    Some(
        history
            .records?
            .into_iter()
            .map(|record| record.description.backup.name)
            .collect::<Vec<_>>()
            .join(" "),
    )
}

#[tokio::test]
async fn promoted_volume_continues_from_its_closest_backup() {
    for backs_up_alias in [false, true] {
        let target = Target::new(None).await;
        let repository = &target.repository;
        back_up(&origin(), repository).await;
        back_up(&origin().next(|image| image.write(9, 0..16)), repository).await;
        let mut snapshot = promoted();
        if backs_up_alias {
            let record = back_up(&snapshot, repository).await;
            assert_eq!((record.read_bytes, record.description.alias), (0, None));
        }
        for (chunk, read) in [(5, 1), (6, 1), (7, 7)] {
            snapshot = snapshot.next(|image| image.write(2, [chunk]));
            if read > 1 {
                snapshot.bases.clear();
            }
            let record = back_up(&snapshot, repository).await;
            assert_eq!(
                (record.read_bytes / CHUNK_SIZE, record.uploaded_bytes / CHUNK_SIZE),
                (read, 1)
            );
            assert_restores(&snapshot, &record, repository).await;
        }
    }
}

#[tokio::test]
async fn backup_survives_a_backup_and_a_deletion_by_the_other_cluster() {
    at_every_request(async |request| {
        let target = Target::new(None).await;
        back_up(&origin(), &target.repository).await;
        let other = origin().next(|image| image.write(9, 0..4));
        let (repository, hooked) = interleave(&target, request, &other, |other, repository| {
            Box::pin(async move {
                back_up(&other, &repository).await;
                origin().delete(&repository).await.unwrap();
            })
        });
        let snapshot = promoted().next(|image| image.write(2, [5]));
        let record = back_up(&snapshot, &repository).await;
        if hooked.requests.load(Relaxed) > request {
            assert_eq!(
                poll(&target.repository, &mut String::new()).await.unwrap(),
                "s2 s101"
            );
            other.assert_restores(&target.repository).await;
            lose_index(&target);
            files(&target.root).iter().map(AsRef::as_ref).for_each(make_old);
            other.delete(&target.repository).await.unwrap();
        }
        assert_restores(&snapshot, &record, &target.repository).await;
        hooked
    })
    .await;
}

#[tokio::test]
async fn retention_covers_ancestors_and_stops_at_a_rival() {
    let (target, progress) = (Target::new(None).await, Arc::default());
    let repository = &target.repository;
    let first = back_up(&origin(), repository).await;
    let diverged = back_up(&origin().next(|image| image), repository).await;
    let new = back_up(&promoted(), repository).await;
    lose_index(&target);
    let summary = Summary::of(repository, &new, &progress).await.unwrap();
    let owned: Vec<_> = summary
        .owned
        .iter()
        .map(|one| (one.volume.as_deref(), one.name.as_str()))
        .collect();
    assert_eq!(owned, [(None, "s1"), (Some("db"), "s100")]);
    let summary = Summary::of(repository, &diverged, &progress).await.unwrap();
    assert!(summary.owned.is_empty() && summary.rival.unwrap().contains("standby@s1"));

    for (after, expired, is_pruned) in [
        (&diverged, &first, false),
        (&new, &diverged, false),
        (&new, &first, true),
    ] {
        let prune = Deletion {
            run: after.description.run.clone(),
            only_unfinished: false,
            ..Deletion::of_unfinished(&expired.description)
        };
        assert_eq!(prune.perform(repository, &progress).await.is_ok(), is_pruned);
        assert_eq!(
            repository.record(&expired.description.backup).await.is_err(),
            is_pruned
        );
    }
    assert_restores(&promoted(), &new, repository).await;
}

#[tokio::test]
async fn pinned_backup_is_outside_the_retention_of_every_cluster() {
    let (target, progress) = (Target::new(None).await, Arc::default());
    let repository = &target.repository;
    let old = back_up(&origin(), repository).await.description;
    let new = back_up(&promoted(), repository).await;
    let by_user = Deletion::of(old.volume_id, old.backup.clone(), old.snapshot_id);
    let prune = Deletion {
        run: new.description.run.clone(),
        ..by_user.clone()
    };
    let mut pin = Pins {
        backups: vec![(old.volume_id, old.backup.clone(), old.snapshot_id)],
        is_pinned: true,
    };
    repository.pin(&pin).await.unwrap();
    let all = Query {
        limit: 10,
        ..Query::default()
    };
    let listed = repository.list(&all).await.unwrap().entries;
    assert!(listed.iter().map(|one| one.is_pinned).eq([true, false]));
    let owned = Summary::of(repository, &new, &progress).await.unwrap().owned;
    assert!(owned.iter().map(|one| &one.name).eq(["s1"]));
    for deletion in [&prune, &by_user] {
        let error = deletion.perform(repository, &progress).await.unwrap_err();
        assert!(error.to_string().contains("is pinned"), "{error}");
    }
    assert_restores(
        &origin(),
        &repository.record(&old.backup).await.unwrap(),
        repository,
    )
    .await;

    pin.is_pinned = false;
    repository.pin(&pin).await.unwrap();
    prune.perform(repository, &progress).await.unwrap();
    repository.record(&old.backup).await.unwrap_err();

    pin.is_pinned = true;
    repository.pin(&pin).await.unwrap_err();
    // The pin of a backup that is gone keeps nothing from being cleaned up.
    let marker = target
        .root
        .join(format!("volumes/{VOLUME}/pins/{}", old.snapshot_id));
    fs::create_dir_all(marker.parent().unwrap()).unwrap();
    fs::write(&marker, "").unwrap();
    by_user.perform(repository, &progress).await.unwrap();
    assert!(!marker.exists());
}

#[test]
fn schedule_owns_backups_by_its_id_and_orders_them_by_sequence() {
    let (mut new, mut old) = (describe(&promoted()), describe(&origin()));
    assert!(retention_time(&new, &old).is_some());
    old.run.as_mut().unwrap().schedule_id = Uuid::max();
    assert_eq!(retention_time(&new, &old), None, "a namesake");

    // The clock was ahead for the older backup.
    (new, old) = (describe(&origin()), describe(&origin().next(|image| image)));
    (old.sequence, new.sequence) = (Some(7), Some(8));
    assert!(new.descends_from(&old) && !old.descends_from(&new));
    assert_eq!(
        (retention_time(&new, &old), retention_time(&old, &new)),
        (Some(101), None)
    );
}

#[tokio::test]
async fn frequent_schedule_hides_neither_a_group_nor_another_schedule() {
    let (target, mut snapshot) = (Target::new(None).await, origin());
    for number in 0..13 {
        let mut description = describe(&snapshot);
        description.run.as_mut().unwrap().schedule_id = Uuid::from_u128(number.min(4) / 2);
        description.group = (number < 2).then(|| Group {
            id: description.snapshot_id,
            volumes: vec![VOLUME, Uuid::max()],
        });
        store(&snapshot, &description, &target.repository).await;
        snapshot = snapshot.next(|image| image);
    }
    let names = poll(&target.repository, &mut String::new()).await.unwrap();
    assert!(names.ends_with("s105 s103 s101 s100"), "{names}");
}

#[tokio::test]
async fn history_has_the_newest_backups_of_each_branch_and_is_cheap_to_poll() {
    let target = Target::new(None).await;
    let (repository, known, mut snapshot) = (&target.repository, &mut String::new(), origin());
    assert_eq!(poll(repository, known).await.unwrap(), "");
    for number in 0..12 {
        let mut description = describe(&snapshot);
        description.lineage.is_aside = number == 10;
        description.volume_id = if number == 11 { Uuid::max() } else { VOLUME };
        store(&snapshot, &description, repository).await;
        snapshot = snapshot.next(|image| image);
    }
    back_up(&promoted(), repository).await;
    flip_byte(&target.root.join("backups/db/s109.json"), 0);
    assert_eq!(
        poll(repository, known).await.unwrap(),
        "s1 s108 s107 s106 s105 s104 s103 s102 s101"
    );
    let (watched, _) = target.hooked(|_, request| {
        assert!(
            request.starts_with("list") || request.ends_with("index.json"),
            "{request}"
        );
        Box::pin(async { Ok(()) })
    });
    assert_eq!(poll(&watched, known).await, None);
}

#[tokio::test]
async fn poll_notices_a_record_that_appears_after_its_manifest() {
    for (has_index, unlisted) in [(true, "nothing"), (true, "backups/"), (false, "nothing")] {
        let target = Target::new(None).await;
        let (repository, known) = (&target.omitting(&[unlisted]), &mut String::new());
        back_up(&origin(), repository).await;
        back_up(&promoted(), repository).await;
        if !has_index {
            lose_index(&target);
        }
        let (record, away) = (
            target.root.join("backups/standby/s1.json"),
            target.root.join("away"),
        );
        fs::rename(&record, &away).unwrap();
        assert_eq!(poll(repository, known).await.unwrap(), "s100");
        fs::rename(&away, &record).unwrap();
        assert_eq!(poll(repository, known).await.unwrap(), "s1 s100");
        assert_eq!(poll(repository, known).await, None);
    }
}
