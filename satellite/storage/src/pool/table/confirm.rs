//! Entries for the data of a snapshot replica that has none: it has no table, or its regions were unconfirmed when
//! the snapshot was taken. The caller decides what the right content is. The data is not changed here.

use std::io;
use std::sync::Arc;

use stor_replication::checksum::{PAGE_SPAN, TableMaps};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION};

use super::PageFile;
use super::place::Place;
use crate::pool::checked::{Table, checksum_of};
use crate::pool::data::ReplicaData;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::store::ReplicaStore;

impl ReplicaStore {
    /// Gives a snapshot replica of `size` bytes that has no table one in which every region is unconfirmed.
    pub fn add_table(&self, key: SnapshotReplicaKey, size: u64) -> io::Result<()> {
        let place = Place::of_snapshot(self, key);
        let file = place.create(size)?;
        file.write_pages(TableMaps::unknown(size).pages())?;
        place.seal(&file, size)
    }
}

impl ReplicaData {
    /// Confirms that `right` is the content of a region, so that a sector that differs is damaged. Returns false if the
    /// table cannot take the entries. Other readers see them after [`Self::store_confirmed`].
    //= docs/dev/replication.md#K3
    pub fn confirm(&mut self, region: ByteRange, right: &[u8]) -> io::Result<bool> {
        let Table::Sealed(table) = &mut self.table else {
            return Ok(false);
        };
        let entries: Vec<_> = (region.offset..)
            .step_by(PAGE)
            .zip(right.chunks(PAGE).map(checksum_of))
            .collect();
        if entries.iter().any(|(offset, _)| table.entry(*offset).is_none()) {
            return Ok(false);
        }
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
