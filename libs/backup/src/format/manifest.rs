//! Manifests: all map pages and packs of one backup.

use std::collections::BTreeMap;

use bytes::BufMut as _;
use uuid::Uuid;

use super::binary::{Reader, Writer};
use super::blob::Address;
use super::names::PackId;
use super::{BlobId, MAX_SIZE, PAGE_SPAN};
use crate::record::BackupName;

/// The largest volume needs about 300 MiB if it is full of incompressible data.
pub(crate) const MAX_BYTES: u64 = 512 << 20;

/// A map page. It is stored in two packs, because its loss would make all its chunks unreachable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageRef {
    pub(crate) id: BlobId,
    /// Total length of the page's chunks in the volume.
    pub(crate) data_bytes: u32,
    pub(crate) copies: [Address; 2],
}

/// How a backup uses a pack.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PackUse {
    pub(crate) size: u32,
    /// The sum of the lengths of all references. A blob counts once for each, so zero means unreferenced.
    pub(crate) live: u64,
    /// No page that starts outside these volume offsets refers to the pack.
    pub(crate) first_page: u64,
    pub(crate) last_page: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Manifest {
    /// The record that keeps the manifest alive.
    pub(crate) backup: BackupName,
    pub(crate) snapshot: Uuid,
    pub(crate) size: u64,
    /// The map describes `snapshot` below this offset. It equals `size` in a complete manifest.
    pub(crate) cursor: u64,
    /// The map describes the snapshot `base` from `cursor` to `base_end`, and arbitrary data after that.
    pub(crate) base: Uuid,
    pub(crate) base_end: u64,
    /// The offset of the page at which the next compaction starts.
    pub(crate) compaction_cursor: u64,
    pub(crate) packs: BTreeMap<PackId, PackUse>,
    /// The pages that have chunks, by their offset in the volume.
    pub(crate) pages: BTreeMap<u64, PageRef>,
}

fn put_page_number(writer: &mut Writer, offset: u64) {
    writer
        .bytes
        .put_u32_le(u32::try_from(offset / PAGE_SPAN).unwrap_or(u32::MAX));
}

fn page_offset(reader: &mut Reader<'_>) -> Option<u64> {
    Some(u64::from(reader.u32()?) * PAGE_SPAN).filter(|offset| *offset < MAX_SIZE)
}

impl Manifest {
    /// Whether it describes all of a snapshot of `size` bytes.
    pub(crate) fn is_complete(&self, size: u64) -> bool {
        self.size == size && self.cursor == size
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.pages.values().map(|page| u64::from(page.data_bytes)).sum()
    }

    pub(crate) fn live_packs(&self) -> impl Iterator<Item = (PackId, PackUse)> {
        self.packs
            .iter()
            .filter(|(_, used)| used.live > 0)
            .map(|(pack, used)| (*pack, *used))
    }

    /// Counts a reference from the page at `page`.
    pub(crate) fn reference(&mut self, page: u64, address: Address) {
        let used = self.packs.entry(address.pack).or_default();
        if used.live == 0 {
            (used.first_page, used.last_page) = (page, page);
        }
        used.live = used.live.saturating_add(address.length.into());
        used.first_page = used.first_page.min(page);
        used.last_page = used.last_page.max(page);
    }

    /// Removes a reference. Returns `None` if it was not counted.
    pub(crate) fn release(&mut self, address: Address) -> Option<()> {
        let used = self.packs.get_mut(&address.pack)?;
        used.live = used.live.checked_sub(address.length.into())?;
        Some(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(self.live_packs().map(|(pack, _)| pack));
        writer.text(&self.backup.volume);
        writer.text(&self.backup.name);
        writer.text(self.backup.tenant.as_deref().unwrap_or_default());
        writer.bytes.put_slice(self.snapshot.as_bytes());
        writer.bytes.put_u64_le(self.size);
        writer.bytes.put_u64_le(self.cursor);
        writer.bytes.put_slice(self.base.as_bytes());
        writer.bytes.put_u64_le(self.base_end);
        put_page_number(&mut writer, self.compaction_cursor);
        writer.count(self.live_packs().count());
        for (pack, used) in self.live_packs() {
            writer.pack(pack);
            writer.bytes.put_u32_le(used.size);
            writer.bytes.put_u64_le(used.live);
            put_page_number(&mut writer, used.first_page);
            put_page_number(&mut writer, used.last_page);
        }
        for (offset, page) in &self.pages {
            put_page_number(&mut writer, *offset);
            writer.bytes.put_slice(&page.id);
            writer.bytes.put_u32_le(page.data_bytes);
            for copy in page.copies {
                writer.address(copy);
            }
        }
        let checksum = blake3::hash(&writer.bytes);
        writer.bytes.put_slice(checksum.as_bytes());
        writer.bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk::<32>()?;
        if blake3::hash(body) != *checksum {
            return None;
        }
        let mut reader = Reader::new(body)?;
        let mut manifest = Self {
            backup: BackupName {
                volume: reader.text()?,
                name: reader.text()?,
                tenant: Some(reader.text()?).filter(|tenant| !tenant.is_empty()),
            },
            snapshot: reader.uuid()?,
            size: reader.u64().filter(|size| *size <= MAX_SIZE)?,
            cursor: reader.u64()?,
            base: reader.uuid()?,
            base_end: reader.u64()?,
            compaction_cursor: page_offset(&mut reader)?,
            ..Self::default()
        };
        for _ in 0..reader.u32()? {
            let pack = reader.pack()?;
            let used = PackUse {
                size: reader.u32()?,
                live: reader.u64().filter(|live| *live > 0)?,
                first_page: page_offset(&mut reader)?,
                last_page: page_offset(&mut reader)?,
            };
            if used.first_page > used.last_page || manifest.packs.insert(pack, used).is_some() {
                return None;
            }
        }
        while !reader.is_empty() {
            let offset = page_offset(&mut reader)?;
            let page = PageRef {
                id: reader.array()?,
                data_bytes: reader.u32()?,
                copies: [reader.address()?, reader.address()?],
            };
            let is_listed = page
                .copies
                .iter()
                .all(|copy| manifest.packs.contains_key(&copy.pack));
            if !is_listed || manifest.pages.insert(offset, page).is_some() {
                return None;
            }
        }
        let is_boundary = |offset: u64| {
            offset == manifest.size || (offset < manifest.size && offset.is_multiple_of(super::CHUNK_SIZE))
        };
        let is_valid = is_boundary(manifest.cursor) && is_boundary(manifest.base_end);
        (is_valid && super::records::check_name(&manifest.backup).is_ok()).then_some(manifest)
    }
}
