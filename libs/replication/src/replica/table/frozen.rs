//! The checksum table at the instant of a snapshot.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::pending::SEGMENT_PAGES;
use super::{BLANK, Pending, Table};
use crate::checksum::{Entries, TableMaps, decode_table_page_into, encode_table_page, span_of};
use crate::metadata_format::{PAGE, PageId};
use crate::range::REGION;
use crate::replica::StoredPage;

/// Maximum number of pages that are read or written at once.
const MAX_RUN: usize = 256;

/// A table that can be copied while writes continue. As long as this value exists, the replica writes no table page.
///
/// Copy the occupied table pages, check [`FrozenTable::is_intact`], and call [`FrozenTable::complete`]. Then send the
/// replica a tick.
#[derive(Debug)]
pub struct FrozenTable {
    /// The maps of the frozen table.
    pub maps: TableMaps,
    unstored: BTreeMap<u64, Arc<Entries>>,
    pending: Pending,
    intact: Arc<AtomicBool>,
}

impl FrozenTable {
    /// Returns false if the stored table may have changed: the replica ran out of cache memory or was closed.
    pub fn is_intact(&self) -> bool {
        self.intact.load(Ordering::SeqCst)
    }

    /// Ends the freeze, and gives the copy the entries that were not in the stored pages, and the maps. The copy needs no
    /// log. `read` returns its table pages with the given indices, or nothing if it cannot.
    //= docs/dev/replication.md#K9
    pub fn complete<E>(
        self,
        read: &mut dyn FnMut(Range<u64>) -> Vec<u8>,
        write: &mut dyn FnMut(Vec<StoredPage>) -> Result<(), E>,
    ) -> Result<TableMaps, E> {
        let Self {
            mut maps,
            unstored,
            pending,
            intact,
        } = self;
        drop(intact);
        let mut unstored = unstored
            .iter()
            .map(|(index, entries)| encode_table_page(*index, entries))
            .peekable();
        while unstored.peek().is_some() {
            write(unstored.by_ref().take(MAX_RUN).collect())?;
        }
        let mut next = 0;
        while let Some(mut span) = pending.next_span(next) {
            while let Some(more) = pending.next_span(span.end)
                && more.start <= span.end + SEGMENT_PAGES
                && more.end <= span.start + MAX_RUN as u64
            {
                span.end = more.end;
            }
            next = span.end;
            let bytes = if maps.occupied.any(span.clone()) {
                read(span.clone())
            } else {
                Vec::new()
            };
            let stored = span.zip(bytes.chunks(PAGE).chain(std::iter::repeat(&[][..])));
            write(
                stored
                    .filter_map(|(index, bytes)| merge(&pending, index, bytes, &mut maps))
                    .collect(),
            )?;
        }
        write(maps.pages().collect())?;
        Ok(maps)
    }
}

/// Returns page `index` of a copy, which holds `bytes`. One without pending entries is written again as it is, so that
/// the pages around it need only one request.
fn merge(pending: &Pending, index: u64, bytes: &[u8], maps: &mut TableMaps) -> Option<StoredPage> {
    if pending.count(index) == 0 {
        let (id, page) = (PageId::Table(index), Box::new(*bytes.first_chunk()?));
        let offset = id.offset(false);
        return Some(StoredPage { id, offset, page });
    }
    let mut entries = BLANK;
    if !maps.occupied.set(index) && !decode_table_page_into(index, bytes, &mut entries) {
        maps.unconfirmed.set_range(span_of(index).units(REGION));
    }
    pending.apply(index, &mut entries);
    Some(encode_table_page(index, &entries))
}

/// The replica's side of a [`FrozenTable`]. Dropping it ends the freeze.
#[derive(Debug)]
pub(super) struct Freeze(Arc<AtomicBool>);

impl Freeze {
    pub(super) fn is_needed(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl Table {
    pub(in crate::replica) fn freeze(&mut self, mut maps: TableMaps) -> FrozenTable {
        let mut unstored = BTreeMap::new();
        for index in self.modified.iter().chain(&self.storing) {
            maps.occupied.set(*index);
            unstored.extend(
                self.cache
                    .get(*index)
                    .map(|entries| (*index, Arc::clone(entries))),
            );
        }
        let intact = Arc::new(AtomicBool::new(true));
        self.freezes.push(Freeze(Arc::clone(&intact)));
        FrozenTable {
            maps,
            unstored,
            pending: self.pending.clone(),
            intact,
        }
    }
}
