//! Simulated disk with a volatile write cache. It shows the worst behaviour that disk specifications allow.
//!
//! Data consists of 4 KiB blocks. Each block keeps its content at the last flush and every version written
//! since. After a machine crash, each block independently has any of these versions. Metadata consists of
//! pages that are durable once their batch completes. A crash during a batch leaves each page old, new or
//! torn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_replication::bitmap::Bitmap;
use stor_replication::digest::{self, Digests, Unit};
use stor_replication::extents::Extent;
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, SnapshotId, VolumeId};
use stor_replication::metadata_format::{
    BITS, PAGE, PageCopy, PageId, Superblock, WORDS, decode_copy, decode_superblock, newest,
};
use stor_replication::range::ByteRange;
use stor_replication::replica::{DiskAction, DiskError, StoredPage};

use super::blocks::Blocks;
use super::rng::Rng;

/// Size of a simulated block in bytes.
pub(crate) const BLOCK: u64 = 4096;

/// The data payload: one number per 4 KiB block, and the epoch of the sender.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Data {
    pub(crate) epoch: Epoch,
    pub(crate) blocks: Arc<[u64]>,
}

/// Returns the checksum of a block with this content.
pub(crate) fn checksum(content: u64) -> u32 {
    (content.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// A disk operation in flight.
#[derive(Clone, Debug)]
pub(crate) struct Running {
    pub(crate) action: DiskAction<Data>,
    /// The write count when the operation started. A flush makes all writes up to it durable.
    covers: u64,
}

/// The target of a snapshot rebuild in progress.
#[derive(Clone)]
pub(crate) struct RebuildTarget {
    /// The boot ID of the machine when the target was last written.
    pub(crate) boot: u64,
    pub(crate) blocks: Blocks,
    /// A flush has failed. Later flushes report success but make nothing durable.
    pub(crate) flush_failed: bool,
}

/// The simulated disk of one replica: its data, metadata pages, snapshots and injected faults.
#[derive(Clone)]
pub(crate) struct Disk {
    pub(crate) blocks: Blocks,
    writes: u64,
    meta: BTreeMap<u64, Vec<u8>>,
    pub(super) volume: VolumeId,
    pub(super) replica: ReplicaId,
    pub(crate) bad: BTreeSet<u64>,
    /// What the disk returns for a block instead of its content, until the block is written.
    pub(crate) damage: BTreeMap<u64, u64>,
    pub(crate) full: bool,
    /// Every block of zeroes is a hole, and no answer ends early without a reason.
    pub(crate) has_exact_holes: bool,
    pub(crate) full_for_pages: bool,
    /// The time since which writes and flushes fail.
    pub(crate) failed_since: Option<u64>,
    pub(crate) hangs_until: u64,
    /// Until this time, operations may fail with a transient error that is not caused by the disk.
    pub(crate) transient_errors_until: u64,
    pub(crate) running: BTreeMap<u64, Running>,
    pub(crate) batch: Option<Vec<StoredPage>>,
    pub(crate) table_batch: Vec<StoredPage>,
    /// The snapshot replicas on this disk. `changed` lists those that were modified since their last check.
    pub(crate) snapshots: BTreeMap<SnapshotId, Blocks>,
    pub(crate) changed: BTreeSet<SnapshotId>,
    rebuild_targets: BTreeMap<SnapshotId, RebuildTarget>,
    /// The dirty map as it would be read after a crash.
    pub(crate) stored_dirty: Bitmap,
}

impl Disk {
    pub(crate) fn new(volume: VolumeId, replica: ReplicaId, size: u64, fill: u64) -> Self {
        Self {
            blocks: Blocks::new(usize::try_from(size / BLOCK).unwrap(), fill),
            writes: 0,
            meta: BTreeMap::new(),
            volume,
            replica,
            bad: BTreeSet::new(),
            damage: BTreeMap::new(),
            full: false,
            has_exact_holes: false,
            full_for_pages: false,
            failed_since: None,
            hangs_until: 0,
            transient_errors_until: 0,
            running: BTreeMap::new(),
            batch: None,
            table_batch: Vec::new(),
            snapshots: BTreeMap::new(),
            changed: BTreeSet::new(),
            rebuild_targets: BTreeMap::new(),
            stored_dirty: Bitmap::new(size.div_ceil(1 << 20)),
        }
    }

    /// Returns the current content of a block.
    pub(crate) fn block(&self, block: usize) -> u64 {
        self.blocks.all()[block]
    }

    /// Returns what a read of a block gives.
    pub(crate) fn read(&self, block: u64) -> u64 {
        self.damage
            .get(&block)
            .copied()
            .unwrap_or(self.block(block as usize))
    }

    /// Returns the checksums of the blocks that `digests` cover.
    pub(crate) fn checksums(&self, range: ByteRange, digests: &Digests) -> Vec<u32> {
        let covered = ByteRange::new(
            range.offset,
            range.len.min(digests.units.len() as u64 * digest::unit(range)),
        );
        covered
            .units(BLOCK)
            .map(|block| checksum(self.read(block)))
            .collect()
    }

    /// Returns the volume's blocks and the rebuild target of `snapshot`. If there is no target yet, creates
    /// it in `boot` as a clone of those blocks.
    pub(crate) fn rebuild_target(
        &mut self,
        snapshot: SnapshotId,
        boot: u64,
    ) -> (&Blocks, &mut RebuildTarget) {
        let create = || RebuildTarget {
            boot,
            blocks: self.blocks.durable_copy(),
            flush_failed: false,
        };
        let target = self.rebuild_targets.entry(snapshot).or_insert_with(create);
        (&self.blocks, target)
    }

    /// Publishes the rebuild target as a snapshot replica.
    pub(crate) fn publish_rebuild(&mut self, snapshot: SnapshotId) {
        let target = self.rebuild_targets.remove(&snapshot).unwrap();
        self.snapshots.insert(snapshot, target.blocks);
        self.changed.insert(snapshot);
    }

    /// Returns an unflushed block in a region whose stored dirty bit is clear, if one exists.
    pub(crate) fn unflushed_and_clean(&self) -> Option<usize> {
        let is_dirty = |block: usize| self.stored_dirty.get((block as u64 * BLOCK) >> 20);
        self.blocks
            .unflushed()
            .find(|block| !is_dirty(*block) && !self.blocks.is_always_zero(*block))
    }

    pub(crate) fn begin(&mut self, op: u64, action: DiskAction<Data>) {
        let covers = self.writes;
        self.running.insert(op, Running { action, covers });
    }

    fn put(&mut self, rng: &mut Rng, block: u64, content: u64, durable: bool) {
        self.writes += 1;
        let index = usize::try_from(block).unwrap();
        if durable {
            self.blocks.set(index, content);
        } else {
            let versions = self.blocks.put(index, content, self.writes);
            // Limit the number of versions, except during a flush, which may need the dropped version.
            let flushing = self
                .running
                .values()
                .any(|running| running.action == DiskAction::Flush);
            if versions > 6 && !flushing {
                self.blocks.drop_version(index, 1 + rng.index(versions - 2));
            }
        }
        self.bad.remove(&block);
        self.damage.remove(&block);
    }

    /// Applies part of a write: each block with a probability of `percent`.
    fn apply_some(&mut self, rng: &mut Rng, action: &DiskAction<Data>, percent: u64) {
        let (range, data, fua) = match action {
            DiskAction::Write { range, data, fua } => (*range, Some(data), *fua),
            DiskAction::Zero { range, fua, .. } => (*range, None, *fua),
            DiskAction::Read { .. }
            | DiskAction::Extents { .. }
            | DiskAction::Digest { .. }
            | DiskAction::Flush
            | DiskAction::MaySnapshot(_)
            | DiskAction::Snapshot(_) => return,
        };
        for (index, block) in range.units(BLOCK).enumerate() {
            if rng.chance(percent) {
                let content = data.map_or(0, |data| data.blocks[index]);
                self.put(rng, block, content, fua && percent == 100);
            }
        }
    }

    /// Returns the extents of a range as a file system would. A block of zeroes is reported as a hole or, at
    /// random, as allocated. The list may cover only a prefix of the range.
    pub(crate) fn extents(&self, rng: &mut Rng, range: ByteRange) -> Vec<Extent> {
        let allocated = if self.has_exact_holes { 0 } else { rng.below(30) };
        let mut extents: Vec<Extent> = Vec::new();
        for block in range.units(BLOCK) {
            let hole = self.read(block) == 0 && !rng.chance(allocated);
            match extents.last_mut().filter(|extent| extent.hole == hole) {
                Some(extent) => extent.length += BLOCK as u32,
                None => extents.push(Extent {
                    length: BLOCK as u32,
                    hole,
                }),
            }
        }
        if !self.has_exact_holes && rng.chance(10) {
            extents.truncate(rng.index(extents.len() + 1));
        }
        extents
    }

    /// Returns the digests of a range. The list may cover only a prefix of the range.
    pub(crate) fn digests(&self, rng: &mut Rng, range: ByteRange) -> Digests {
        let unit = digest::unit(range);
        let mut digests = Digests::default();
        for at in (range.offset..range.end()).step_by(usize::try_from(unit).unwrap()) {
            let of = ByteRange::new(at, unit.min(range.end() - at));
            let early = !self.has_exact_holes && range.len > unit * 16 && rng.chance(2);
            if !digests.units.is_empty() && (u64::from(digests.read) >= digest::MAX_READ || early) {
                break;
            }
            let blocks = || of.units(BLOCK);
            if blocks().any(|block| self.bad.contains(&block)) {
                digests.units.push(Unit::Unreadable);
                continue;
            }
            let contents = blocks().map(|block| self.read(block));
            let bytes: Vec<u8> = contents.flat_map(u64::to_le_bytes).collect();
            let unit = Unit::of(&bytes);
            if unit != Unit::Zeroes || !self.has_exact_holes && rng.chance(50) {
                digests.read += u32::try_from(of.len).unwrap();
            }
            digests.units.push(unit);
        }
        digests
    }

    /// Silently corrupts a block by replacing it with content that no client wrote.
    pub(crate) fn corrupt_block(&mut self, block: u64, content: u64) {
        self.blocks.set(usize::try_from(block).unwrap(), content);
    }

    /// Completes an operation and returns the data of a read. A read of an unreadable block fails.
    pub(crate) fn finish(&mut self, rng: &mut Rng, running: &Running) -> Result<Option<Data>, DiskError> {
        match &running.action {
            DiskAction::Extents { .. } | DiskAction::Digest { .. } | DiskAction::MaySnapshot(_) => Ok(None),
            DiskAction::Snapshot(snapshot) => {
                // The snapshot shares blocks with the volume, so it can lose their unflushed data too. It may
                // also contain parts of writes in flight.
                let running: Vec<DiskAction<Data>> = self
                    .running
                    .values()
                    .map(|running| running.action.clone())
                    .collect();
                for action in running {
                    self.apply_some(rng, &action, 50);
                }
                self.snapshots.insert(*snapshot, self.blocks.clone());
                self.changed.insert(*snapshot);
                Ok(None)
            }
            DiskAction::Write { .. } | DiskAction::Zero { .. } => {
                self.apply_some(rng, &running.action, 100);
                Ok(None)
            }
            DiskAction::Flush => {
                self.blocks.flush(running.covers);
                Ok(None)
            }
            DiskAction::Read { range } => {
                let range: ByteRange = *range;
                if range.units(BLOCK).any(|block| self.bad.contains(&block)) {
                    return Err(DiskError::Failed);
                }
                let blocks = range.units(BLOCK).map(|b| self.read(b)).collect();
                Ok(Some(Data {
                    epoch: Epoch(0),
                    blocks,
                }))
            }
        }
    }

    /// Fails an operation. A write may be partly applied, and a flush may lose unflushed data.
    pub(crate) fn fail(&mut self, rng: &mut Rng, running: &Running) {
        let share = [0, 50, 99][rng.index(3)];
        self.apply_some(rng, &running.action, share);
        if running.action == DiskAction::Flush {
            self.lose_unflushed(rng);
        }
    }

    /// Interrupts an operation. A write may be partly applied, but no earlier data is lost.
    pub(crate) fn interrupt(&mut self, rng: &mut Rng, running: &Running) {
        let share = [0, 50][rng.index(2)];
        self.apply_some(rng, &running.action, share);
    }

    /// Flips one bit in one copy of a metadata page, provided that the replica can recover from it. This is
    /// always true for a map page. For the superblock, both copies must be identical, which they are except
    /// between their two writes.
    pub(crate) fn corrupt_metadata(&mut self, rng: &mut Rng) {
        let offsets: Vec<u64> = self.meta.keys().copied().collect();
        let offset = offsets[rng.index(offsets.len())];
        if offset < 2 * PAGE as u64 {
            let (a, b) = (self.read_meta(0, PAGE), self.read_meta(PAGE as u64, PAGE));
            let body = |bytes: &[u8]| match decode_copy(bytes, PageId::Superblock, self.volume, self.replica)
            {
                PageCopy::Valid { body, .. } => Some(body.to_vec()),
                PageCopy::Blank | PageCopy::Corrupt | PageCopy::Newer(_) => None,
            };
            if body(&a).is_none() || body(&a) != body(&b) {
                return;
            }
        }
        let bit = rng.index(PAGE * 8);
        if let Some(page) = self.meta.get_mut(&offset) {
            page[bit / 8] ^= 1 << (bit % 8);
        }
        self.read_dirty();
    }

    /// Returns whether `offset` is a copy of the superblock and the other copy is corrupt.
    fn other_copy_is_corrupt(&self, offset: u64) -> bool {
        let other = self.read_meta(offset ^ PAGE as u64, PAGE);
        let copy = decode_copy(&other, PageId::Superblock, self.volume, self.replica);
        offset < 2 * PAGE as u64 && copy == PageCopy::Corrupt
    }

    pub(crate) fn superblock(&self) -> Option<Superblock> {
        let (a, b) = (self.read_meta(0, PAGE), self.read_meta(PAGE as u64, PAGE));
        Some(decode_superblock(&a, &b, self.volume, self.replica).ok()?.1)
    }

    /// Returns the membership version and milestone of the stored superblock.
    pub(crate) fn stored(&self) -> Option<(ConfigSeq, Milestone)> {
        self.superblock()
            .map(|stored| (stored.view.config, stored.milestone))
    }

    /// Returns whether the stored superblock lists this replica as in sync, which means that no resync has
    /// opened it.
    pub(crate) fn claims_in_sync(&self) -> bool {
        self.superblock()
            .is_some_and(|stored| stored.in_sync.contains(&self.replica))
    }

    /// Returns the content of a snapshot replica.
    pub(crate) fn snapshot(&self, snapshot: SnapshotId) -> Option<&[u64]> {
        self.snapshots.get(&snapshot).map(Blocks::all)
    }

    /// Loses a random part of the unflushed writes.
    fn lose_unflushed(&mut self, rng: &mut Rng) {
        for (snapshot, copy) in &mut self.snapshots {
            if copy.lose_cache(|versions| rng.index(versions)) {
                self.changed.insert(*snapshot);
            }
        }
        let lossy = rng.below(101);
        self.blocks.lose_cache(|versions| {
            if rng.chance(lossy) {
                rng.index(versions)
            } else {
                versions - 1
            }
        });
    }

    fn take_batches(&mut self) -> Vec<StoredPage> {
        self.batch
            .take()
            .into_iter()
            .flatten()
            .chain(self.table_batch.drain(..))
            .collect()
    }

    /// Simulates a process crash. Each operation in flight is applied completely, partly or not at all.
    pub(crate) fn abandon(&mut self, rng: &mut Rng) {
        for running in std::mem::take(&mut self.running).into_values() {
            let share = [0, 50, 99, 100][rng.index(4)];
            self.apply_some(rng, &running.action, share);
        }
        for page in self.take_batches() {
            if rng.chance(50) {
                self.meta.insert(page.offset, page.page.to_vec());
            }
        }
        self.read_dirty();
    }

    /// Simulates a machine crash, which also loses unflushed writes and may tear metadata pages.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        for running in std::mem::take(&mut self.running).into_values() {
            self.apply_some(rng, &running.action, 50);
        }
        self.lose_unflushed(rng);
        for page in self.take_batches() {
            // Do not tear a page whose other copy is corrupt, because that would be a double fault.
            let choices = if self.other_copy_is_corrupt(page.offset) {
                2
            } else {
                3
            };
            match rng.below(choices) {
                0 => {}
                1 => {
                    self.meta.insert(page.offset, page.page.to_vec());
                }
                _ => {
                    let old = self.meta.entry(page.offset).or_insert_with(|| vec![0; PAGE]);
                    for sector in 0..PAGE / 512 {
                        if rng.chance(50) {
                            let at = sector * 512..(sector + 1) * 512;
                            old[at.clone()].copy_from_slice(&page.page[at]);
                        }
                    }
                }
            }
        }
        self.failed_since = None;
        self.read_dirty();
    }

    /// Completes a batch of metadata pages. If the batch fails, a random subset of its pages is stored.
    pub(crate) fn finish_batch(&mut self, rng: &mut Rng, succeeded: bool) {
        let mut dirty = false;
        for page in self.batch.take().into_iter().flatten() {
            if succeeded || rng.chance(50) {
                dirty |= matches!(page.id, PageId::Dirty(_));
                self.meta.insert(page.offset, page.page.to_vec());
            }
        }
        if dirty {
            self.read_dirty();
        }
    }

    pub(crate) fn put_page(&mut self, offset: u64, page: Vec<u8>) {
        self.meta.insert(offset, page);
    }

    pub(crate) fn read_meta(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len);
        for page in 0..(len / PAGE) as u64 {
            match self.meta.get(&(offset + page * PAGE as u64)) {
                Some(page) => bytes.extend(page),
                None => bytes.extend([0; PAGE]),
            }
        }
        bytes
    }

    pub(crate) fn read_dirty(&mut self) {
        let mut map = Bitmap::new(self.stored_dirty.len());
        for index in 0..map.len().div_ceil(BITS) {
            let id = PageId::Dirty(index);
            let (a, b) = (
                self.read_meta(id.offset(false), PAGE),
                self.read_meta(id.offset(true), PAGE),
            );
            let copy = |bytes| decode_copy(bytes, id, self.volume, self.replica);
            let (a, b) = (copy(&a), copy(&b));
            if let PageCopy::Valid { body, .. } = newest(a, b) {
                map.or_bytes(index * WORDS, body);
            }
            if a == PageCopy::Corrupt || b == PageCopy::Corrupt {
                map.set_range(index * BITS..(index + 1) * BITS);
            }
        }
        self.stored_dirty = map;
    }
}
