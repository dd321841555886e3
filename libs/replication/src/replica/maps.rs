//! The dirty map and the out-of-sync maps of a replica, and their persistence.
//!
//! Pages are stored in batches, one batch at a time. Changes that occur while a batch is in flight go into
//! the next one (group commit). Bits are set immediately and cleared lazily. A dirty bit is cleared on disk
//! only after the out-of-sync maps that cover its region are durable (R10).
//!
//! The cost of an out-of-sync map follows its contents. A new map writes only the pages that have set bits, and
//! a dropped map is erased in the background. If a crash prevents that, a later map in the same slot can gain
//! the old bits when it is loaded. The resync then copies more than necessary, which is safe.

mod checksums;
mod fill;
mod held;
mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::StoredPage;
use crate::bitmap::{Bitmap, split};
use crate::ids::{ConfigSeq, ReplicaId, VolumeId};
use crate::metadata_format::{BITS, BODY, FILL_SLOT, PageId, Superblock, WORDS, encode_page};
use crate::range::{BLOCK, ByteRange, REGION};
use crate::time::Time;
use crate::wire::payloads::Roster;
use checksums::{ChecksumMaps, Lingering};
pub(super) use fill::FillMap;
use held::HeldExtents;

pub use held::HoldPolicy;
pub use load::{CorruptPage, LoadError, Metadata};

/// Delay before clean regions are cleared on disk, so that they are batched. One page write per second is
/// negligible, whereas one per flush would add a third to the cost of a flush.
const CLEAR_DELAY: Duration = Duration::from_secs(1);

/// [`WORDS`] as a `usize`.
const PAGE_WORDS: usize = BODY / 8;

/// Delay after a failed batch, so that a full pool is not retried in a tight loop.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of pages of dropped maps that one batch erases. A write may have to wait for that batch.
const MAX_ERASED_PAGES: usize = 16;

#[derive(Debug)]
struct OutOfSyncMap {
    blocks: Bitmap,
    /// Indices of the pages that differ from their version on disk.
    touched: BTreeSet<u64>,
    /// Indices of the pages that have set bits on disk.
    occupied: BTreeSet<u64>,
}

impl OutOfSyncMap {
    fn add(&mut self, blocks: &Bitmap) {
        self.blocks.or(blocks);
        self.touched.extend(blocks.units(BITS));
    }
}

#[derive(Debug)]
struct Batch {
    generation: u64,
    pages: BTreeSet<PageId>,
    /// The dirty map pages in this batch, as first word index and contents. Their bits are durable once the
    /// batch is.
    dirty: Vec<(u64, Vec<u8>)>,
    /// The same for the fill map, by page index.
    filled: Vec<(u64, Vec<u8>)>,
    /// The pages that had no known sequence number, and are therefore written to both copies.
    first_writes: Vec<PageId>,
}

/// The in-memory maps of a replica and the state of their write-back.
#[derive(Debug, Default)]
pub(super) struct Maps {
    dirty: Bitmap,
    held: HeldExtents,
    checksums: Option<ChecksumMaps>,
    lingering: Lingering,
    /// Present while the replica fills.
    pub(super) fill: Option<FillMap>,
    /// Bits of dirty regions and held extents that are known to be on disk.
    durable: Bitmap,
    /// Regions that the engine has declared clean but whose bits are not cleared yet.
    clean: Bitmap,
    clear_at: Option<Time>,
    /// Regions whose out-of-sync pages are in the batch in flight. The next batch clears them if they are
    /// still clean.
    clearing: Option<Bitmap>,
    /// The earliest start of the next batch after a failed one.
    retry_at: Option<Time>,
    out_of_sync: Vec<Option<OutOfSyncMap>>,
    /// Pages to be stored with the next batch.
    pending_pages: BTreeSet<PageId>,
    /// Pages of dropped maps that still have set bits on disk.
    leftovers: BTreeSet<PageId>,
    seqs: BTreeMap<PageId, u64>,
    generation: u64,
    stored: u64,
    batch: Option<Batch>,
    /// The superblock was written to one copy and still has to be written to the other.
    second_copy_due: bool,
    /// The generation that both copies of the superblock must reach.
    overwrite_from: u64,
    /// Page writes are suspended because the disk has failed.
    suspended: bool,
}

impl Maps {
    fn new(dirty: Bitmap, out_of_sync: Vec<Option<OutOfSyncMap>>, seqs: BTreeMap<PageId, u64>) -> Self {
        Self {
            durable: dirty.clone(),
            clean: Bitmap::new(dirty.len()),
            dirty,
            out_of_sync,
            seqs,
            ..Self::default()
        }
    }

    pub(super) fn set_hold_policy(&mut self, policy: HoldPolicy) {
        self.held.policy = policy;
    }

    pub(super) fn held_count(&self) -> u64 {
        self.held.regions().count()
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
        let clear = [self.clear_at, self.held.deadline()].into_iter().flatten().min();
        let clear = clear.max(self.retry_at.filter(|_| clear.is_some()));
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

    /// Like [`Maps::touch_superblock`], and leaves the old content in neither copy, even during a write of it.
    pub(super) fn overwrite_superblock(&mut self) {
        self.touch_superblock();
        self.overwrite_from = self.generation;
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
    ///
    /// A resync target holds no extents, because an interrupted resync would copy them again.
    //= docs/dev/replication.md#R7
    pub(super) fn note_write(&mut self, now: Time, range: ByteRange, is_resync: bool) -> bool {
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
                self.clean.clear(region);
            }
            // The batch in flight does not contain the out-of-sync bits of this write, so the region must
            // stay dirty.
            if let Some(clearing) = &mut self.clearing {
                clearing.clear(region);
            }
            self.lingering.remove(region);
            self.held.note_write(now, region);
            if self.dirty.set(region) && !is_resync {
                let held = self.held.note_dirty(now, region, &self.dirty);
                for (page, _) in held.into_iter().flat_map(|regions| split(regions, BITS)) {
                    self.touch(PageId::Dirty(page));
                }
            }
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
            if mutation!(CleanConfirms) {
                self.set_unconfirmed(region..region + 1, false);
            }
            self.clean.set(region);
            self.clear_at.get_or_insert(now + CLEAR_DELAY);
        }
    }

    /// Releases all held extents together with the clean regions, because the engine is shutting down.
    pub(super) fn release_held(&mut self, now: Time) {
        self.held.expire(now + CLEAR_DELAY);
    }

    /// Makes the next batches release all held extents and clear the clean regions, without the usual delay.
    pub(super) fn release_now(&mut self, now: Time) {
        self.held.expire(now);
        self.clear_at = self.clear_at.map(|_| now);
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
        let is_usable = |slot: &usize| superblock.source.is_none() || *slot != usize::from(FILL_SLOT);
        let Some(slot) = slot.filter(is_usable) else {
            return;
        };
        let total = Self::blocks(superblock);
        let (Some(entry), Some(slot_map)) = (superblock.maps.get_mut(slot), self.out_of_sync.get_mut(slot))
        else {
            return;
        };
        *entry = Some((replica, since));
        let map = slot_map.get_or_insert_with(|| OutOfSyncMap {
            blocks: Bitmap::new(total),
            // Always write the first page, so that a pool without space for a map is noticed at once.
            touched: BTreeSet::from([0]),
            occupied: BTreeSet::new(),
        });
        map.add(blocks);
        // The map overwrites the pages of its slot that are not erased yet.
        let slot = u8::try_from(slot).unwrap_or(u8::MAX);
        self.leftovers.retain(|page| match page {
            PageId::OutOfSync(of, index) if *of == slot => {
                map.touched.insert(*index);
                false
            }
            _ => true,
        });
        let pages: Vec<u64> = map.touched.iter().copied().collect();
        for page in pages {
            self.touch(PageId::OutOfSync(slot, page));
        }
        self.touch_superblock();
    }

    pub(super) fn drop_slot(&mut self, superblock: &mut Superblock, slot: usize) {
        let entry = superblock.maps.get_mut(slot).and_then(Option::take);
        let map = self.out_of_sync.get_mut(slot).and_then(Option::take);
        if entry.is_some() || map.is_some() {
            self.touch_superblock();
        }
        let slot = u8::try_from(slot).unwrap_or(u8::MAX);
        let occupied = map.into_iter().flat_map(|map| map.occupied);
        let pages = occupied.map(|index| PageId::OutOfSync(slot, index));
        // Skip pages whose first write failed. Erasing them would need space that a full pool does not have.
        self.leftovers
            .extend(pages.filter(|page| self.seqs.contains_key(page)));
    }

    /// Drops the out-of-sync maps that have pages waiting to be stored. Returns whether there were any.
    pub(super) fn drop_unstored(&mut self, superblock: &mut Superblock) -> bool {
        let slot = |page: &PageId| match page {
            PageId::OutOfSync(slot, _) => Some(usize::from(*slot)),
            _ => None,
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
        self.clean.grow(regions, false);
        if let Some(checksums) = &mut self.checksums {
            checksums.grow(superblock.size);
        }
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

    /// Returns words of the dirty map, without the regions whose bits only wait to be cleared. An engine that starts right
    /// after a clean shutdown would otherwise copy them, and end their sharing with snapshots.
    //= docs/dev/replication.md#H3
    pub(super) fn dirty_for_engine(&self, first: u64, count: usize) -> Vec<u8> {
        let both = std::iter::zip(self.dirty.bytes(first, count), self.clean.bytes(first, count));
        both.map(|(dirty, clean)| dirty & !clean).collect()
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
        for (page, blocks) in split(first..end, BITS) {
            if map.blocks.any(blocks.clone()) {
                map.blocks.clear_range(blocks);
                map.touched.insert(page);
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
        // Clear bits together with those that are being set, because a busy writer always has some waiting.
        // The superblock and the slots may belong to a new out-of-sync map, which must be durable first (R10).
        let may_clear = pages
            .iter()
            .all(|page| !matches!(page, PageId::Superblock | PageId::OutOfSync(..)));
        if may_clear && self.clear_at.is_some_and(|at| at <= now) {
            pages.extend(self.clear_clean_regions());
        }
        self.release_idle_extents(now, &mut pages);
        self.release_settled(&mut pages);
        pages.extend(self.fill.iter().flat_map(FillMap::lazy_pages));
        // Without pending pages, both copies of the superblock record that these maps were dropped.
        let erases = pages.is_empty() && !superblock.failed;
        if erases {
            pages.extend(std::iter::from_fn(|| self.leftovers.pop_first()).take(MAX_ERASED_PAGES));
        }
        if pages.is_empty() {
            return None;
        }
        let mut batch = Batch {
            generation: self.generation,
            // Erasing is optional, so it is not repeated after a failure.
            pages: if erases { BTreeSet::new() } else { pages.clone() },
            dirty: Vec::new(),
            filled: Vec::new(),
            first_writes: Vec::new(),
        };
        let mut stored = Vec::new();
        for page in pages {
            let body = match page {
                PageId::Superblock => superblock.encode(),
                PageId::Dirty(index) => {
                    let mut words = self.dirty.bytes(index * WORDS, PAGE_WORDS);
                    for kept in [self.held.regions(), &self.lingering.all] {
                        let kept = kept.bytes(index * WORDS, PAGE_WORDS);
                        words.iter_mut().zip(kept).for_each(|(byte, kept)| *byte |= kept);
                    }
                    batch.dirty.push((index * WORDS, words.clone()));
                    words
                }
                PageId::OutOfSync(slot, index) => match self.take_out_of_sync_page(slot, index) {
                    Some(body) => body,
                    None if erases => Vec::new(),
                    None => continue,
                },
                PageId::Fill(index) => {
                    let body = self.fill.as_mut().map_or_default(|fill| fill.take_page(index));
                    batch.filled.push((index, body.clone()));
                    body
                }
                PageId::Unconfirmed(_) | PageId::Occupied(_) | PageId::Table(_) | PageId::Log(_) => {
                    self.table_maps().map_or_default(|maps| maps.body(page))
                }
            };
            let seqs = match self.seqs.get(&page) {
                Some(seq) => seq + 1..=seq + 1,
                // The page was not read, and a copy from an older map may have any sequence number.
                None if !matches!(page, PageId::Superblock | PageId::Dirty(_) | PageId::Fill(_))
                    && !mutation!(OlderCopyKept) =>
                {
                    batch.first_writes.push(page);
                    0..=1
                }
                None => 0..=0,
            };
            self.seqs.insert(page, *seqs.end());
            stored.extend(seqs.map(|seq| StoredPage {
                id: page,
                offset: page.offset(seq % 2 == 1),
                page: encode_page(page, volume, id, seq, &body),
            }));
        }
        self.batch = Some(batch);
        Some(stored)
    }

    /// Returns the body of a page that is about to be stored, or `None` if its slot is unused.
    fn take_out_of_sync_page(&mut self, slot: u8, index: u64) -> Option<Vec<u8>> {
        let map = self.out_of_sync.get_mut(usize::from(slot))?.as_mut()?;
        map.touched.remove(&index);
        if map.blocks.any(index * BITS..(index + 1) * BITS) {
            map.occupied.insert(index);
        } else {
            map.occupied.remove(&index);
        }
        Some(map.blocks.bytes(index * WORDS, PAGE_WORDS))
    }

    /// Releases the idle extents, and adds the pages that change to `pages`. Dirty regions keep their bits.
    //= docs/dev/replication.md#R7
    fn release_idle_extents(&mut self, now: Time, pages: &mut BTreeSet<PageId>) {
        for region in self.held.release_idle(now).into_iter().flatten() {
            if !self.dirty.get(region) {
                self.release_bit(region, pages);
                if mutation!(ReleasedBitTrusted) {
                    self.durable.set(region);
                }
            }
        }
    }

    /// Returns the pages to write for clearing dirty bits: first the out-of-sync pages, and once those are
    /// durable, the dirty map pages. A region that is written in between is removed from `clean` and stays
    /// dirty.
    fn clear_clean_regions(&mut self) -> BTreeSet<PageId> {
        // If all regions of the previous round were written again, start a new round with the other clean
        // regions.
        let previous_round = self.clearing.take();
        let previous_round = previous_round.filter(|ready| !ready.is_clear());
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
        for region in ready.iter() {
            if self.clean.clear(region) && self.dirty.clear(region) && !self.held.regions().get(region) {
                self.release_bit(region, &mut pages);
            }
        }
        if self.clean.is_clear() {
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
            if let Some(fill) = &mut self.fill {
                batch
                    .filled
                    .iter()
                    .for_each(|(index, body)| fill.page_stored(*index, body));
            }
            self.stored = self.stored.max(batch.generation);
            // Write the superblock to both copies, so that the remaining copy is not older if one is
            // corrupted later.
            self.second_copy_due = !self.second_copy_due
                && batch.generation >= self.overwrite_from
                && batch.pages.contains(&PageId::Superblock);
            if self.second_copy_due {
                self.pending_pages.insert(PageId::Superblock);
            }
        } else {
            if batch.pages.is_empty() {
                // Erasing failed. Give it up, because each failure delays the pages that writes wait for.
                self.leftovers.clear();
            }
            self.pending_pages.extend(batch.pages);
            for page in &batch.first_writes {
                self.seqs.remove(page);
            }
            self.clearing = None;
            self.retry_at = Some(now + STORE_RETRY_DELAY);
        }
    }
}
