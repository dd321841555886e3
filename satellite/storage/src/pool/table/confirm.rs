//! Confirmation of the regions that were unconfirmed when a snapshot was taken.
//!
//! An entry is replaced only if all snapshot replicas agree on the sector, or if one has verified content. The data
//! is not changed: a sector that differs from verified content becomes ordinary damage.

use std::io;
use std::sync::Arc;

use stor_replication::checksum::PAGE_SPAN;
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION, SECTOR};

use super::PageFile;
use super::place::Place;
use crate::pool::checked::{Candidate, Table, checksum_of, is_damage};
use crate::pool::data::ReplicaData;

impl ReplicaData {
    /// The first unconfirmed region from `offset` on that has data.
    pub fn next_unconfirmed(&self, mut offset: u64) -> Option<ByteRange> {
        let table = self.sealed_table()?;
        while offset < table.size {
            let start = table.maps.unconfirmed.next_set(offset / REGION)? * REGION;
            let region = ByteRange::new(start, REGION.min(table.size - start));
            offset = self.skip_hole(start);
            if offset < region.end() {
                return Some(region);
            }
        }
        None
    }

    /// Confirms a region if possible, and returns whether it did. Other readers see this after
    /// [`Self::store_confirmed`]. `others` reads a range of every other snapshot replica, with `None` for a failure.
    //= docs/dev/replication.md#K3
    pub fn confirm(
        &mut self,
        region: ByteRange,
        others: &mut dyn FnMut(ByteRange) -> Vec<Option<Candidate>>,
    ) -> io::Result<bool> {
        let own = match self.read(region) {
            Err(error) if is_damage(&error) => return Ok(false),
            result => result?,
        };
        let is_agreed = all_equal(&others(region), &own);
        let settle = |(offset, own): (u64, &[u8])| {
            self.sealed_table()?.entry(offset)?;
            if is_agreed || self.verifies(offset, own) {
                return Some((offset, checksum_of(own)));
            }
            let answers = others(ByteRange::new(offset, SECTOR));
            let is_agreed = all_equal(&answers, own);
            let is_right =
                |(bytes, is_verified): &&Candidate| is_agreed || *is_verified || self.verifies(offset, bytes);
            Some((offset, checksum_of(&answers.iter().flatten().find(is_right)?.0)))
        };
        let entries: Option<Vec<_>> = (region.offset..)
            .step_by(PAGE)
            .zip(own.chunks(PAGE))
            .map(settle)
            .collect();
        let (Some(entries), Table::Sealed(table)) = (entries, &mut self.table) else {
            return Ok(false);
        };
        for page in entries.chunk_by(|one, other| one.0 / PAGE_SPAN == other.0 / PAGE_SPAN) {
            if let [(first, _), ..] = page
                && page
                    .iter()
                    .any(|(offset, entry)| table.entry(*offset) != Some(*entry))
            {
                table.replace_entries(*first, &page.iter().map(|(_, entry)| *entry).collect::<Vec<_>>())?;
                Arc::make_mut(&mut table.maps).occupied.set(first / PAGE_SPAN);
            }
        }
        Arc::make_mut(&mut table.maps)
            .unconfirmed
            .clear(region.offset / REGION);
        Ok(true)
    }

    /// Durably stores which regions are confirmed.
    pub fn store_confirmed(&self) -> io::Result<()> {
        let Some(table) = self.sealed_table() else {
            return Ok(());
        };
        let place = Place::of_snapshot(&table.store, table.key);
        let file = PageFile::open(&place.path, true)?;
        // A confirmed region whose page is not occupied would have to be zeroes.
        let (first, second): (Vec<_>, _) = table
            .maps
            .pages()
            .partition(|page| matches!(page.id, PageId::Occupied(_)));
        file.write_pages(first)?;
        file.0.sync_all()?;
        file.write_pages(second)?;
        // The new id makes readers load the maps again.
        place.seal(&file, table.size)
    }
}

fn all_equal(answers: &[Option<Candidate>], own: &[u8]) -> bool {
    answers
        .iter()
        .all(|answer| answer.as_ref().is_some_and(|(bytes, _)| bytes == own))
}
