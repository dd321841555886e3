//! The first metadata of a replica, and the space for a checksum table in existing metadata.

use std::io;
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use stor_replication::checksum::{self, Mode, TableMaps};
use stor_replication::metadata_format::{BITS, PageId, SLOTS, Source, Superblock, encode_page};
use stor_replication::range::REGION;

use super::ReplicaSpec;
use crate::pool::data::length;
use crate::pool::lvm::thin_volumes::{Part, ThinStore};
use crate::pool::store::{Location, ReplicaStore};
use crate::pool::table::PageFile;
use crate::pool::table::place::Place;
use crate::pool::table::reader::TableReader;

/// The length of the metadata of a replica of `size` bytes.
pub(super) fn metadata_len(size: u64, has_checksums: bool) -> u64 {
    if has_checksums {
        checksum::file_len(size)
    } else {
        PageId::OutOfSync(u8::try_from(SLOTS).unwrap_or(u8::MAX), 0).offset(false)
    }
}

/// The metadata of a replica that is being created.
pub(in crate::pool) struct NewMetadata<'a> {
    spec: &'a ReplicaSpec,
    /// The unfinished metadata exists, and holds the table of the imported data.
    pub(in crate::pool) is_staged: bool,
    pub(in crate::pool) len: u64,
}

impl<'a> NewMetadata<'a> {
    pub(in crate::pool) fn of(spec: &'a ReplicaSpec) -> Self {
        let has_checksums = spec.checksums == Some(true);
        let staged = Place::of_staged_replica(&spec.store, (spec.volume, spec.replica));
        let is_staged = has_checksums
            && spec.downloaded
            && matches!(staged.sealed(), Ok(Some((_, header))) if header.size == spec.size);
        Self {
            spec,
            is_staged,
            len: metadata_len(spec.size, has_checksums),
        }
    }

    /// Durably fills the file or thin volume at `path`, which has the right length.
    pub(in crate::pool) fn write(&self, path: &Path, in_sync: bool) -> io::Result<()> {
        let (spec, file) = (self.spec, PageFile::open(path, true)?);
        let superblock = Superblock {
            format: spec.format.clone(),
            source: spec.fills_from,
            checksums: self.write_table(&file)?,
            ..Superblock::fresh(
                spec.size,
                spec.lineage,
                spec.cache,
                in_sync.then_some(spec.replica),
            )
        };
        let mut first = encode_page(
            PageId::Superblock,
            spec.volume,
            spec.replica,
            0,
            &superblock.encode(),
        )
        .to_vec();
        // Zeroes for the dirty map, so that setting a bit never has to allocate space.
        first.resize(
            length(PageId::Dirty(spec.size.div_ceil(REGION * BITS)).offset(false))?,
            0,
        );
        file.write(0, &first)?;
        if let Some(map) = spec.fills_from.map(Source::map_range) {
            for offset in map.clone().step_by(length(REGION)?) {
                file.write(offset, &vec![0; length(REGION.min(map.end - offset))?])?;
            }
        }
        file.0.sync_all()
    }

    fn write_table(&self, file: &PageFile) -> io::Result<Mode> {
        let spec = self.spec;
        if spec.checksums != Some(true) {
            return Ok(Mode::Off);
        }
        if self.is_staged {
            return Ok(Mode::On);
        }
        let mut maps = TableMaps::empty(spec.size);
        if let Some(key) = spec.source.filter(|_| !spec.downloaded)
            && let Some(source) = TableReader::open(&spec.store, key)?
        {
            // Either size may be the larger one. The difference holds only zeroes.
            maps.unconfirmed.or(&source.maps.unconfirmed);
            maps.occupied.or(&source.maps.occupied);
            file.copy_table(&source.file, &maps.occupied, &|| Ok(()))?;
        } else if spec.downloaded || spec.source.is_some() {
            maps = TableMaps::unknown(spec.size);
        }
        if let Some(key) = spec.source.filter(|_| !spec.downloaded) {
            file.mark_known_damage(&spec.store, key, &mut maps)?;
        }
        file.write_pages(maps.pages())?;
        Ok(if maps.unconfirmed.is_clear() {
            Mode::On
        } else {
            Mode::Converting
        })
    }
}

impl ReplicaStore {
    /// Durably extends a replica's metadata from a checksum table for `from` bytes, which may be zero, to one for
    /// `to` bytes. Zeroes the added pages of the two maps, which allocates them and erases those of an earlier table.
    pub fn reserve_table(&self, spec: &ReplicaSpec, from: u64, to: u64) -> io::Result<()> {
        let len = checksum::file_len(to);
        if let Location::Thin(store) = &self.0 {
            let name = ThinStore::name(spec.volume, spec.replica, Part::Meta);
            let meta = store
                .named(&name)
                .map_err(io::Error::other)?
                .ok_or(io::ErrorKind::NotFound)?;
            store.extend(&meta, len).map_err(io::Error::other)?;
        }
        let file = PageFile::open(&spec.meta, true)?;
        if seek(&file.0, SeekFrom::End(0))? < len {
            file.0.set_len(len)?;
        }
        for (old, new) in TableMaps::file_ranges(from)
            .into_iter()
            .zip(TableMaps::file_ranges(to))
        {
            if old.end < new.end {
                file.write(old.end, &vec![0; length(new.end - old.end)?])?;
            }
        }
        file.0.sync_all()
    }
}
