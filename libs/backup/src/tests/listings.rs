//! Listings that are unsorted or omit objects, and directories that are out of reach.

use std::fs;

use super::harness::{Image, MIB, Snapshot, Target, files, flip_byte, make_old};
use super::model::Random;
use super::repository::check_listing;
use crate::{ErrorKind, Query};

#[tokio::test]
async fn no_short_listing_costs_a_backup() {
    for seed in 0..12_u8 {
        println!("seed {seed}");
        let mut random = Random(blake3::Hasher::new().update(&[seed]).finalize_xof());
        let target = Target::new(None).await;
        let mut snapshot = Snapshot::first(Image::new(MIB).write(1, 0..6));
        let mut kept: Vec<Snapshot> = Vec::new();
        for generation in 2..12 {
            let paths = files(&target.root);
            if random.index(3) == 0 {
                paths.iter().map(AsRef::as_ref).for_each(make_old);
            }
            let keys = paths
                .iter()
                .filter_map(|path| path.strip_prefix(&target.root).ok()?.to_str());
            let mut omitted: Vec<&str> = keys.chain(["backups/", "manifests/", "packs/"]).collect();
            let odds = 1 + random.index(6);
            omitted.retain(|_| random.index(odds) == 0);
            let faulty = target.omitting(&omitted);
            if kept.len() > 1 && random.index(2) == 0 {
                let (deleted, packs) = (
                    kept.swap_remove(random.index(kept.len())),
                    target.objects("packs"),
                );
                if let Err(error) = deleted.delete(&faulty).await {
                    assert_eq!(
                        (error.kind(), target.objects("packs")),
                        (ErrorKind::Unavailable, packs)
                    );
                    deleted.delete(&target.repository).await.unwrap();
                }
            } else {
                snapshot = snapshot.next(|image| image.write(generation, [random.index(8) as u64]));
                snapshot.back_up(&faulty).await.unwrap();
                kept.push(snapshot.clone());
            }
            assert_eq!(target.objects("damage").len(), 0);
            for backup in &kept {
                backup.assert_restores(&faulty).await;
            }
        }
        for backup in kept {
            backup.delete(&target.repository).await.unwrap();
        }
        target.assert_empty();
    }
}

async fn two_backups() -> (Target, Snapshot, Snapshot) {
    let target = Target::new(None).await;
    let first = Snapshot::first(Image::new(MIB).write(1, 0..4));
    let second = first.next(|image| image.write(2, [5]));
    for snapshot in [&first, &second] {
        snapshot.back_up(&target.repository).await.unwrap();
    }
    (target, first, second)
}

#[tokio::test]
async fn backups_without_an_index_survive_short_listings() {
    let (target, first, second) = two_backups().await;
    fs::remove_file(
        target
            .objects("")
            .iter()
            .find(|path| path.ends_with("index.json"))
            .unwrap(),
    )
    .unwrap();
    let before = files(&target.root);
    first
        .delete(&target.omitting(&["backups/", "manifests/"]))
        .await
        .unwrap_err();
    assert_eq!(files(&target.root), before);
    let manifest = second.description().snapshot_id.to_string();
    first.delete(&target.omitting(&[&manifest])).await.unwrap_err();
    second.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn backups_survive_a_directory_that_seems_not_to_exist() {
    for hides_records in [false, true] {
        let (target, first, second) = two_backups().await;
        target.objects("").iter().map(AsRef::as_ref).for_each(make_old);
        let directory = if hides_records {
            target.root.join("backups")
        } else {
            target.objects("manifests")[0].parent().unwrap().to_owned()
        };
        fs::rename(&directory, target.root.join("away")).unwrap();
        first.delete(&target.repository).await.unwrap();
        if !hides_records {
            assert_eq!(
                second.back_up(&target.repository).await.unwrap_err().kind(),
                ErrorKind::Damaged
            );
        }
        fs::rename(target.root.join("away"), directory).unwrap();
        second.assert_restores(&target.repository).await;
    }
}

#[tokio::test]
async fn repairs_survive_a_listing_without_markers() {
    let (target, first, second) = two_backups().await;
    let faulty = target.omitting(&["damage/"]);
    flip_byte(&target.objects("packs")[0], 9);
    first.verify(&faulty).await.unwrap_err();
    second.next(|image| image).back_up(&faulty).await.unwrap();
    second.delete(&faulty).await.unwrap();
    first.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn unsorted_listing_is_paged_and_an_unlisted_backup_is_found_by_name() {
    let target = Target::new(None).await;
    fs::create_dir_all(target.root.join("backups/a")).unwrap();
    for number in 0..30 {
        fs::write(target.root.join(format!("backups/a/foreign-{number}")), "").unwrap();
    }
    check_listing(&target.omitting(&[])).await;
    let query = Query {
        volume: Some("ab".to_owned()),
        name: Some("x".to_owned()),
        ..Query::default()
    };
    assert_eq!(
        target
            .omitting(&["backups/"])
            .list(&query)
            .await
            .unwrap()
            .entries
            .len(),
        1
    );
}
