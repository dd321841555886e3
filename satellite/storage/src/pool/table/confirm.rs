//! Entries for the data of a snapshot replica that has none: it has no table, or its regions were unconfirmed when
//! the snapshot was taken. The caller decides what the right content is. The data is not changed here.

use std::io;
use std::sync::Arc;

use stor_replication::checksum::{
    ENTRIES, PAGE_SPAN, TableMaps, damaged, decode_table_page, encode_table_page,
};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION, SECTOR};

use super::place::Place;
use super::{PageFile, slot_of};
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

impl PageFile {
    /// Marks the sectors of a new replica that a comparison has found damaged in its source, and that the source's
    /// table does not cover. A conversion would otherwise confirm them.
    //= docs/dev/replication.md#K8
    pub(in crate::pool) fn mark_known_damage(
        &self,
        store: &ReplicaStore,
        source: SnapshotReplicaKey,
        maps: &mut TableMaps,
    ) -> io::Result<()> {
        let known = store.findings(source, |found| found.damaged.clone());
        let sectors = std::iter::successors(known.next_set(0), |sector| known.next_set(sector + 1));
        let mut offsets: Vec<_> = sectors.map(|sector| sector * SECTOR).collect();
        offsets.retain(|offset| maps.unconfirmed.get(offset / REGION));
        if offsets.is_empty() {
            return Ok(());
        }
        let data = store.open_snapshot(source)?;
        for offsets in offsets.chunk_by(|one, other| one / PAGE_SPAN == other / PAGE_SPAN) {
            let index = offsets.first().map_or(0, |first| first / PAGE_SPAN);
            let stored = maps
                .occupied
                .get(index)
                .then(|| self.read(PageId::Table(index).offset(false), PAGE))
                .transpose()?;
            let mut entries = stored
                .and_then(|bytes| decode_table_page(index, &bytes))
                .unwrap_or([0; ENTRIES]);
            for offset in offsets {
                if let Some(entry) = entries.get_mut(slot_of(*offset).1) {
                    *entry = damaged(checksum_of(&data.inspect(ByteRange::new(*offset, SECTOR))?.data));
                }
            }
            self.write_pages([encode_table_page(index, &entries)])?;
            maps.occupied.set(index);
        }
        Ok(())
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
