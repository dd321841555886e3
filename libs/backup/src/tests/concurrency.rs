//! One operation runs completely between any two requests of another.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use uuid::Uuid;

use super::harness::{Disk, Hooked, Image, MIB, Snapshot, Target, make_old};
use crate::{ErrorKind, Repository};

/// Returns a repository with a backup of the first snapshot.
async fn history() -> (Target, Snapshot, Snapshot) {
    let target = Target::new(None).await;
    let first = Snapshot::first(Image::new(128 * MIB).write(1, (0..6).chain(1024..1027)));
    let second = first.next(|image| image.write(2, [1, 2, 3, 1030]));
    first.back_up(&target.repository).await.unwrap();
    (target, first, second)
}

pub(super) fn interleave(
    target: &Target,
    request: usize,
    snapshot: &Snapshot,
    other: fn(Snapshot, Repository) -> BoxFuture<'static, ()>,
) -> (Repository, Arc<Hooked>) {
    let (snapshot, repository) = (snapshot.clone(), target.repository.clone());
    target.hooked(move |number, _| {
        let other = (number == request).then(|| other(snapshot.clone(), repository.clone()));
        Box::pin(async move {
            if let Some(other) = other {
                other.await;
            }
            Ok(())
        })
    })
}

fn delete(snapshot: Snapshot, repository: Repository) -> BoxFuture<'static, ()> {
    Box::pin(async move { snapshot.delete(&repository).await.unwrap() })
}

fn back_up(snapshot: Snapshot, repository: Repository) -> BoxFuture<'static, ()> {
    Box::pin(async move { drop(snapshot.back_up(&repository).await.unwrap()) })
}

/// Runs a scenario for each request number, until it makes fewer requests than that.
pub(super) async fn at_every_request(scenario: impl AsyncFn(usize) -> Arc<Hooked>) {
    for request in 0.. {
        println!("request {request}");
        if scenario(request).await.requests.load(Relaxed) <= request {
            assert!(request > 5);
            return;
        }
    }
}

#[tokio::test]
async fn restore_survives_deletion_once_it_has_its_hold() {
    at_every_request(async |request| {
        let (target, first, _) = history().await;
        let record = target
            .repository
            .record(&first.description().backup)
            .await
            .unwrap();
        let (repository, hooked) = interleave(&target, request, &first, delete);
        let disk = Arc::new(Disk::default());
        let result = repository
            .restore(&record, Uuid::new_v4(), disk.sink(), &Arc::default())
            .await;
        // The first two requests read the manifest and write the hold.
        if request < 2 {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::NotFound);
        } else {
            result.unwrap();
            disk.assert_holds(&first.image);
        }
        if hooked.requests.load(Relaxed) > request {
            target.assert_empty();
        }
        hooked
    })
    .await;
}

#[tokio::test]
async fn backup_survives_deletion_of_its_parent() {
    at_every_request(async |request| {
        let (target, first, second) = history().await;
        let (repository, hooked) = interleave(&target, request, &first, delete);
        second.back_up(&repository).await.unwrap();
        second.assert_restores(&target.repository).await;
        hooked
    })
    .await;
}

#[tokio::test]
async fn deletion_spares_a_backup_that_starts_during_it() {
    at_every_request(async |request| {
        let (target, first, second) = history().await;
        let (repository, hooked) = interleave(&target, request, &second, back_up);
        first.delete(&repository).await.unwrap();
        second.back_up(&target.repository).await.unwrap();
        second.assert_restores(&target.repository).await;
        hooked
    })
    .await;
}

async fn assert_complete_or_absent(target: &Target, snapshot: &Snapshot) {
    match target.repository.record(&snapshot.description().backup).await {
        Ok(_) => snapshot.assert_restores(&target.repository).await,
        Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
    }
}

#[tokio::test]
async fn backup_that_is_deleted_while_it_runs_is_complete_or_absent() {
    at_every_request(async |request| {
        let (target, first, second) = history().await;
        let packs = target.objects("packs");
        let (repository, hooked) = interleave(&target, request, &second, delete);
        if let Err(error) = second.back_up(&repository).await {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            assert_eq!(target.objects("packs"), packs);
        }
        assert_complete_or_absent(&target, &second).await;
        first.assert_restores(&target.repository).await;
        hooked
    })
    .await;
}

#[tokio::test]
async fn backup_that_finishes_during_its_deletion_is_complete_or_absent() {
    at_every_request(async |request| {
        let (target, _, second) = history().await;
        // This attempt stops just before its record.
        let (stopping, _) = target.hooked(|_, request| {
            let result = if request.starts_with("put backups/") {
                Err(crate::Error::unavailable("outage"))
            } else {
                Ok(())
            };
            Box::pin(async { result })
        });
        second.back_up(&stopping).await.unwrap_err();
        let (repository, hooked) = interleave(&target, request, &second, back_up);
        second.delete(&repository).await.unwrap();
        assert_complete_or_absent(&target, &second).await;
        hooked
    })
    .await;
}

#[tokio::test]
async fn two_attempts_of_one_backup_agree_on_the_record() {
    at_every_request(async |request| {
        let (target, _, second) = history().await;
        let (repository, hooked) = interleave(&target, request, &second, back_up);
        let record = second.back_up(&repository).await.unwrap();
        assert_eq!(record, second.back_up(&target.repository).await.unwrap());
        second.assert_restores(&target.repository).await;
        assert_eq!(target.objects("manifests").len(), 2);
        hooked
    })
    .await;
}

#[tokio::test]
async fn interrupted_restore_resumes_from_its_hold_after_the_backup_was_deleted() {
    let target = Target::new(None).await;
    let snapshot = Snapshot::first(Image::new(8 * MIB).write(1, 0..128));
    let record = snapshot.back_up(&target.repository).await.unwrap();
    let (disk, reader, progress) = (Arc::new(Disk::default()), Uuid::new_v4(), Arc::default());
    let result = target
        .failing_from(30)
        .0
        .restore(&record, reader, disk.sink(), &progress)
        .await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    snapshot.delete(&target.repository).await.unwrap();
    let (repository, hooked) = target.failing_from(usize::MAX);
    repository
        .restore(&record, reader, disk.sink(), &progress)
        .await
        .unwrap();
    disk.assert_holds(&snapshot.image);
    assert!(hooked.downloaded.load(Relaxed) < 4 * MIB);
    target.assert_empty();
}

#[tokio::test]
async fn abandoned_attempts_and_holds_expire_but_backups_do_not() {
    let (target, first, second) = history().await;
    let objects = target.objects("");
    let (failing, hooked) = target.failing_from(20);
    second.back_up(&failing).await.unwrap_err();
    hooked.settle().await;
    first.verify(&target.failing_from(4).0).await.unwrap_err();
    let unrelated = second.next(|image| image);
    let before = target.objects("");
    unrelated.delete(&target.repository).await.unwrap();
    assert_eq!(target.objects(""), before);
    assert!(before.len() > objects.len() + 2);
    for path in &before {
        make_old(path);
    }
    unrelated.delete(&target.repository).await.unwrap();
    assert_eq!(target.objects(""), objects);
}
