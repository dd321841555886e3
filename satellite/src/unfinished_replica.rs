//! The data of a replica that is being restored from a backup, or imported.
//!
//! The data goes to the file or thin volume that an unfinished replica has. The replica server adds the metadata
//! only after the data is flushed, so a partial replica is never served, found or adopted.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use stor_replication::range::ByteRange;

use crate::pool::backing::{Key, ReplicaStore};
use crate::pool::file::replica_files::{ReplicaFiles, unfinished};
use crate::pool::lvm::ThinError;
use crate::pool::lvm::thin_volumes::{Part, ThinStore};
use crate::snapshot::reader::SnapshotFile;

/// The location of a replica that awaits its data.
#[derive(Clone, Debug)]
pub(crate) struct UnfinishedReplica {
    pub(crate) store: ReplicaStore,
    pub(crate) key: Key,
    pub(crate) size: u64,
}

/// The open data of an unfinished replica.
#[derive(Debug)]
pub(crate) struct UnfinishedData {
    pub(crate) file: SnapshotFile,
    path: PathBuf,
    /// An earlier attempt may have written to it.
    is_resumed: bool,
}

impl UnfinishedReplica {
    pub(crate) fn new(store: ReplicaStore, key: Key, size: u64) -> Self {
        Self { store, key, size }
    }

    /// Opens or creates the unfinished data. Returns `None` if the replica is complete: it may hold newer data
    /// than the backup or the image.
    pub(crate) fn open(&self) -> Result<Option<UnfinishedData>, String> {
        let prepared = match &self.store {
            ReplicaStore::Directory(pool) => self.prepare_file(pool)?,
            ReplicaStore::Thin(store) => self.prepare_thin(store).map_err(|error| error.to_string())?,
        };
        let Some((path, is_resumed)) = prepared else {
            return Ok(None);
        };
        let opened =
            SnapshotFile::open_to_write(&path).and_then(|mut file| file.resize(self.size).map(|()| file));
        let file = opened.map_err(|error| format!("cannot open {}: {error}", path.display()))?;
        Ok(Some(UnfinishedData {
            file,
            path,
            is_resumed,
        }))
    }

    fn prepare_file(&self, pool: &Path) -> Result<Option<(PathBuf, bool)>, String> {
        let files = ReplicaFiles::of(pool, self.key.0, self.key.1);
        let path = unfinished(&files.data);
        let failed = |error: io::Error| format!("cannot create {}: {error}", path.display());
        if files.meta.try_exists().map_err(failed)? {
            return Ok(None);
        }
        files.prepare().map_err(|error| error.to_string())?;
        // The satellite may have stopped between the two renames that complete a replica.
        if !path.try_exists().map_err(failed)? && files.data.try_exists().map_err(failed)? {
            std::fs::rename(&files.data, &path).map_err(failed)?;
        }
        match OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
        {
            Ok(_) => Ok(Some((path, false))),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(Some((path, true))),
            Err(error) => Err(failed(error)),
        }
    }

    fn prepare_thin(&self, store: &ThinStore) -> Result<Option<(PathBuf, bool)>, ThinError> {
        let (volume, replica) = self.key;
        store.invalidate();
        let found = store.find(volume, replica)?;
        if found.is_ready() {
            return Ok(None);
        }
        let name = ThinStore::name(volume, replica, Part::Data);
        match &found.data {
            Some(data) => drop(store.activate(&[data])?),
            None => store.create_volume(&name, self.size)?,
        }
        if let Some(data) = store.named(&name)? {
            store.create_nodes(&[&data]);
            store.check_node(&data)?;
        }
        Ok(Some((store.node(&name), found.data.is_some())))
    }
}

impl UnfinishedData {
    /// Makes the data durable.
    pub(crate) fn flush(&self) -> Result<(), String> {
        self.file
            .flush()
            .map_err(|error| format!("cannot flush {}: {error}", self.path.display()))
    }
}

impl stor_backup::Sink for UnfinishedData {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(ByteRange::new(offset, data.len() as u64), data)
    }

    fn existing(&self, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        let range = ByteRange::new(offset, len as u64);
        if !self.is_resumed || self.file.data_extents(range).is_empty() {
            return Ok(None);
        }
        self.file.read(range).map(Some)
    }
}
