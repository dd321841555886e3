//! Random histories of one volume, compared with the images that were backed up.

use std::collections::BTreeMap;
use std::sync::Arc;

use uuid::Uuid;

use super::harness::{Image, MIB, RANDOM, Snapshot, Target, VOLUME};
use crate::ErrorKind;
use crate::format::names::PackId;
use crate::format::{CHUNK_SIZE, PAGE_SPAN};

pub(super) struct Random(pub(super) blake3::OutputReader);

impl Random {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        let mut bytes = [0; 8];
        self.0.fill(&mut bytes);
        u64::from_le_bytes(bytes) % limit
    }

    pub(super) fn index(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(limit as u64)).unwrap()
    }

    /// Returns a chunk near the boundary of a page or a window.
    fn offset(&mut self) -> u64 {
        [0, PAGE_SPAN - MIB, 1023 * MIB][self.index(3)] + self.below(32) * CHUNK_SIZE
    }

    pub(super) fn change(&mut self, mut image: Image) -> Image {
        for _ in 0..self.below(5) {
            let start = self.offset();
            let range = start..start + (1 + self.below(24)) * CHUNK_SIZE;
            match self.below(10) {
                0 => image.size = start + [0, 1, 4096, 40_000][self.index(4)],
                1 => image.size = 1030 * MIB,
                2 => image.seeds.retain(|offset, _| !range.contains(offset)),
                kind => {
                    for offset in range.step_by(1 << 16) {
                        // Small seeds give zeroes and duplicates.
                        let seed = if kind < 5 {
                            self.below(4)
                        } else {
                            RANDOM + self.below(1 << 40)
                        };
                        image.seeds.insert(offset, seed);
                    }
                }
            }
        }
        let size = image.size;
        image.seeds.retain(|offset, _| *offset < size);
        image
    }
}

/// Checks that the pack table of every manifest equals the references in its pages.
async fn assert_counts_are_exact(target: &Target) {
    let volume = target.repository.volume(VOLUME, &Arc::default());
    for (name, _) in volume.manifests().await.unwrap() {
        let manifest = volume.read_manifest(name).await.unwrap().unwrap();
        let mut counted: BTreeMap<PackId, u64> = BTreeMap::new();
        for (start, reference) in &manifest.pages {
            let page = volume
                .read_page(*start, *reference, true)
                .await
                .unwrap()
                .page
                .unwrap();
            for address in page.0.values().map(|chunk| chunk.address).chain(reference.copies) {
                *counted.entry(address.pack).or_default() += u64::from(address.length);
                let used = manifest.packs[&address.pack];
                assert!((used.first_page..=used.last_page).contains(start));
            }
        }
        assert_eq!(
            counted,
            manifest
                .live_packs()
                .map(|(pack, used)| (pack, used.live))
                .collect()
        );
    }
}

async fn run(seed: u64) {
    println!("seed {seed}");
    let mut random = Random(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
    let target = Target::new(seed.is_multiple_of(4).then_some("passphrase")).await;
    let repository = &target.repository;
    let mut snapshot = Snapshot::first(Image::new(1030 * MIB));
    let mut kept: Vec<Snapshot> = Vec::new();
    for _ in 0..14 {
        snapshot = snapshot.next(|image| random.change(image));
        for _ in 0..random.below(3) {
            let (failing, hooked) = target.failing_from(random.index(50));
            if let Err(error) = snapshot.back_up(&failing).await {
                assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            }
            hooked.settle().await;
            // The next attempt may run on a node that lacks some snapshots.
            snapshot.bases.retain(|_: &Uuid, _| random.below(4) > 0);
            if !kept.is_empty() && random.below(3) == 0 {
                let deleted = kept.swap_remove(random.index(kept.len()));
                drop(deleted.delete(&target.failing_from(random.index(20)).0).await);
                deleted.delete(repository).await.unwrap();
            }
        }
        if random.below(8) == 0 {
            snapshot.delete(repository).await.unwrap();
        } else {
            snapshot.back_up(repository).await.unwrap();
            snapshot.assert_restores(repository).await;
            kept.push(snapshot.clone());
        }
        assert_counts_are_exact(&target).await;
    }
    while !kept.is_empty() {
        let deleted = kept.swap_remove(random.index(kept.len()));
        deleted.assert_restores(repository).await;
        deleted.delete(repository).await.unwrap();
    }
    target.assert_empty();
}

#[tokio::test]
async fn every_backup_of_a_random_history_restores_exactly() {
    let seeds = std::env::var("STOR_BACKUP_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        run(seed).await;
    }
}
