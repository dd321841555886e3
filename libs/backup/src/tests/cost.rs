//! What backups read, upload and keep.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::harness::{Image, MIB, Snapshot, Target, ZEROES};
use crate::backup::Tuning;
use crate::format::{CHUNK_SIZE, MAX_SIZE};
use crate::{ErrorKind, Progress, Throttle};

#[tokio::test]
async fn scattered_writes_cost_less_than_32_mib_even_with_compaction() {
    let mut target = Target::new(None).await;
    target.repository.tuning = Tuning::default();
    // The changes leave a quarter of each pack live, which is more than the budget can copy.
    let spread = |index: u64| index * 32;
    let first = Snapshot::first(Image::new(2048 * MIB).write(1, (0..1024).map(spread)));
    first.back_up(&target.repository).await.unwrap();
    let second = first.next(|mut image| {
        image
            .seeds
            .retain(|offset, _| !(offset / CHUNK_SIZE / 32).is_multiple_of(2));
        image
    });
    second.back_up(&target.repository).await.unwrap();
    let third = second.next(|image| image.write(3, (0..256).map(|index| spread(index * 4 + 1))));
    let record = third.back_up(&target.repository).await.unwrap();
    assert!((20 * MIB..28 * MIB).contains(&record.read_bytes), "{record:?}");
    assert!(record.uploaded_bytes < 28 * MIB, "{record:?}");
    third.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn without_a_base_all_data_is_read_but_only_changes_are_uploaded() {
    let target = Target::new(None).await;
    let first = Snapshot::first(Image::new(8 * MIB).write(1, 0..64));
    first.back_up(&target.repository).await.unwrap();
    let mut second = first.next(|image| image.write(2, [7]));
    assert_eq!(
        second.back_up(&target.repository).await.unwrap().read_bytes,
        CHUNK_SIZE
    );
    second.delete(&target.repository).await.unwrap();
    second.bases.clear();
    let record = second.back_up(&target.repository).await.unwrap();
    assert_eq!(record.read_bytes, 4 * MIB);
    assert!(record.uploaded_bytes < 2 * CHUNK_SIZE, "{record:?}");
}

#[tokio::test]
async fn holes_zeroes_and_duplicates_of_the_largest_volume_cost_nothing() {
    let mut target = Target::new(None).await;
    target.repository.tuning = Tuning::default();
    let mut image = Image::new(MAX_SIZE);
    for index in 0..16 {
        image.seeds.insert(index * CHUNK_SIZE, ZEROES);
        image.seeds.insert(MAX_SIZE - (index + 1) * CHUNK_SIZE, u64::MAX);
    }
    let snapshot = Snapshot::first(image);
    let record = snapshot.back_up(&target.repository).await.unwrap();
    assert_eq!((record.read_bytes, record.data_bytes), (2 * MIB, MIB));
    assert!(record.uploaded_bytes < 2 * CHUNK_SIZE, "{record:?}");
    snapshot.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn interrupted_backup_is_not_listed_and_resumes() {
    let target = Target::new(None).await;
    let snapshot = Snapshot::first(Image::new(8 * MIB).write(1, 0..128));
    let (failing, hooked) = target.failing_from(60);
    snapshot.back_up(&failing).await.unwrap_err();
    hooked.settle().await;
    assert_eq!(
        snapshot.verify(&target.repository).await.unwrap_err().kind(),
        ErrorKind::NotFound
    );
    let record = snapshot.back_up(&target.repository).await.unwrap();
    assert!(
        record.read_bytes <= 3 * MIB && record.uploaded_bytes < 4 * MIB,
        "{record:?}"
    );
    assert_eq!(target.objects("manifests").len(), 1);
    snapshot.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn mostly_dead_packs_fall_away_within_a_few_backups() {
    let mut target = Target::new(None).await;
    target.repository.tuning = Tuning::default();
    let mut snapshot = Snapshot::first(Image::new(1024 * MIB).write(1, (0..512).map(|index| index * 16)));
    snapshot.back_up(&target.repository).await.unwrap();
    for _ in 0..3 {
        let previous = snapshot.clone();
        snapshot = snapshot.next(|mut image| {
            image.seeds.retain(|offset, _| offset.is_multiple_of(4 * MIB));
            image
        });
        snapshot.back_up(&target.repository).await.unwrap();
        previous.delete(&target.repository).await.unwrap();
    }
    let stored: u64 = target
        .objects("packs")
        .iter()
        .map(|path| path.metadata().unwrap().len())
        .sum();
    assert!(stored < 9 * MIB, "{stored}");
    snapshot.assert_restores(&target.repository).await;
}

#[tokio::test]
async fn other_volumes_add_no_requests() {
    let target = Target::new(None).await;
    let snapshot = Snapshot::first(Image::new(MIB).write(1, 0..2));
    let requests = async || {
        let (repository, hooked) = target.failing_from(usize::MAX);
        snapshot.back_up(&repository).await.unwrap();
        snapshot.delete(&repository).await.unwrap();
        hooked.requests.load(Relaxed)
    };
    let alone = requests().await;
    for number in 0..10 {
        let mut description = snapshot.description();
        description.volume_id = uuid::Uuid::new_v4();
        description.backup.volume = format!("other-{number}");
        target
            .repository
            .backup(&description, Arc::new(snapshot.clone()), &Arc::default())
            .await
            .unwrap();
    }
    assert_eq!(requests().await, alone);
}

#[tokio::test]
async fn throttled_transfers_report_activity_and_follow_the_limit_and_cancellation() {
    let target = Target::new(None).await;
    let throttle = Arc::new(Throttle::default());
    let repository = target.repository.clone().throttled(Arc::clone(&throttle));
    let snapshot = Snapshot::first(Image::new(MIB).write(1, 0..16));
    // At this rate the transfers would take a quarter of an hour.
    let stalls = async |progress: &Progress| {
        let start = progress.activity();
        while progress.activity() < start + 12 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(progress.done_bytes(), 0);
    };
    throttle.set(Some(1000));
    let (description, progress) = (snapshot.description(), Arc::default());
    let (record, ()) = tokio::join!(
        repository.backup(&description, Arc::new(snapshot.clone()), &progress),
        async {
            stalls(&progress).await;
            throttle.set(None);
        }
    );
    assert_eq!(progress.done_bytes(), MIB);
    throttle.set(Some(1000));
    let (record, progress) = (record.unwrap(), Arc::default());
    let (result, ()) = tokio::join!(repository.verify(&record, &progress), async {
        stalls(&progress).await;
        progress.cancel();
    });
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(target.objects("manifests").len(), 1);
}
