//! Restores into a volume that has data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use uuid::Uuid;

use super::harness::{Image, MIB, Snapshot, Target, flip_byte};
use super::model::Random;
use crate::error::Result;
use crate::format::{CHUNK_BYTES, CHUNK_SIZE, chunk_length};
use crate::job::{Overwrite, Summary};
use crate::{ErrorKind, Record, Repository, Sink};

/// A sparse volume in memory that can grow.
pub(crate) struct Existing {
    size: AtomicU64,
    /// Padded to their full length. An empty one is unreadable.
    chunks: Mutex<BTreeMap<u64, Vec<u8>>>,
    reads: AtomicU64,
    /// Writing and zeroing fail when this is zero.
    writes_left: AtomicU64,
}

fn padded(data: &[u8]) -> Vec<u8> {
    [data, &vec![0; CHUNK_BYTES - data.len()]].concat()
}

impl Existing {
    pub(crate) fn holding(image: &Image) -> Arc<Self> {
        let chunks = image.seeds.keys().map(|at| (*at, padded(&image.chunk(*at))));
        Arc::new(Self {
            size: image.size.into(),
            chunks: Mutex::new(chunks.collect()),
            reads: 0.into(),
            writes_left: u64::MAX.into(),
        })
    }

    /// Returns the number of downloaded bytes.
    pub(crate) async fn overwrite(
        self: &Arc<Self>,
        repository: &Repository,
        record: &Record,
        base: Option<&Record>,
    ) -> Result<u64> {
        let task = Overwrite {
            record: record.clone(),
            size_bytes: self.size.load(Relaxed),
            base: base.cloned(),
            ..Overwrite::default()
        };
        let progress = Arc::default();
        repository
            .overwrite(&task, Uuid::max(), Arc::<Self>::clone(self), &progress)
            .await?;
        assert_eq!(progress.done_bytes(), record.data_bytes);
        Ok(Summary::so_far(&progress).downloaded_bytes)
    }

    /// Also checks that no chunk of zeroes is allocated.
    pub(crate) fn assert_holds(&self, image: &Image) {
        let (chunks, zeroes) = (self.chunks.lock().unwrap(), padded(&[]));
        assert!(chunks.keys().all(|at| image.seeds.contains_key(at)));
        for at in image.seeds.keys() {
            let expected = Some(padded(&image.chunk(*at))).filter(|data| *data != zeroes);
            assert!(chunks.get(at) == expected.as_ref(), "the chunk at {at} differs");
        }
    }

    fn check(&self, range: &Range<u64>) {
        let size = self.size.load(Relaxed);
        assert!(range.start.is_multiple_of(CHUNK_SIZE) && (1..=1 << 30).contains(&(range.end - range.start)));
        assert!(range.end == size || (range.end < size && range.end.is_multiple_of(CHUNK_SIZE)));
    }

    fn change(&self, range: &Range<u64>, data: &[u8]) -> io::Result<()> {
        self.check(range);
        let mut chunks = self.chunks.lock().unwrap();
        let left = self.writes_left.load(Relaxed).checked_sub(1);
        self.writes_left
            .store(left.ok_or(io::ErrorKind::BrokenPipe)?, Relaxed);
        let offsets = range.clone().step_by(CHUNK_BYTES);
        for offset in offsets.clone() {
            chunks.remove(&offset);
        }
        chunks.extend(offsets.zip(data.chunks(CHUNK_BYTES).map(padded)));
        Ok(())
    }
}

impl Sink for Existing {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(&(offset..offset + data.len() as u64), data)
    }

    fn existing(&self, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        assert_eq!(len, chunk_length(offset, self.size.load(Relaxed)));
        self.reads.fetch_add(1, Relaxed);
        match self.chunks.lock().unwrap().get(&offset) {
            Some(data) if data.is_empty() => Err(io::Error::other("bad checksum")),
            other => Ok(other.map(|data| data[..len].to_vec())),
        }
    }
}

impl crate::Target for Existing {
    fn data_ranges(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.check(&range);
        Ok(self
            .chunks
            .lock()
            .unwrap()
            .range(range)
            .map(|(at, _)| *at..at + 1)
            .collect())
    }

    fn zero(&self, range: Range<u64>) -> io::Result<()> {
        self.change(&range, &[])
    }
}

#[tokio::test]
async fn volume_follows_a_random_history_in_any_order() {
    let seeds = std::env::var("STOR_BACKUP_SEEDS").map_or(4_u64, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut random = Random(blake3::Hasher::new().update(&seed.to_be_bytes()).finalize_xof());
        let target = Target::new(seed.is_multiple_of(4).then_some("passphrase")).await;
        let mut snapshot = Snapshot::first(Image::new(1030 * MIB));
        let (mut volume, mut base, mut kept) = (Existing::holding(&Image::new(0)), None, Vec::new());
        for _ in 0..14 {
            snapshot = snapshot.next(|image| random.change(image));
            kept.push((
                snapshot.clone(),
                snapshot.back_up(&target.repository).await.unwrap(),
            ));
            let index = random.index(2 * kept.len()).min(kept.len() - 1);
            let (wanted, record) = kept[index].clone();
            if random.below(4) == 0 {
                (volume, base) = (Existing::holding(&random.change(wanted.image.clone())), None);
                volume
                    .chunks
                    .lock()
                    .unwrap()
                    .values_mut()
                    .take(1)
                    .for_each(Vec::clear);
            }
            volume.size.fetch_max(wanted.image.size, Relaxed);
            for _ in 0..random.below(3) {
                let (failing, hooked) = target.failing_from(random.index(30));
                volume.writes_left.store(random.below(12), Relaxed);
                if let Err(error) = volume.overwrite(&failing, &record, base.as_ref()).await {
                    assert!(
                        matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Local),
                        "{error}"
                    );
                } else {
                    volume.assert_holds(&wanted.image);
                }
                hooked.settle().await;
            }
            volume.writes_left.store(u64::MAX, Relaxed);
            volume
                .overwrite(&target.repository, &record, base.as_ref())
                .await
                .unwrap();
            volume.assert_holds(&wanted.image);
            base = Some(record);
            if random.below(4) == 0 {
                kept.remove(index).0.delete(&target.repository).await.unwrap();
            }
        }
    }
}

/// Changes `count` chunks of a full volume, spread evenly or close together, and restores forwards and backwards.
async fn check_scattered_changes(chunks: u64, count: u64) {
    let mut target = Target::new(None).await;
    target.repository.tuning = crate::backup::Tuning::default();
    let first = Snapshot::first(Image::new(chunks * CHUNK_SIZE).write(1, 0..chunks));
    let old = first.back_up(&target.repository).await.unwrap();
    let volume = Existing::holding(&first.image);
    for stride in [chunks / count, 2] {
        let second = first.next(|image| image.write(2, (0..count).map(|index| index * stride)));
        let new = second.back_up(&target.repository).await.unwrap();
        for (snapshot, record, base) in [
            (&second, &new, Some(&old)),
            (&first, &old, Some(&new)),
            (&second, &new, None),
            (&first, &old, None),
        ] {
            let (counted, hooked) = target.failing_from(usize::MAX);
            let downloaded = volume.overwrite(&counted, record, base).await.unwrap();
            println!("stride {stride}, base {}: {downloaded} bytes", base.is_some());
            volume.assert_holds(&snapshot.image);
            assert_eq!(downloaded, hooked.downloaded.load(Relaxed));
            assert!(downloaded < count * CHUNK_SIZE * 5 / 4);
            assert_eq!(volume.reads.swap(0, Relaxed), base.map_or(chunks, |_| 0));
        }
        second.delete(&target.repository).await.unwrap();
    }
}

#[tokio::test]
async fn only_changed_chunks_are_downloaded() {
    check_scattered_changes(128, 8).await;
}

#[tokio::test]
#[ignore = "needs 4 GiB of memory; prints the figures for docs/performance.md"]
async fn scattered_writes_of_1_mib_in_2_gib_download_less_than_20_mib() {
    check_scattered_changes(2048 * MIB / CHUNK_SIZE, MIB / 4096).await;
}

#[tokio::test]
async fn interruption_and_damage_of_the_base_cost_no_download() {
    let target = Target::new(None).await;
    let repository = &target.repository;
    let first = Snapshot::first(Image::new(8 * MIB).write(1, 0..128));
    let old = first.back_up(repository).await.unwrap();
    let old_packs = target.objects("packs");
    let second = first.next(|image| image.write(2, 0..128));
    let new = second.back_up(repository).await.unwrap();
    let volume = Existing::holding(&first.image);
    volume
        .overwrite(&target.failing_from(35).0, &new, Some(&old))
        .await
        .unwrap_err();
    assert!(volume.overwrite(repository, &new, Some(&old)).await.unwrap() < 4 * MIB);
    volume.assert_holds(&second.image);

    old_packs.iter().try_for_each(fs::remove_file).unwrap();
    for damages_manifest in [false, true] {
        if damages_manifest {
            let error = volume.overwrite(repository, &old, None).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Damaged);
            volume.assert_holds(&second.image);
            flip_byte(&target.objects("manifests")[0], 9);
        }
        let volume = Existing::holding(&second.image.clone().write(1, [5]));
        assert!(volume.overwrite(repository, &new, Some(&old)).await.unwrap() < 2 * CHUNK_SIZE);
        volume.assert_holds(&second.image);
    }
}

#[tokio::test]
async fn larger_volume_is_zeroed_after_a_short_chunk_and_a_smaller_one_is_refused() {
    let target = Target::new(None).await;
    let snapshot = Snapshot::first(Image::new(CHUNK_SIZE + 4096).write(1, 0..2));
    let record = snapshot.back_up(&target.repository).await.unwrap();
    let larger = Existing::holding(&Image::new(2 * CHUNK_SIZE + 512).write(1, 0..3));
    larger.overwrite(&target.repository, &record, None).await.unwrap();
    larger.assert_holds(&snapshot.image);

    let image = Image::new(CHUNK_SIZE).write(2, [0]);
    let smaller = Existing::holding(&image);
    let error = smaller
        .overwrite(&target.repository, &record, None)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    smaller.assert_holds(&image);
}
