//! The construction of a table for staged data, in any order. Every attempt starts with an empty table.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::Mutex;

use stor_host::lock;
use stor_replication::checksum::{ENTRIES, Entries, TableMaps, decode_table_page, encode_table_page};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION, SECTOR};

use super::place::Place;
use super::reader::TableReader;
use super::{PageFile, slot_of};

/// Maximum number of pages in memory. They cover 1 GiB of data.
const MAX_CACHED_PAGES: usize = 256;

/// A table that is not sealed yet.
#[derive(Debug)]
pub(in crate::pool) struct TableWriter {
    place: Place,
    file: PageFile,
    size: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    maps: TableMaps,
    cached: BTreeMap<u64, Box<Entries>>,
}

impl TableWriter {
    pub(in crate::pool) fn create(place: Place, size: u64) -> io::Result<Self> {
        let state = Mutex::new(State {
            maps: TableMaps::empty(size),
            cached: BTreeMap::new(),
        });
        Ok(Self {
            file: place.create(size)?,
            place,
            size,
            state,
        })
    }

    /// Gives an empty table the entries of `base`, if that has confirmed ones for the same size. Returns whether it has.
    pub(in crate::pool) fn inherit(&self, base: &TableReader) -> io::Result<bool> {
        if base.size != self.size || !base.maps.unconfirmed.is_clear() {
            return Ok(false);
        }
        self.file
            .copy_table(&base.file, &base.maps.occupied, &|| Ok(()))?;
        lock(&self.state).maps.occupied.or(&base.maps.occupied);
        Ok(true)
    }

    /// Replaces each entry of `range`, in order, with what `change` makes of it.
    pub(in crate::pool) fn update(
        &self,
        range: ByteRange,
        change: &mut dyn FnMut(u32) -> u32,
    ) -> io::Result<()> {
        let state = &mut *lock(&self.state);
        for offset in range
            .units(SECTOR)
            .map(|sector| sector * SECTOR)
            .take_while(|offset| *offset < self.size)
        {
            if state.cached.len() > MAX_CACHED_PAGES {
                self.write_back(state)?;
            }
            let (index, slot) = slot_of(offset);
            let page = match state.cached.entry(index) {
                Entry::Occupied(page) => page.into_mut(),
                Entry::Vacant(page) if state.maps.occupied.get(index) => {
                    let bytes = self.file.read(PageId::Table(index).offset(false), PAGE)?;
                    let damaged = || io::Error::other("a page of the new checksum table is damaged");
                    page.insert(Box::new(decode_table_page(index, &bytes).ok_or_else(damaged)?))
                }
                Entry::Vacant(page) => page.insert(Box::new([0; ENTRIES])),
            };
            if let Some(entry) = page.get_mut(slot) {
                *entry = change(*entry);
            }
        }
        Ok(())
    }

    /// Leaves a sector without an entry, which needs an unconfirmed region.
    pub(in crate::pool) fn unconfirm(&self, offset: u64) -> io::Result<()> {
        lock(&self.state).maps.unconfirmed.set(offset / REGION);
        self.update(ByteRange::new(offset, SECTOR), &mut |_| 0)
    }

    fn write_back(&self, State { maps, cached }: &mut State) -> io::Result<()> {
        for (index, _) in cached.extract_if(.., |_, entries| **entries == [0; ENTRIES]) {
            maps.occupied.clear(index);
        }
        self.file.write_pages(
            cached
                .iter()
                .map(|(index, entries)| encode_table_page(*index, entries)),
        )?;
        for index in std::mem::take(cached).into_keys() {
            maps.occupied.set(index);
        }
        Ok(())
    }

    pub(in crate::pool) fn seal(&self) -> io::Result<()> {
        let state = &mut *lock(&self.state);
        self.write_back(state)?;
        self.file.write_pages(state.maps.pages())?;
        self.place.seal(&self.file, self.size)
    }
}
