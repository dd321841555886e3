//! Jobs on a volume with many backups.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::harness::{Image, MIB, Snapshot, Target, files, flip_byte, make_old};
use crate::Repository;
use crate::job::{Findings, Summary};

/// Backs up as a job does, and returns the names of the damaged backups.
async fn run_job(snapshot: &Snapshot, repository: &Repository) -> Vec<String> {
    let record = snapshot.back_up(repository).await.unwrap();
    let summary = Summary::of(repository, &record, &Arc::default()).await.unwrap();
    summary
        .findings
        .damaged
        .into_iter()
        .map(|(backup, _)| backup.name)
        .collect()
}

/// Adds backups, each of which replaces the chunk of the one before.
async fn extend(all: &mut Vec<Snapshot>, count: usize, target: &Target) {
    while all.len() < count {
        let next = match all.last() {
            Some(last) => last.next(|image| image.write(all.len() as u64 + 1, [0])),
            None => Snapshot::first(Image::new(MIB).write(1, 0..4)),
        };
        assert_eq!(run_job(&next, &target.repository).await, [""; 0]);
        all.push(next);
    }
}

fn inventory(target: &Target) -> std::path::PathBuf {
    let manifest = target.objects("manifests").pop().unwrap();
    manifest.parent().unwrap().with_file_name("inventory")
}

#[tokio::test]
async fn jobs_do_not_read_the_history() {
    let (target, mut all, mut counts) = (Target::new(None).await, Vec::new(), Vec::new());
    for count in [10, 40] {
        extend(&mut all, count, &target).await;
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&requests);
        // A page of a listing has only 7 objects here, and 1,000 in a real target.
        let (repository, _) = target.hooked(move |_, request| {
            counted.fetch_add((!request.starts_with("list")).into(), Relaxed);
            Box::pin(async { Ok(()) })
        });
        let next = all.last().unwrap().next(|image| image.write(99, [1]));
        run_job(&next, &repository).await;
        next.verify(&repository).await.unwrap();
        Findings::of(&repository, &next.description(), &Arc::default())
            .await
            .unwrap();
        all.remove(3).delete(&repository).await.unwrap();
        all.push(next);
        counts.push(requests.load(Relaxed));
    }
    assert!(counts[1] <= counts[0], "{counts:?}");
}

#[tokio::test]
async fn deletions_keep_what_is_needed_and_leave_nothing() {
    let (target, mut all) = (Target::new(Some("secret")).await, Vec::new());
    extend(&mut all, 12, &target).await;
    for path in target.objects("manifests") {
        make_old(&path);
    }
    extend(&mut all, 13, &target).await;
    for index in [5, 0, 10, 3, 3, 7, 0, 1, 1, 2, 0, 1, 0] {
        let packs = target.objects("packs").len();
        all.remove(index).delete(&target.repository).await.unwrap();
        assert!(target.objects("packs").len() < packs);
        for snapshot in &all {
            snapshot.assert_restores(&target.repository).await;
        }
    }
    target.assert_empty();
}

#[tokio::test]
async fn damage_of_old_backups_is_found() {
    let (target, mut all) = (Target::new(None).await, Vec::new());
    extend(&mut all, 12, &target).await;
    let last = all.last().unwrap();
    let (manifests, name) = (target.objects("manifests"), |index: usize| {
        all[index].description().backup.name
    });
    // Only a read shows this.
    let modified = manifests[6].metadata().unwrap().modified().unwrap();
    flip_byte(&manifests[6], 40);
    std::fs::File::open(&manifests[6])
        .unwrap()
        .set_modified(modified)
        .unwrap();
    for _ in 0..4 {
        run_job(last, &target.repository).await;
    }
    assert_eq!(run_job(last, &target.repository).await, [name(6)]);
    // The listings show these at once.
    std::fs::remove_file(&manifests[8]).unwrap();
    assert_eq!(run_job(last, &target.repository).await, [name(8), name(6)]);
    for pack in files(&manifests[0].parent().unwrap().with_file_name("packs")) {
        std::fs::remove_file(pack).unwrap();
    }
    assert_eq!(run_job(last, &target.repository).await.len(), 12);
}

#[tokio::test]
async fn damaged_inventory_is_replaced() {
    let (target, mut all) = (Target::new(None).await, Vec::new());
    extend(&mut all, 8, &target).await;
    flip_byte(&inventory(&target), 30);
    all.remove(2).delete(&target.repository).await.unwrap();
    extend(&mut all, 9, &target).await;
    assert!(inventory(&target).exists());
    for snapshot in &all {
        snapshot.assert_restores(&target.repository).await;
    }
}
