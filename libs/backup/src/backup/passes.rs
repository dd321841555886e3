//! The two passes of a backup. The first stores changed and damaged chunks. The second compacts old packs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::try_join_all;
use uuid::Uuid;

use super::attempt::{Attempt, inconsistent};
use crate::data::chunks_in;
use crate::error::{Error, Result, blocking};
use crate::format::names::{PackId, Role};
use crate::format::page::Page;
use crate::format::{CHUNK_SIZE, PAGE_SPAN};

/// The part of the volume whose changes and map pages are fetched together.
const WINDOW: u64 = 1 << 30;
/// A pack is compacted when less than this fraction of it is live. Copying one byte then frees at least two,
/// so a budget of half the changed bytes keeps up with the changes.
const COMPACTION_DIVISOR: u64 = 3;
/// Lets compaction advance on a volume that hardly changes.
const MIN_COMPACTION_BYTES: u64 = 2 << 20;

impl Attempt {
    /// Completes the manifest. Fails with `Damaged` if the parent is unusable.
    pub(super) async fn run(&mut self) -> Result<()> {
        self.damaged = self.volume.damage().await?;
        let missing = &self.missing_packs().await? - &self.damaged;
        self.volume.mark_damaged(&missing).await?;
        self.damaged.extend(missing);
        self.retired.clone_from(&self.damaged);
        self.store_changes().await?;
        if self
            .manifest
            .live_packs()
            .any(|(pack, _)| self.damaged.contains(&pack))
        {
            return Err(inconsistent());
        }
        self.compact().await?;
        self.advance(Role::Complete).await?;
        if let Some(pack) = self.missing_packs().await?.first() {
            return Err(Error::unavailable(format!(
                "the pack {pack} disappeared during the backup"
            )));
        }
        Ok(())
    }

    /// Returns the referenced packs that do not exist or have the wrong size.
    async fn missing_packs(&self) -> Result<BTreeSet<PackId>> {
        self.volume
            .missing_packs(&self.manifest, &self.volume.packs().await?)
            .await
    }

    /// Returns the offsets of the pages that may refer to a retired pack.
    fn pages_of_retired_packs(&self) -> BTreeSet<u64> {
        let packs = self
            .manifest
            .live_packs()
            .filter(|(pack, _)| self.retired.contains(pack));
        let mut spans: Vec<(u64, u64)> = packs
            .map(|(_, used)| (used.first_page, used.last_page + 1))
            .collect();
        spans.sort_unstable();
        let (mut pages, mut covered) = (BTreeSet::new(), 0);
        for (start, end) in spans {
            if end > covered {
                pages.extend(
                    self.manifest
                        .pages
                        .range(start.max(covered)..end)
                        .map(|(offset, _)| *offset),
                );
                covered = end;
            }
        }
        pages
    }

    fn retired_chunks(&self, page: &Page) -> Vec<u64> {
        let chunks = page
            .0
            .iter()
            .filter(|(_, chunk)| self.retired.contains(&chunk.address.pack));
        chunks.map(|(offset, _)| *offset).collect()
    }

    async fn load_page(&self, start: u64) -> Result<Page> {
        let read = self.volume.page_of(&self.manifest, start, false).await?;
        self.volume
            .mark_damaged(&BTreeSet::from_iter(read.damaged))
            .await?;
        read.page
            .ok_or_else(|| Error::damaged(format!("the parent's map page at offset {start} is damaged")))
    }

    /// Returns the offsets of the chunks in `range` that the source reports.
    async fn changes(&self, base: Option<Uuid>, range: Range<u64>) -> Result<Vec<u64>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let source = Arc::clone(&self.source);
        blocking(move || {
            let changes = source.changes(base, range.clone());
            let changes =
                changes.map_err(|error| Error::local(format!("cannot list the changed blocks: {error}")))?;
            Ok(chunks_in(&changes, &range).into_iter().collect())
        })
        .await
    }

    async fn store_changes(&mut self) -> Result<()> {
        let (size, cursor) = (self.manifest.size, self.manifest.cursor);
        // From here on the parent says nothing about the snapshot, so only the source's data is kept.
        let unknown = cursor.max(self.manifest.base_end);
        let damaged_pages = self.pages_of_retired_packs();
        let mapped = self
            .manifest
            .pages
            .last_key_value()
            .map_or(0, |(start, _)| start + 1);
        for window in (0..size.max(mapped).div_ceil(WINDOW)).map(|index| index * WINDOW) {
            self.volume.progress().step()?;
            let end = window + WINDOW;
            let mut offsets = self
                .changes(Some(self.manifest.base), window.max(cursor)..end.min(unknown))
                .await?;
            offsets.extend(self.changes(None, window.max(unknown)..end.min(size)).await?);
            let mut work: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
            for offset in offsets {
                work.entry(offset / PAGE_SPAN * PAGE_SPAN)
                    .or_default()
                    .insert(offset);
            }
            for start in self.manifest.pages.range(window..end).map(|(start, _)| *start) {
                if start + PAGE_SPAN > unknown || damaged_pages.contains(&start) {
                    work.entry(start).or_default();
                }
            }
            let loads: Vec<_> = work.keys().map(|start| self.load_page(*start)).collect();
            let pages = try_join_all(loads).await?;
            for ((start, mut offsets), stored) in work.into_iter().zip(pages) {
                let mut page = stored.clone();
                page.0
                    .retain(|offset, _| *offset < unknown || offsets.contains(offset));
                self.changed_bytes += (stored.0.len() - page.0.len()) as u64 * CHUNK_SIZE;
                offsets.extend(self.retired_chunks(&page));
                self.update_page(start, stored, page, offsets).await?;
            }
            self.reach(end);
            self.checkpoint_if_due().await?;
        }
        Ok(())
    }

    /// Stores the live chunks of mostly dead packs again, from the source, so that these packs fall away with
    /// the older backups. It continues where the parent's budget ran out.
    async fn compact(&mut self) -> Result<()> {
        let sparse = self.manifest.live_packs().filter(|(pack, used)| {
            pack.attempt != self.name.owner && used.live < u64::from(used.size) / COMPACTION_DIVISOR
        });
        self.retired = sparse.map(|(pack, _)| pack).collect();
        if self.retired.is_empty() {
            return Ok(());
        }
        // The pages that the first pass wrote are read back.
        self.packer.flush().await?;
        let mut budget = MIN_COMPACTION_BYTES + self.changed_bytes / 2;
        let mut before = self.pages_of_retired_packs();
        let after = before.split_off(&self.manifest.compaction_cursor);
        for start in after.into_iter().chain(before) {
            self.volume.progress().step()?;
            self.manifest.compaction_cursor = start;
            // A page is downloaded once and uploaded twice.
            let copies = self.manifest.pages.get(&start).map(|page| page.copies);
            let cost = copies.map_or(0, |[copy, _]| 3 * u64::from(copy.length));
            let Some(rest) = budget.checked_sub(cost) else {
                break;
            };
            let page = self.load_page(start).await?;
            let wanted = self.retired_chunks(&page);
            let affordable = usize::try_from(rest / CHUNK_SIZE).unwrap_or(usize::MAX);
            let offsets: BTreeSet<u64> = wanted.iter().copied().take(affordable).collect();
            budget = rest - offsets.len() as u64 * CHUNK_SIZE;
            self.update_page(start, page.clone(), page, offsets).await?;
            if wanted.len() > affordable {
                break;
            }
        }
        Ok(())
    }
}
