//! The dirty map and the out-of-sync maps of a replica, and their persistence.
//!
//! Pages are stored in batches, one batch at a time. Changes that occur while a batch is in flight go into
//! the next one (group commit). Bits are set immediately and cleared lazily. A dirty bit is cleared on disk
//! only after the out-of-sync maps that cover its region are durable (R10).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use thiserror::Error;

use super::StoredPage;
use crate::bitmap::Bitmap;
use crate::ids::{ConfigSeq, ReplicaId, VolumeId};
use crate::metadata_format::{
    BITS, BODY, FormatError, PAGE, PageCopy, PageId, Superblock, WORDS, decode_copy, decode_superblock,
    encode_page, newest,
};
use crate::range::{BLOCK, ByteRange, REGION};
use crate::time::Time;
use crate::wire::payloads::Roster;

/// Delay before clean regions are cleared on disk, so that they are batched. One page write per second is
/// negligible, whereas one per flush would add a third to the cost of a flush.
const CLEAR_DELAY: Duration = Duration::from_secs(1);

/// [`WORDS`] as a `usize`.
const PAGE_WORDS: usize = BODY / 8;

/// Delay after a failed batch, so that a full pool is not retried in a tight loop.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The reason why a replica cannot be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum LoadError<E> {
    /// The metadata file cannot be read.
    #[error("cannot read the replica metadata: {0}")]
    Read(E),
    /// The contents of the metadata file are unusable.
    #[error(transparent)]
    Format(#[from] FormatError),
}

#[derive(Debug)]
struct OutOfSyncMap {
    blocks: Bitmap,
    /// Indices of the pages that differ from their version on disk.
    touched: BTreeSet<u64>,
}

#[derive(Debug)]
struct Batch {
    generation: u64,
    pages: BTreeSet<PageId>,
    /// The dirty map pages in this batch, as first word index and contents. Their bits are durable once the
    /// batch is.
    dirty: Vec<(u64, Vec<u8>)>,
}

/// The in-memory maps of a replica and the state of their write-back.
#[derive(Debug)]
pub(super) struct Maps {
    dirty: Bitmap,
    /// Dirty bits that are known to be on disk.
    durable: Bitmap,
    /// Regions that the engine has declared clean but whose bits are not cleared yet.
    clean: BTreeSet<u64>,
    clear_at: Option<Time>,
    /// Regions whose out-of-sync pages are in the batch in flight. The next batch clears them if they are
    /// still clean.
    clearing: Option<BTreeSet<u64>>,
    /// The earliest start of the next batch after a failed one.
    retry_at: Option<Time>,
    out_of_sync: Vec<Option<OutOfSyncMap>>,
    /// Pages to be stored with the next batch.
    pending_pages: BTreeSet<PageId>,
    seqs: BTreeMap<PageId, u64>,
    generation: u64,
    stored: u64,
    batch: Option<Batch>,
    /// The superblock was written to one copy and still has to be written to the other.
    second_copy_due: bool,
    /// Page writes are suspended because the disk has failed.
    suspended: bool,
}

impl Maps {
    /// Reads the superblock and the maps.
    pub(super) fn load<E>(
        volume: VolumeId,
        id: ReplicaId,
        read: &mut dyn FnMut(u64, usize) -> Result<Vec<u8>, E>,
    ) -> Result<(Superblock, Self), LoadError<E>> {
        let mut copies = |page: PageId| -> Result<(Vec<u8>, Vec<u8>), LoadError<E>> {
            let mut both = read(page.offset(false), 2 * PAGE).map_err(LoadError::Read)?;
            both.resize(2 * PAGE, 0);
            let second = both.split_off(PAGE);
            Ok((both, second))
        };
        let (a, b) = copies(PageId::Superblock)?;
        let (seq, superblock) = decode_superblock(&a, &b, volume, id)?;
        let mut seqs = BTreeMap::from([(PageId::Superblock, seq)]);
        let mut map = |bits: u64, page: &dyn Fn(u64) -> PageId| -> Result<Bitmap, LoadError<E>> {
            let mut bitmap = Bitmap::new(bits);
            for index in 0..bits.div_ceil(BITS) {
                let id_of_page = page(index);
                let (a, b) = copies(id_of_page)?;
                let a = decode_copy(&a, id_of_page, volume, id);
                let b = decode_copy(&b, id_of_page, volume, id);
                //= docs/dev/replication.md#R11
                // If either copy is corrupt, set all bits of the page. The valid copy may be the older one,
                // because the corruption may have happened after the write.
                if (a == PageCopy::Corrupt || b == PageCopy::Corrupt) && !mutation!(DamagedIsClean) {
                    bitmap.set_range(index * BITS..((index + 1) * BITS).min(bits));
                }
                match newest(a, b) {
                    PageCopy::Valid { seq, body } => {
                        seqs.insert(id_of_page, seq);
                        bitmap.or_bytes(index * WORDS, body);
                    }
                    PageCopy::Blank | PageCopy::Corrupt => {}
                    PageCopy::Newer(version) => return Err(FormatError::Newer(version).into()),
                }
            }
            Ok(bitmap)
        };
        let dirty = map(superblock.size.div_ceil(REGION), &PageId::Dirty)?;
        let blocks = superblock.size.div_ceil(BLOCK);
        let mut out_of_sync = Vec::new();
        for (slot, used) in superblock.maps.iter().enumerate() {
            let slot = u8::try_from(slot).unwrap_or(u8::MAX);
            // Also read unused slots, for the sequence numbers of their pages. A new map in the slot must
            // continue from them, or leftover pages of the old map would appear newer.
            let mut bits = map(blocks, &|index| PageId::OutOfSync(slot, index))?;
            if used.is_none() {
                out_of_sync.push(None);
                continue;
            }
            //= docs/dev/replication.md#R10
            if !mutation!(MapWithoutDirty) {
                bits.or(&dirty.regions_to_blocks(blocks));
            }
            let touched = (0..blocks.div_ceil(BITS)).collect();
            out_of_sync.push(Some(OutOfSyncMap {
                blocks: bits,
                touched,
            }));
        }
        let maps = Self {
            durable: dirty.clone(),
            dirty,
            clean: BTreeSet::new(),
            clear_at: None,
            clearing: None,
            retry_at: None,
            out_of_sync,
            pending_pages: BTreeSet::new(),
            seqs,
            generation: 0,
            stored: 0,
            batch: None,
            second_copy_due: false,
            suspended: false,
        };
        Ok((superblock, maps))
    }

    pub(super) fn dirty_count(&self) -> u64 {
        self.dirty.count()
    }

    pub(super) fn is_storing(&self) -> bool {
        self.batch.is_some()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let retry = self.retry_at.filter(|_| !self.pending_pages.is_empty());
        // No batch starts before the retry time. An earlier deadline would cause a busy loop.
        let clear = self
            .clear_at
            .max(self.retry_at.filter(|_| self.clear_at.is_some()));
        [retry, clear]
            .into_iter()
            .flatten()
            .min()
            .filter(|_| self.batch.is_none() && !self.suspended)
    }

    /// Returns the generation of the current in-memory state. [`Maps::stored`] returns whether a generation
    /// is durable.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn stored(&self, generation: u64) -> bool {
        self.stored >= generation
    }

    pub(super) fn touch_superblock(&mut self) {
        self.touch(PageId::Superblock);
    }

    fn touch(&mut self, page: PageId) {
        self.pending_pages.insert(page);
        self.generation += 1;
    }

    /// Records an upcoming write to `range`. Returns whether its dirty bits are durable, so that it may be
    /// submitted to the disk. Otherwise the next batch makes them durable.
    //= docs/dev/replication.md#R7
    pub(super) fn note_write(&mut self, range: ByteRange) -> bool {
        //= docs/dev/replication.md#R10
        for map in self
            .out_of_sync
            .iter_mut()
            .flatten()
            .filter(|_| !mutation!(MapStays))
        {
            for block in range.blocks() {
                if map.blocks.set(block) {
                    map.touched.insert(block / BITS);
                }
            }
        }
        for region in range.regions() {
            if !mutation!(LowerWritten) {
                self.clean.remove(&region);
            }
            // The batch in flight does not contain the out-of-sync bits of this write, so the region must
            // stay dirty.
            if let Some(clearing) = &mut self.clearing {
                clearing.remove(&region);
            }
            self.dirty.set(region);
            if !self.durable.get(region) {
                self.touch(PageId::Dirty(region / BITS));
            }
        }
        self.is_durable(range)
    }

    pub(super) fn is_durable(&self, range: ByteRange) -> bool {
        self.durable.all(range.regions())
    }

    /// Records that a region is consistent and durable on all in-sync replicas. A later batch clears its bit.
    pub(super) fn note_clean(&mut self, now: Time, region: u64) {
        if self.dirty.get(region) {
            self.clean.insert(region);
            self.clear_at.get_or_insert(now + CLEAR_DELAY);
        }
    }

    /// Creates and drops out-of-sync maps to match `roster`. Call this before the superblock's in-sync set is
    /// updated.
    //= docs/dev/replication.md#R10
    pub(super) fn apply_roster(&mut self, superblock: &mut Superblock, roster: &Roster) {
        for slot in 0..superblock.maps.len() {
            let kept = superblock
                .maps
                .get(slot)
                .copied()
                .flatten()
                .is_some_and(|entry| roster.absent.contains(&entry));
            if !kept {
                self.drop_slot(superblock, slot);
            }
        }
        let previous = superblock.in_sync.clone();
        for (replica, since) in &roster.absent {
            if previous.contains(replica) && !roster.in_sync.contains(replica) {
                let mut dirty = self.dirty.regions_to_blocks(Self::blocks(superblock));
                if mutation!(MapBeginsEmpty) {
                    dirty = Bitmap::new(dirty.len());
                }
                self.begin_map(superblock, *replica, *since, &dirty);
            }
        }
    }

    /// ORs `blocks` into the out-of-sync map of `replica` that starts at `since`, creating the map if
    /// necessary. If no slot is free, no map is kept and the replica later needs a full resync.
    pub(super) fn begin_map(
        &mut self,
        superblock: &mut Superblock,
        replica: ReplicaId,
        since: ConfigSeq,
        blocks: &Bitmap,
    ) {
        let existing = superblock
            .maps
            .iter()
            .position(|entry| entry.is_some_and(|(of, _)| of == replica));
        if let Some(slot) = existing
            && superblock.maps.get(slot).copied().flatten() != Some((replica, since))
        {
            self.drop_slot(superblock, slot);
        }
        let slot = existing.or_else(|| superblock.maps.iter().position(Option::is_none));
        let Some(slot) = slot else { return };
        let total = Self::blocks(superblock);
        let (Some(entry), Some(slot_map)) = (superblock.maps.get_mut(slot), self.out_of_sync.get_mut(slot))
        else {
            return;
        };
        *entry = Some((replica, since));
        let map = slot_map.get_or_insert_with(|| OutOfSyncMap {
            blocks: Bitmap::new(total),
            // The slot's pages may contain an older map, so all of them are rewritten.
            touched: (0..total.div_ceil(BITS)).collect(),
        });
        map.blocks.or(blocks);
        map.touched.extend(blocks.iter().map(|block| block / BITS));
        let pages: Vec<u64> = map.touched.iter().copied().collect();
        let slot = u8::try_from(slot).unwrap_or(u8::MAX);
        for page in pages {
            self.touch(PageId::OutOfSync(slot, page));
        }
        self.touch_superblock();
    }

    pub(super) fn drop_slot(&mut self, superblock: &mut Superblock, slot: usize) {
        if let (Some(entry), Some(map)) = (superblock.maps.get_mut(slot), self.out_of_sync.get_mut(slot))
            && (entry.take().is_some() | map.take().is_some())
        {
            self.touch_superblock();
        }
    }

    /// Drops the out-of-sync maps that have pages waiting to be stored. Returns whether there were any.
    pub(super) fn drop_unstored(&mut self, superblock: &mut Superblock) -> bool {
        let slot = |page: &PageId| match page {
            PageId::OutOfSync(slot, _) => Some(usize::from(*slot)),
            PageId::Superblock | PageId::Dirty(_) => None,
        };
        let slots: BTreeSet<usize> = self.pending_pages.iter().filter_map(slot).collect();
        self.pending_pages.retain(|page| slot(page).is_none());
        for slot in &slots {
            self.drop_slot(superblock, *slot);
        }
        !slots.is_empty()
    }

    /// Extends the maps after the replica has grown. The new range is clean in the dirty map. It is set in
    /// the out-of-sync maps, because its content on absent replicas is unknown.
    pub(super) fn grow(&mut self, superblock: &Superblock) {
        let regions = superblock.size.div_ceil(REGION);
        self.dirty.grow(regions, false);
        self.durable.grow(regions, false);
        let blocks = Self::blocks(superblock);
        let mut pages = Vec::new();
        for (slot, map) in self.out_of_sync.iter_mut().enumerate() {
            let Some(map) = map else { continue };
            let first = map.blocks.len();
            map.blocks.grow(blocks, !mutation!(GrownIsClean));
            let slot = u8::try_from(slot).unwrap_or(u8::MAX);
            pages.extend((first / BITS..blocks.div_ceil(BITS)).map(|page| PageId::OutOfSync(slot, page)));
        }
        for page in pages {
            self.touch(page);
        }
        self.touch_superblock();
    }

    /// Returns the out-of-sync map of `replica`.
    pub(super) fn map_of(&self, superblock: &Superblock, replica: ReplicaId) -> Option<&Bitmap> {
        let slot = superblock
            .maps
            .iter()
            .position(|entry| entry.is_some_and(|(of, _)| of == replica))?;
        self.out_of_sync.get(slot)?.as_ref().map(|map| &map.blocks)
    }

    pub(super) fn dirty(&self) -> &Bitmap {
        &self.dirty
    }

    /// Clears blocks that were copied to `replica` from its out-of-sync map. The change is stored lazily,
    /// because copying them again is safe.
    pub(super) fn clear_blocks(
        &mut self,
        superblock: &Superblock,
        replica: ReplicaId,
        first: u64,
        count: u64,
    ) {
        let slot = superblock
            .maps
            .iter()
            .position(|entry| entry.is_some_and(|(of, _)| of == replica));
        let Some(map) = slot
            .and_then(|slot| self.out_of_sync.get_mut(slot))
            .and_then(Option::as_mut)
        else {
            return;
        };
        let end = first.saturating_add(count).min(map.blocks.len());
        for block in first..end {
            if map.blocks.clear(block) {
                map.touched.insert(block / BITS);
            }
        }
    }

    pub(super) fn blocks(superblock: &Superblock) -> u64 {
        superblock.size.div_ceil(BLOCK)
    }

    /// Builds the next batch of pages. Returns `None` if a batch is in flight, writes are delayed or
    /// suspended, or nothing has to be stored.
    pub(super) fn next_batch(
        &mut self,
        now: Time,
        volume: VolumeId,
        id: ReplicaId,
        superblock: &Superblock,
    ) -> Option<Vec<StoredPage>> {
        if self.batch.is_some() || self.suspended {
            return None;
        }
        if self.retry_at.is_some_and(|until| now < until) {
            return None;
        }
        self.retry_at = None;
        let mut pages = std::mem::take(&mut self.pending_pages);
        if pages.is_empty() && self.clear_at.is_some_and(|at| at <= now) {
            pages = self.clear_clean_regions();
        }
        if pages.is_empty() {
            return None;
        }
        let mut batch = Batch {
            generation: self.generation,
            pages: pages.clone(),
            dirty: Vec::new(),
        };
        let mut stored = Vec::new();
        for page in pages {
            let seq = self.seqs.get(&page).map_or(0, |seq| seq + 1);
            let body = match page {
                PageId::Superblock => superblock.encode(),
                PageId::Dirty(index) => {
                    let words = self.dirty.bytes(index * WORDS, PAGE_WORDS);
                    batch.dirty.push((index * WORDS, words.clone()));
                    words
                }
                PageId::OutOfSync(slot, index) => {
                    let map = self
                        .out_of_sync
                        .get_mut(usize::from(slot))
                        .and_then(Option::as_mut);
                    let Some(map) = map else { continue };
                    map.touched.remove(&index);
                    map.blocks.bytes(index * WORDS, PAGE_WORDS)
                }
            };
            self.seqs.insert(page, seq);
            let offset = page.offset(seq % 2 == 1);
            stored.push(StoredPage {
                id: page,
                offset,
                page: encode_page(page, volume, id, seq, &body),
            });
        }
        self.batch = Some(batch);
        Some(stored)
    }

    /// Returns the pages to write for clearing dirty bits: first the out-of-sync pages, and once those are
    /// durable, the dirty map pages. A region that is written in between is removed from `clean` and stays
    /// dirty.
    fn clear_clean_regions(&mut self) -> BTreeSet<PageId> {
        // If all regions of the previous round were written again, start a new round with the other clean
        // regions.
        let previous_round = self.clearing.take();
        let previous_round = previous_round.filter(|ready| !ready.is_disjoint(&self.clean));
        let ready = if let Some(ready) = previous_round {
            ready
        } else {
            let mut pages = BTreeSet::new();
            for (slot, map) in self.out_of_sync.iter().enumerate() {
                let slot = u8::try_from(slot).unwrap_or(u8::MAX);
                let touched = map.iter().flat_map(|map| map.touched.iter());
                pages.extend(touched.map(|page| PageId::OutOfSync(slot, *page)));
            }
            if !pages.is_empty() && !mutation!(LowerBeforeMaps) {
                self.clearing = Some(self.clean.clone());
                return pages;
            }
            self.clean.clone()
        };
        let mut pages = BTreeSet::new();
        for region in ready {
            if self.clean.remove(&region) {
                self.dirty.clear(region);
                self.durable.clear(region);
                pages.insert(PageId::Dirty(region / BITS));
            }
        }
        if self.clean.is_empty() {
            self.clear_at = None;
        }
        pages
    }

    /// Suspends page writes because the disk has failed.
    pub(super) fn suspend(&mut self) {
        self.suspended = true;
    }

    /// Resumes page writes because the disk may have recovered.
    pub(super) fn resume(&mut self) {
        self.suspended = false;
        self.retry_at = None;
    }

    /// Records the end of a batch. After a failure, its pages are queued again.
    pub(super) fn batch_done(&mut self, now: Time, succeeded: bool) {
        let Some(batch) = self.batch.take() else { return };
        if succeeded {
            for (first, words) in &batch.dirty {
                self.durable.or_bytes(*first, words);
            }
            self.stored = self.stored.max(batch.generation);
            // Write the superblock to both copies, so that the remaining copy is not older if one is
            // corrupted later.
            self.second_copy_due = !self.second_copy_due && batch.pages.contains(&PageId::Superblock);
            if self.second_copy_due {
                self.pending_pages.insert(PageId::Superblock);
            }
        } else {
            self.pending_pages.extend(batch.pages);
            self.clearing = None;
            self.retry_at = Some(now + STORE_RETRY_DELAY);
        }
    }
}
