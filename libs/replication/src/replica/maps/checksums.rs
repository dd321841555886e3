//! The maps of the checksum table, and the dirty bits that wait for the table (K2, K3).
//!
//! Changes become durable in this order: set bits of the unconfirmed map, table pages, the occupied map, and last
//! the cleared bits of the dirty and unconfirmed maps.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{FillMap, Maps};
use crate::bitmap::{Bitmap, split};
use crate::checksum::{PAGE_SPAN, TableMaps};
use crate::metadata_format::{BITS, PageId};
use crate::range::REGION;

#[derive(Debug)]
pub(super) struct ChecksumMaps {
    pub(super) maps: TableMaps,
    /// Pages of the occupied map that wait for the unconfirmed map.
    occupied_pages: BTreeSet<u64>,
    /// The generation of the last change that later steps depend on.
    changed_at: u64,
}

/// Regions that are neither dirty nor held, but keep their stored dirty bit until their entries are durable.
#[derive(Debug, Default)]
pub(super) struct Lingering {
    pub(super) all: Bitmap,
    /// The part whose table pages are being written.
    settling: Bitmap,
    /// The part whose entries are durable. The next batch clears its bits.
    settled: Bitmap,
}

impl Lingering {
    pub(super) fn remove(&mut self, region: u64) {
        if self.all.clear(region) {
            self.settling.clear(region);
            self.settled.clear(region);
        }
    }
}

impl ChecksumMaps {
    pub(super) fn grow(&mut self, size: u64) {
        self.maps.unconfirmed.grow(size.div_ceil(REGION), false);
        self.maps.occupied.grow(size.div_ceil(PAGE_SPAN), false);
    }
}

impl Maps {
    pub(in crate::replica) fn table_maps(&self) -> Option<&TableMaps> {
        self.checksums.as_ref().map(|checksums| &checksums.maps)
    }

    /// Starts to maintain `maps`. The pages of the unconfirmed map that have set bits are stored, then `occupied_pages`.
    pub(super) fn adopt_table_maps(&mut self, maps: TableMaps, occupied_pages: BTreeSet<u64>) {
        for index in maps.unconfirmed.units(BITS) {
            self.touch(PageId::Unconfirmed(index));
        }
        self.checksums = Some(ChecksumMaps {
            maps,
            occupied_pages,
            changed_at: self.generation,
        });
    }

    /// Starts a conversion. The maps replace those of any earlier table.
    pub(in crate::replica) fn begin_table_maps(&mut self, size: u64) {
        let maps = TableMaps::unknown(size);
        let occupied_pages = (0..maps.occupied.len().div_ceil(BITS)).collect();
        self.adopt_table_maps(maps, occupied_pages);
    }

    /// Drops the maps. The stored superblock must not claim checksums.
    pub(in crate::replica) fn end_table_maps(&mut self) {
        self.checksums = None;
        self.pending_pages.retain(|page| !page.is_for_checksums());
        // Responses may wait for the generation of those pages, which only another batch can reach.
        self.touch_superblock();
        drop(self.begin_settling());
        self.end_settling();
    }

    /// Returns whether both copies of the superblock are up to date.
    pub(in crate::replica) fn is_superblock_stored(&self) -> bool {
        let storing = self.batch.as_ref().map(|batch| &batch.pages);
        !storing
            .into_iter()
            .chain([&self.pending_pages])
            .any(|pages| pages.contains(&PageId::Superblock))
    }

    pub(in crate::replica) fn set_unconfirmed(&mut self, regions: Range<u64>, unconfirmed: bool) {
        let Some(checksums) = &mut self.checksums else {
            return;
        };
        let map = &mut checksums.maps.unconfirmed;
        let regions = regions.start..regions.end.min(map.len());
        if !unconfirmed {
            map.clear_range(regions.clone());
        } else if map.set_range(regions.clone()) {
            checksums.changed_at = self.generation + 1;
        } else {
            return;
        }
        for (index, _) in split(regions, BITS) {
            self.touch(PageId::Unconfirmed(index));
        }
    }

    pub(in crate::replica) fn set_occupied(&mut self, page: u64, occupied: bool) {
        let Some(checksums) = &mut self.checksums else {
            return;
        };
        let map = &mut checksums.maps.occupied;
        let changed = if occupied { map.set(page) } else { map.clear(page) };
        checksums.occupied_pages.extend(changed.then_some(page / BITS));
    }

    /// Queues the next pages of the two maps. Returns true once all are durable.
    //= docs/dev/replication.md#K3
    pub(in crate::replica) fn store_table_maps(&mut self) -> bool {
        let Some(checksums) = &mut self.checksums else {
            return true;
        };
        if self.stored < checksums.changed_at && !mutation!(UnconfirmedNotAwaited) {
            return false;
        }
        if checksums.occupied_pages.is_empty() {
            return true;
        }
        checksums.changed_at = self.generation + 1;
        for index in std::mem::take(&mut checksums.occupied_pages) {
            self.touch(PageId::Occupied(index));
        }
        false
    }

    /// Returns whether dirty bits or bits of the fill map wait for a write-back of the table.
    pub(in crate::replica) fn has_lingering(&self) -> bool {
        self.lingering.all.count() > self.lingering.settled.count()
            || self.fill.as_ref().is_some_and(FillMap::has_unsettled)
    }

    /// Returns the regions whose entries must be durable before [`Maps::end_settling`].
    pub(in crate::replica) fn begin_settling(&mut self) -> impl Iterator<Item = u64> {
        self.lingering.settling = self.lingering.all.clone();
        let filled = self.fill.as_mut().map(FillMap::begin_settling);
        self.lingering.settling.iter().chain(filled.into_iter().flatten())
    }

    pub(in crate::replica) fn end_settling(&mut self) {
        self.lingering.settled = std::mem::take(&mut self.lingering.settling);
        self.fill.iter_mut().for_each(FillMap::end_settling);
    }

    /// Clears the stored dirty bit of a region that is neither dirty nor held, as soon as the table allows it.
    //= docs/dev/replication.md#K2
    pub(super) fn release_bit(&mut self, region: u64, pages: &mut BTreeSet<PageId>) {
        if self.checksums.is_some() && !mutation!(DirtyClearedBeforeTable) {
            self.lingering.all.grow(self.dirty.len(), false);
            self.lingering.all.set(region);
        } else {
            self.durable.clear(region);
            pages.insert(PageId::Dirty(region / BITS));
        }
    }

    pub(super) fn release_settled(&mut self, pages: &mut BTreeSet<PageId>) {
        for region in std::mem::take(&mut self.lingering.settled).iter() {
            self.lingering.remove(region);
            self.durable.clear(region);
            pages.insert(PageId::Dirty(region / BITS));
        }
    }
}
