//! Damage, repair and tampering.

use std::fs;
use std::sync::Arc;

use uuid::Uuid;

use super::harness::{Disk, Image, MIB, Snapshot, Target, files, flip_byte};
use crate::backup::Tuning;
use crate::format::CHUNK_SIZE;
use crate::job::{Deletion, Findings, Summary};
use crate::{ErrorKind, Query, Run, Sink};

async fn backed_up(passphrase: Option<&str>) -> (Target, Snapshot) {
    let target = Target::new(passphrase).await;
    let snapshot = Snapshot::first(Image::new(128 * MIB).write(1, (0..10).chain(1024..1026)));
    snapshot.back_up(&target.repository).await.unwrap();
    (target, snapshot)
}

#[tokio::test]
async fn corrupt_chunk_is_found_and_the_next_backup_repairs_both_backups() {
    for passphrase in [None, Some("passphrase")] {
        let (target, first) = backed_up(passphrase).await;
        let repository = &target.repository;
        flip_byte(&target.objects("packs")[0], 70_000);
        let error = first.verify(repository).await.unwrap_err();
        let message =
            "backup db@s1 is damaged: 1 chunk is missing or corrupt, the first at volume offset 65536";
        assert_eq!(
            (error.kind(), error.to_string().as_str()),
            (ErrorKind::Damaged, message)
        );
        let record = repository.record(&first.description().backup).await.unwrap();
        let (sink, progress) = (Arc::new(Disk::default()), Arc::default());
        let result = repository.restore(&record, Uuid::new_v4(), sink, &progress).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Damaged);

        let second = first.next(|image| image.write(2, [1030]));
        assert_eq!(
            second.back_up(repository).await.unwrap().read_bytes,
            5 * CHUNK_SIZE
        );
        // A collection must keep the repairs.
        second.next(|image| image).delete(repository).await.unwrap();
        for snapshot in [&first, &second] {
            snapshot.verify(repository).await.unwrap();
            snapshot.assert_restores(repository).await;
        }
        let findings = Findings::of(repository, &first.description(), &progress)
            .await
            .unwrap();
        assert_eq!((findings.damaged.len(), findings.cleared.len()), (0, 1));
        first.delete(repository).await.unwrap();
        assert!(target.objects("damage").is_empty() && target.objects("repairs").is_empty());
        second.assert_restores(repository).await;
    }
}

#[tokio::test]
async fn salvage_gives_every_intact_chunk_and_lists_the_others() {
    let (target, snapshot) = backed_up(None).await;
    let repository = &target.repository;
    let record = repository.record(&snapshot.description().backup).await.unwrap();
    let salvage = async || {
        let disk = Arc::new(Disk::default());
        let missing = repository
            .salvage(&record, Arc::<Disk>::clone(&disk), &Arc::default())
            .await;
        (missing.unwrap(), disk)
    };
    let (missing, whole) = salvage().await;
    assert_eq!(missing.first(), None);
    for chunk in [0, 1, 3] {
        flip_byte(&target.objects("packs")[0], chunk * 65_536 + 4000);
    }
    let (missing, part) = salvage().await;
    assert_eq!(missing, [0..2 * CHUNK_SIZE, 3 * CHUNK_SIZE..4 * CHUNK_SIZE]);
    for offset in (0..10).chain(1024..1026).map(|chunk| chunk * CHUNK_SIZE) {
        let read = |disk: &Disk| disk.existing(offset, 65_536).unwrap();
        let is_missing = missing.iter().any(|range| range.contains(&offset));
        assert!(read(&whole).is_some());
        assert_eq!(read(&part), read(&whole).filter(|_| !is_missing), "{offset}");
    }
}

#[tokio::test]
async fn damage_reaches_exactly_the_backups_that_need_the_chunk() {
    let (target, first) = backed_up(None).await;
    let repository = &target.repository;
    let second = first.next(|image| image.write(2, [1030]));
    // This one needs the same pack, but not the chunk.
    let third = second.next(|image| image.write(3, [1]));
    for snapshot in [&second, &third] {
        snapshot.back_up(repository).await.unwrap();
    }
    let names = async || {
        let findings = Findings::of(repository, &first.description(), &Arc::default())
            .await
            .unwrap();
        [findings.damaged, findings.cleared].map(|list| {
            let names: Vec<_> = list.into_iter().map(|(backup, _)| backup.name).collect();
            names.join(" ")
        })
    };
    flip_byte(&target.objects("packs")[0], 70_000);
    assert_eq!(names().await, ["", ""]);
    first.verify(repository).await.unwrap_err();
    assert_eq!(names().await, ["s2 s1", "s3"]);
}

#[tokio::test]
async fn any_missing_or_truncated_pack_is_repaired_without_a_verification() {
    let packs = backed_up(None).await.0.objects("packs").len();
    for (index, truncate) in (0..packs).flat_map(|index| [(index, false), (index, true)]) {
        let (target, first) = backed_up(None).await;
        let pack = &target.objects("packs")[index];
        if truncate {
            fs::write(pack, "short")
        } else {
            fs::remove_file(pack)
        }
        .unwrap();
        let second = first.next(|image| image);
        second.back_up(&target.repository).await.unwrap();
        for snapshot in [first, second] {
            snapshot.verify(&target.repository).await.unwrap();
            snapshot.assert_restores(&target.repository).await;
            snapshot.delete(&target.repository).await.unwrap();
        }
        target.assert_empty();
    }
}

#[tokio::test]
async fn one_damaged_copy_of_a_map_page_fails_only_the_verification() {
    let (target, snapshot) = backed_up(None).await;
    flip_byte(target.objects("packs").last().unwrap(), 0);
    let error = snapshot.verify(&target.repository).await.unwrap_err();
    assert!(error.to_string().contains("1 copy of a map page is"), "{error}");
    snapshot.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn unreadable_parent_leads_to_a_full_backup() {
    for kind in ["manifests", "packs"] {
        let (target, first) = backed_up(None).await;
        for path in target.objects(kind) {
            fs::write(&path, vec![7; fs::read(&path).unwrap().len()]).unwrap();
        }
        let second = first.next(|image| image.write(2, [3]));
        assert_eq!(
            second.back_up(&target.repository).await.unwrap().read_bytes,
            12 * CHUNK_SIZE
        );
        second.assert_restores(&target.repository).await;
        assert_eq!(
            first.verify(&target.repository).await.unwrap_err().kind(),
            ErrorKind::Damaged
        );
        first.delete(&target.repository).await.unwrap();
        second.delete(&target.repository).await.unwrap();
        target.assert_empty();
    }
}

#[tokio::test]
async fn unreadable_manifest_stops_collection() {
    let (target, first) = backed_up(None).await;
    let second = first.next(|image| image.write(2, 0..10));
    second.back_up(&target.repository).await.unwrap();
    let packs = target.objects("packs");
    flip_byte(&target.objects("manifests")[1], 30);
    first.delete(&target.repository).await.unwrap();
    assert_eq!(target.objects("packs"), packs);
}

#[tokio::test]
async fn encrypted_repository_has_no_plaintext_and_detects_a_change_in_any_object() {
    let mut target = Target::new(Some("passphrase")).await;
    target.repository.tuning = Tuning::default();
    let mut image = Image::new(MIB).write(1, [0]);
    image.seeds.insert(CHUNK_SIZE, 5);
    let snapshot = Snapshot::first(image);
    let mut description = snapshot.description();
    description.class = Some("secret".to_owned());
    target
        .repository
        .backup(&description, Arc::new(snapshot.clone()), &Arc::default())
        .await
        .unwrap();
    let random = snapshot.image.chunk(0);
    let hash = blake3::hash(&random);
    for path in files(&target.root) {
        let bytes = fs::read(&path).unwrap();
        for needle in [
            b"secret",
            b"passphrase".as_slice(),
            &random[..16],
            hash.as_bytes(),
        ] {
            assert!(
                !bytes.windows(needle.len()).any(|window| window == needle),
                "{path:?}"
            );
        }
        // The index holds only keys, and no restore reads it.
        if !path.ends_with("stor-repository.json") && !path.ends_with("index.json") {
            flip_byte(&path, bytes.len() / 2);
            let error = snapshot.verify(&target.repository).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Damaged, "{path:?}");
            fs::write(&path, bytes).unwrap();
        }
    }
    snapshot.verify(&target.repository).await.unwrap();
}

#[tokio::test]
async fn objects_cannot_replace_each_other() {
    for passphrase in [None, Some("passphrase")] {
        let (target, first) = backed_up(passphrase).await;
        let second = first.next(|image| image.write(2, [3]));
        second.back_up(&target.repository).await.unwrap();
        for paths in [target.objects("manifests"), files(&target.root.join("backups"))] {
            fs::copy(&paths[0], &paths[1]).unwrap();
            assert_eq!(
                second.verify(&target.repository).await.unwrap_err().kind(),
                ErrorKind::Damaged
            );
        }
        let query = Query {
            limit: 10,
            ..Query::default()
        };
        let entries = target.repository.list(&query).await.unwrap().entries;
        assert_eq!(
            entries
                .iter()
                .map(|entry| entry.record.is_ok())
                .collect::<Vec<_>>(),
            [true, false]
        );
        second.delete(&target.repository).await.unwrap();
        first.delete(&target.repository).await.unwrap();
        target.assert_empty();
    }
}

#[tokio::test]
async fn prune_keeps_the_last_good_backup() {
    for fault in ["record", "manifest", "pack", "chunk", "none"] {
        let (target, progress) = (Target::new(None).await, Arc::default());
        let repository = &target.omitting(&["damage/"]);
        let first = Snapshot::first(Image::new(MIB).write(1, 0..2));
        let second = first.next(|image| image.write(2, 0..2));
        let mut records = Vec::new();
        for (planned, snapshot) in [(1, &first), (2, &second)] {
            let mut description = snapshot.description();
            description.run = Some(Run {
                schedule_id: Uuid::nil(),
                schedule: "n".to_owned(),
                planned,
            });
            records.push(
                repository
                    .backup(&description, Arc::new(snapshot.clone()), &progress)
                    .await
                    .unwrap(),
            );
        }
        match fault {
            "record" => fs::remove_file(target.root.join("backups/db/s2.json")).unwrap(),
            "manifest" => fs::remove_file(&target.objects("manifests")[1]).unwrap(),
            "pack" => fs::remove_file(&target.objects("packs")[2]).unwrap(),
            "chunk" => {
                flip_byte(&target.objects("packs")[2], 9);
                second.verify(repository).await.unwrap_err();
            }
            _ => {}
        }
        let owned = Summary::of(repository, &records[1], &progress)
            .await
            .unwrap()
            .owned;
        let good = owned.iter().filter(|backup| !backup.is_damaged).count();
        let prune = Deletion {
            run: records[1].description.run.clone(),
            only_unfinished: false,
            ..Deletion::of_unfinished(&first.description())
        };
        let is_pruned = prune.perform(repository, &progress).await.is_ok();
        assert_eq!(
            (good, is_pruned),
            if fault == "none" { (2, true) } else { (1, false) },
            "{fault}"
        );
        if is_pruned { second } else { first }
            .assert_restores(repository)
            .await;
    }
}

#[tokio::test]
async fn full_backup_does_not_depend_on_the_change_map() {
    let (target, first) = backed_up(None).await;
    let mut second = first.next(|image| image.write(2, [3]));
    // The change map misses the write.
    second.bases.insert(Uuid::from_u128(1), second.image.clone());
    let (mut description, progress) = (second.description(), Arc::default());
    description.full = true;
    let record = target
        .repository
        .backup(&description, Arc::new(second.clone()), &progress)
        .await
        .unwrap();
    let counted = Summary::so_far(&progress);
    assert_eq!(
        (counted.read_bytes, counted.uploaded_bytes),
        (12 * CHUNK_SIZE, record.uploaded_bytes)
    );
    first.delete(&target.repository).await.unwrap();
    second.assert_restores(&target.repository).await;
}
