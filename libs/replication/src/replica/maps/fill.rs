//! The fill map: the blocks that a replica has from its source or from a write (F2).
//!
//! ```text
//! missing --written--> unflushed --flush--> unsettled --checksums durable--> filled --page stored--> durable
//! ```
//!
//! A hole of the source goes from missing to filled at once. After a crash, every block that is not durable is missing again.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Maps, PAGE_WORDS};
use crate::bitmap::{Bitmap, split};
use crate::metadata_format::{BITS, PageId, WORDS};
use crate::range::BLOCKS_PER_REGION;

/// Maximum number of pages in a batch for which no write waits. One may have to wait for that batch.
const MAX_LAZY_PAGES: usize = 16;

#[derive(Debug)]
pub(in crate::replica) struct FillMap {
    missing: Bitmap,
    unflushed: Bitmap,
    /// The blocks that the running flush covers.
    flushing: Bitmap,
    unsettled: Bitmap,
    /// The part of `unsettled` that the running write-back of the table covers.
    settling: Bitmap,
    filled: Bitmap,
    durable: Bitmap,
    /// The pages of which a copy lacks bits.
    touched: BTreeSet<u64>,
}

impl FillMap {
    pub(super) fn new(stored: Bitmap, touched: BTreeSet<u64>) -> Self {
        let clear = Bitmap::new(stored.len());
        Self {
            missing: stored.inverted(),
            unflushed: clear.clone(),
            flushing: clear.clone(),
            unsettled: clear.clone(),
            settling: clear,
            filled: stored.clone(),
            durable: stored,
            touched,
        }
    }

    pub(in crate::replica) fn missing(&self) -> &Bitmap {
        &self.missing
    }

    /// Returns whether no crash makes any of `blocks` missing again. Those beyond the source never were.
    pub(in crate::replica) fn is_durable(&self, blocks: Range<u64>) -> bool {
        let end = blocks.end.min(self.durable.len());
        blocks.start >= end || self.durable.all(blocks.start..end)
    }

    pub(in crate::replica) fn is_complete(&self) -> bool {
        self.durable.count() == self.durable.len()
    }

    pub(in crate::replica) fn has_unflushed(&self, blocks: Range<u64>) -> bool {
        self.unflushed.any(blocks)
    }

    /// Records that `blocks` have been written whole.
    pub(in crate::replica) fn note_written(&mut self, blocks: Range<u64>) {
        for block in blocks {
            if self.missing.clear(block) {
                self.unflushed.set(block);
            }
        }
    }

    /// Records that the source has only zeroes in `blocks`, as a new replica does.
    pub(in crate::replica) fn note_hole(&mut self, blocks: Range<u64>) {
        self.missing.clear_range(blocks.clone());
        self.set_filled(blocks);
    }

    pub(in crate::replica) fn begin_flush(&mut self) {
        let clear = Bitmap::new(self.unflushed.len());
        self.flushing = std::mem::replace(&mut self.unflushed, clear);
    }

    pub(in crate::replica) fn end_flush(&mut self, succeeded: bool) {
        let flushed = std::mem::take(&mut self.flushing);
        if succeeded {
            &mut self.unsettled
        } else {
            &mut self.unflushed
        }
        .or(&flushed);
    }

    pub(super) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_clear()
    }

    /// Returns the regions whose entries must be durable before [`FillMap::end_settling`].
    pub(super) fn begin_settling(&mut self) -> impl Iterator<Item = u64> {
        self.settling = self.unsettled.clone();
        self.settling.units(BLOCKS_PER_REGION)
    }

    pub(super) fn end_settling(&mut self) {
        for block in std::mem::take(&mut self.settling).iter() {
            self.unsettled.clear(block);
            self.set_filled(block..block + 1);
        }
    }

    fn set_filled(&mut self, blocks: Range<u64>) {
        for (page, part) in split(blocks, BITS) {
            if self.filled.set_range(part) {
                self.touched.insert(page);
            }
        }
    }

    pub(super) fn lazy_pages(&self) -> impl Iterator<Item = PageId> {
        self.touched
            .iter()
            .take(MAX_LAZY_PAGES)
            .copied()
            .map(PageId::Fill)
    }

    /// Returns the body of a page that is about to be stored.
    pub(super) fn take_page(&mut self, index: u64) -> Vec<u8> {
        self.touched.remove(&index);
        self.filled.bytes(index * WORDS, PAGE_WORDS)
    }

    /// Records that a page is durable. New bits go to its other copy too, because no value is safe for a corrupt page.
    pub(super) fn page_stored(&mut self, index: u64, body: &[u8]) {
        let before = self.durable.count();
        self.durable.or_bytes(index * WORDS, body);
        if self.durable.count() > before && !mutation!(FillMapInOneCopy) {
            self.touched.insert(index);
        }
    }
}

impl Maps {
    /// Drops the fill map. Call this when it is complete, and no page of it can be queued again.
    pub(in crate::replica) fn end_fill(&mut self) {
        self.fill = None;
        self.pending_pages.retain(|page| !matches!(page, PageId::Fill(_)));
        self.overwrite_superblock();
    }

    /// Lets the next batch store the flushed blocks among `blocks`, for which a write waits. Their checksums need not be
    /// durable, because that write has set the dirty bits (K3).
    pub(in crate::replica) fn hasten_fill(&mut self, blocks: Range<u64>) {
        let Some(fill) = &mut self.fill else { return };
        for block in blocks.clone() {
            if fill.unsettled.clear(block) {
                fill.set_filled(block..block + 1);
            }
        }
        let pages = split(blocks, BITS).map(|(page, _)| page);
        self.pending_pages
            .extend(pages.filter(|page| fill.touched.contains(page)).map(PageId::Fill));
    }

    /// Lets the flushed blocks of a replica without checksums be stored.
    //= docs/dev/replication.md#F2
    pub(in crate::replica) fn settle_unchecked_fill(&mut self) {
        let is_unchecked = self.checksums.is_none() || mutation!(FilledBeforeTable);
        if let Some(fill) = self
            .fill
            .as_mut()
            .filter(|fill| is_unchecked && fill.has_unsettled())
        {
            fill.settling = fill.unsettled.clone();
            fill.end_settling();
        }
    }
}
