//! Creation and opening of a replica's two files or thin volumes.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stor_device::file::{self, DataFile, OpenData, OpenDataError};
use stor_replication::checksum::Mode;
use stor_replication::metadata_format::FormatError;
use stor_replication::replica::{LoadError, Metadata};
use thiserror::Error;

use super::new_metadata::metadata_len;
use super::{ReplicaSpec, metadata_damage};
use crate::pool::data::ReplicaData;
use crate::pool::file::snapshot::RestoreProgress;
use crate::pool::file::{create, pre_resync_clone};
use crate::pool::lvm::{self, ThinError};
use crate::pool::marker::{self, Marker};
use crate::pool::opened_files::{FileFault, OpenedFile, OpenedFiles};
use crate::pool::store::{Location, ReplicaStore};

/// The reason why a replica cannot be served.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The files do not exist, and creation was not requested.
    #[error("the replica's files are missing")]
    Missing,
    /// Only the metadata file exists.
    #[error("the data file {0} was removed")]
    NoData(PathBuf),
    /// The data file cannot be opened.
    #[error(transparent)]
    Data(#[from] OpenDataError),
    /// The data file is too small for the volume.
    #[error(
        "{path} has {found} bytes, but the volume has {expected}: the file was truncated or belongs to \
         another volume"
    )]
    Short {
        /// The file.
        path: PathBuf,
        /// The actual size in bytes.
        found: u64,
        /// The required size in bytes.
        expected: u64,
    },
    /// The metadata file has lost its end, so its maps would read as clean.
    #[error(transparent)]
    ShortMetadata(FileFault),
    /// Removed files cannot be copied back.
    #[error(
        "the files of {path} were removed and cannot be copied back: {source}; do not stop this satellite, which \
         keeps them open as {data} and {meta}"
    )]
    Unrescued {
        /// The path of the data file.
        path: PathBuf,
        /// The open data file in `/proc`.
        data: PathBuf,
        /// The open metadata file in `/proc`.
        meta: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file operation failed.
    #[error("cannot {operation} {path}: {source}")]
    File {
        /// The operation that failed.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// See [`ThinError`].
    #[error(transparent)]
    Thin(#[from] ThinError),
    /// Another process has the file open, or its I/O is still in flight.
    #[error(
        "{path} is in use: another satellite is serving it, or I/O from an exited satellite is still in \
         flight"
    )]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The metadata cannot be loaded.
    #[error("{path}: {source}")]
    Metadata {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: LoadError<io::Error>,
    },
}

impl OpenError {
    /// Whether the files exist but are permanently unusable.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Short { .. } | Self::ShortMetadata(_) | Self::NoData(_) | Self::Unrescued { .. } => true,
            Self::Metadata { source, .. } => matches!(
                source,
                LoadError::Format(FormatError::Superblock | FormatError::Empty | FormatError::FillMap)
            ),
            Self::Missing | Self::Data(_) | Self::File { .. } | Self::Thin(_) | Self::InUse { .. } => false,
        }
    }
}

/// The opened files of a replica, with its decoded metadata.
#[derive(Debug)]
pub struct Files {
    /// The volume data.
    pub data: ReplicaData,
    /// The file or device with the superblock and the maps.
    pub meta: OwnedFd,
    /// The identity of both.
    pub opened: Arc<OpenedFiles>,
    /// Whether a complete or partial pre-resync clone exists.
    pub pre_sync: bool,
    /// A description of the recovered metadata corruption; empty if there was none.
    pub repair: String,
    /// The content of `meta`.
    pub metadata: Box<Metadata>,
}

impl ReplicaStore {
    /// Opens a replica of this store, and creates it first if the spec requests that. `progress` tracks a restore
    /// from a snapshot. Do not call this on the data thread: without reflink it copies the whole snapshot.
    pub fn open(&self, spec: &ReplicaSpec, progress: &RestoreProgress) -> Result<Files, OpenError> {
        match &self.0 {
            Location::Directory(_) => create::create_if_requested(spec, progress)?,
            Location::Thin(store) => lvm::replica::create_if_requested(spec, store)?,
        }
        open_present(spec)
    }
}

/// Opens an existing replica and reads its metadata. May block, so do not call it on the data thread.
pub fn open(spec: &ReplicaSpec) -> Result<Files, OpenError> {
    let is_present = match &spec.store.0 {
        Location::Directory(_) => exists(&spec.meta)?,
        Location::Thin(store) => lvm::replica::exists(spec, store)?,
    };
    if !is_present {
        return Err(OpenError::Missing);
    }
    open_present(spec)
}

fn open_present(spec: &ReplicaSpec) -> Result<Files, OpenError> {
    let pool = match &spec.store.0 {
        Location::Directory(_) if !exists(&spec.data)? => {
            return Err(OpenError::NoData(spec.data.clone()));
        }
        Location::Directory(pool) => identify_pool(pool).map_err(at("identify the pool in", pool))?,
        Location::Thin(_) => None,
    };
    // Lock the files before reading, because in-flight I/O of an earlier process could still change them.
    let data = open_existing(&spec.data)?;
    lock_exclusive(&data.fd, &spec.data)?;
    let meta = open_existing(&spec.meta)?;
    lock_exclusive(&meta.fd, &spec.meta)?;
    let mut reader = File::open(&spec.meta).map_err(at("open", &spec.meta))?;
    let mut read = |offset: u64, len: usize| -> io::Result<Vec<u8>> {
        reader.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::with_capacity(len);
        (&mut reader).take(len as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let metadata = Metadata::load(spec.volume, spec.replica, &mut read).map_err(bad_metadata(spec))?;
    let expected = metadata.superblock().size;
    if data.size < expected {
        return Err(OpenError::Short {
            path: spec.data.clone(),
            found: data.size,
            expected,
        });
    }
    let has_checksums = metadata.superblock().checksums != Mode::Off;
    if (pool.is_some() || has_checksums) && meta.size < metadata_len(expected, has_checksums) {
        return Err(OpenError::ShortMetadata(FileFault::Truncated(spec.meta.clone())));
    }
    let repair = metadata_damage::report(spec, metadata.corrupt_pages());
    let (size, chunk) = (data.size, data.discards);
    let (data, meta) = (File::from(data.fd), File::from(meta.fd));
    Ok(Files {
        repair,
        opened: Arc::new(OpenedFiles {
            pool,
            data: OpenedFile::new(&spec.data, &data).map_err(at("stat", &spec.data))?,
            meta: OpenedFile::new(&spec.meta, &meta).map_err(at("stat", &spec.meta))?,
        }),
        data: ReplicaData::from_parts(data, size, chunk),
        meta: meta.into(),
        pre_sync: pre_resync_clone::exists(&spec.data),
        metadata: Box::new(metadata),
    })
}

fn identify_pool(pool: &Path) -> io::Result<Option<(Marker, u64)>> {
    let inode = fs::metadata(pool)?.ino();
    Ok(marker::read(pool)
        .map_err(io::Error::other)?
        .map(|marker| (marker, inode)))
}

fn bad_metadata(spec: &ReplicaSpec) -> impl FnOnce(LoadError<io::Error>) -> OpenError {
    let path = spec.meta.clone();
    move |source| OpenError::Metadata { path, source }
}

/// Opens a file or block device. A block device is opened exclusively, which corresponds to
/// [`lock_exclusive`] for a file.
fn open_existing(path: &Path) -> Result<DataFile, OpenError> {
    file::open_data(path, OpenData::Existing).map_err(|error| match error {
        OpenDataError::Open { source, .. } if source.kind() == io::ErrorKind::ResourceBusy => {
            OpenError::InUse {
                path: path.to_owned(),
            }
        }
        other => other.into(),
    })
}

/// Locks a file exclusively for this process.
///
/// The kernel releases the lock with the last reference to the open file, and each in-flight request holds a
/// reference. A killed satellite therefore keeps the lock until its last write has finished. Once the lock is
/// acquired, no old write can reach the disk after a new fence (R4).
//= docs/dev/replication.md#R4
fn lock_exclusive(file: &OwnedFd, path: &Path) -> Result<(), OpenError> {
    match rustix::fs::flock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse {
            path: path.to_owned(),
        }),
        Err(error) => Err(at("lock", path)(error.into())),
    }
}

pub(crate) fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().map_err(at("check for", path))
}

pub(crate) fn at(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::File {
        operation,
        path: path.to_owned(),
        source,
    }
}
