//! Look-ups in the sealed table of a snapshot replica.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use stor_host::lock;
use stor_replication::checksum::{
    ENTRIES, Entries, PAGE_SPAN, TableMaps, Verdict, decode_table_page, encode_table_page, span_of,
};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION, SECTOR};
use uuid::Uuid;

use super::place::{Header, Place};
use super::{PageFile, slot_of};
use crate::pool::checked::is_media_error;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::store::ReplicaStore;

/// Number of table pages that are read at once. Every reader moves forward through the data.
const READ_AHEAD_PAGES: usize = 16;
const MAX_RECENT_MAPS: usize = 8;

/// The maps of the tables that were opened last, by id. An export opens its snapshot replica for every chunk.
static RECENT_MAPS: Mutex<VecDeque<(Uuid, Arc<TableMaps>)>> = Mutex::new(VecDeque::new());

/// The open table of a snapshot replica.
#[derive(Debug)]
pub(in crate::pool) struct TableReader {
    pub(in crate::pool) store: ReplicaStore,
    pub(in crate::pool) key: SnapshotReplicaKey,
    pub(in crate::pool) file: PageFile,
    pub(in crate::pool) maps: Arc<TableMaps>,
    /// The bytes that the table covers. A thin volume may be longer.
    pub(super) size: u64,
    /// Pages by index; `None` for a damaged one.
    cached: Mutex<Vec<(u64, Option<Arc<Entries>>)>>,
    blank: Arc<Entries>,
}

impl TableReader {
    /// Waits for the table of a new snapshot. Returns `None` if the snapshot replica has none.
    pub(in crate::pool) fn open(store: &ReplicaStore, key: SnapshotReplicaKey) -> io::Result<Option<Self>> {
        let place = Place::of_snapshot(store, key);
        place.wait_for_copy()?;
        let sealed = place.sealed().or_else(|error| {
            if is_media_error(&error) {
                Ok(None)
            } else {
                Err(error)
            }
        })?;
        store.findings(key, |findings| findings.has_table = sealed.is_some());
        let Some((file, header)) = sealed else {
            return Ok(None);
        };
        Ok(Some(Self {
            store: store.clone(),
            key,
            maps: load_maps(&file, header)?,
            file,
            size: header.size,
            cached: Mutex::default(),
            blank: Arc::new([0; ENTRIES]),
        }))
    }

    fn page(&self, index: u64) -> Option<Arc<Entries>> {
        let occupied = &self.maps.occupied;
        if !occupied.get(index) {
            return Some(Arc::clone(&self.blank));
        }
        let mut cached = lock(&self.cached);
        if let Some((_, page)) = cached.iter().find(|(other, _)| *other == index) {
            return page.clone();
        }
        let count = (index..occupied.len())
            .take(READ_AHEAD_PAGES)
            .take_while(|index| occupied.get(*index))
            .count();
        let read = |pages| self.file.read(PageId::Table(index).offset(false), pages * PAGE);
        let bytes = read(count).or_else(|_| read(1)).unwrap_or_else(|_| vec![0; PAGE]);
        let pages = (index..).zip(bytes.chunks(PAGE));
        *cached = pages
            .map(|(index, page)| (index, decode_table_page(index, page).map(Arc::new)))
            .collect();
        cached.first()?.1.clone()
    }

    /// Makes the next look-up read the disk. A repair may have changed an entry.
    pub(in crate::pool) fn drop_cache(&self) {
        lock(&self.cached).clear();
    }

    /// Whether the disk responds at all.
    pub(in crate::pool) fn is_readable(&self) -> bool {
        self.file.read(0, PAGE).is_ok()
    }

    pub(in crate::pool) fn entry(&self, offset: u64) -> Option<u32> {
        let (index, slot) = slot_of(offset);
        self.page(index)?
            .get(slot)
            .copied()
            .filter(|_| offset < self.size)
    }

    /// Whether the page with the entry of this sector is in use. Any other page reads as zeroes.
    pub(in crate::pool) fn is_stored(&self, offset: u64) -> bool {
        self.maps.occupied.get(offset / PAGE_SPAN)
    }

    fn is_confirmed(&self, offset: u64) -> bool {
        !self.maps.unconfirmed.get(offset / REGION)
    }

    //= docs/dev/replication.md#K4
    pub(in crate::pool) fn verdict(&self, offset: u64, checksum: u32) -> Verdict {
        match self.entry(offset) {
            Some(entry) => Verdict::of(checksum, entry, self.is_confirmed(offset)),
            // A power failure can tear a page only if it has an unconfirmed region. Otherwise the disk has damaged the
            // page, and may have damaged the data too.
            None if offset < self.size && !self.maps.unconfirmed.any(self.span(offset).units(REGION)) => {
                Verdict::Damaged
            }
            None => Verdict::Unverified,
        }
    }

    /// The data whose entries are in the same page as that of `offset`.
    pub(in crate::pool) fn span(&self, offset: u64) -> ByteRange {
        let span = span_of(offset / PAGE_SPAN);
        ByteRange::new(span.offset, span.len.min(self.size.saturating_sub(span.offset)))
    }

    /// The offset of the first sector in `range` that is damaged if it is a hole.
    pub(in crate::pool) fn first_data(&self, range: ByteRange) -> Option<u64> {
        let mut at = range.offset;
        loop {
            at = at.max(self.maps.occupied.next_set(at / PAGE_SPAN)? * PAGE_SPAN);
            if at >= range.end() {
                return None;
            }
            if self.verdict(at, 0) == Verdict::Damaged {
                return Some(at);
            }
            at += SECTOR;
        }
    }

    /// The sectors in `range` whose confirmed entries differ from those of `base`, or from zero.
    pub(in crate::pool) fn differences(&self, base: Option<&Self>, range: ByteRange) -> Vec<ByteRange> {
        let mut found: Vec<ByteRange> = Vec::new();
        for index in range.units(PAGE_SPAN) {
            let old = base.map_or_else(|| Some(Arc::clone(&self.blank)), |base| base.page(index));
            let Some((new, old)) = self.page(index).zip(old).filter(|(new, old)| new != old) else {
                continue;
            };
            for (sector, (new, old)) in span_of(index).units(SECTOR).zip(new.iter().zip(old.iter())) {
                let sector = ByteRange::new(sector * SECTOR, SECTOR);
                let is_confirmed = |table: &Self| table.is_confirmed(sector.offset);
                if new != old && sector.overlaps(range) && is_confirmed(self) && base.is_none_or(is_confirmed)
                {
                    match found.last_mut() {
                        Some(last) if last.end() == sector.offset => last.len += SECTOR,
                        _ => found.push(sector),
                    }
                }
            }
        }
        found
    }

    /// Durably replaces the entries of a page from `offset` on. A damaged page needs all of them.
    pub(in crate::pool) fn replace_entries(&self, offset: u64, new: &[u32]) -> io::Result<()> {
        let (index, slot) = slot_of(offset);
        let is_whole = new.len() as u64 * SECTOR == self.span(offset).len;
        let mut entries = if is_whole {
            *self.blank
        } else {
            *self.page(index).ok_or(io::ErrorKind::InvalidData)?
        };
        entries
            .get_mut(slot..slot + new.len())
            .ok_or(io::ErrorKind::InvalidInput)?
            .copy_from_slice(new);
        self.drop_cache();
        let file = PageFile::open(&Place::of_snapshot(&self.store, self.key).path, true)?;
        file.write_pages([encode_table_page(index, &entries)])?;
        file.0.sync_all()
    }
}

fn load_maps(file: &PageFile, header: Header) -> io::Result<Arc<TableMaps>> {
    if let Some((_, maps)) = lock(&RECENT_MAPS).iter().find(|(id, _)| *id == header.id) {
        return Ok(Arc::clone(maps));
    }
    // Every page of the maps was written, so one that is blank is as corrupt as one that cannot be read.
    let mut read = |offset, len| {
        let bytes = file
            .read(offset, len)
            .ok()
            .filter(|bytes| bytes.iter().any(|byte| *byte != 0));
        io::Result::Ok(bytes.unwrap_or_else(|| vec![u8::MAX; len]))
    };
    let maps = Arc::new(TableMaps::load(header.size, &mut read).map_err(io::Error::other)?);
    let mut recent = lock(&RECENT_MAPS);
    recent.push_front((header.id, Arc::clone(&maps)));
    recent.truncate(MAX_RECENT_MAPS);
    Ok(maps)
}
