//! Creation of a replica in a file pool.
//!
//! A replica exists once its metadata file has its final name. Both files are created under temporary names,
//! flushed, and renamed, the data file first. A crash in between leaves files that the next attempt replaces.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use stor_device::file::{self, OpenData};
use stor_satellite_control::failpoint;

use super::pre_resync_clone;
use super::replica_files::{pre_sync_path, unfinished};
use super::snapshot::{self, RestoreProgress};
use crate::pool::replica::ReplicaSpec;
use crate::pool::replica::new_metadata::NewMetadata;
use crate::pool::replica::open::{OpenError, at, exists};

/// Creates the files if they do not exist and the spec requests it.
pub(crate) fn create_if_requested(spec: &ReplicaSpec, progress: &RestoreProgress) -> Result<(), OpenError> {
    if exists(&spec.meta)? {
        return Ok(());
    }
    let Some(in_sync) = spec.create else {
        return Err(OpenError::Missing);
    };
    let (data, meta) = (unfinished(&spec.data), unfinished(&spec.meta));
    if !spec.downloaded {
        create_data(spec, &data, progress)?;
    } else if !exists(&data)? {
        // An earlier attempt failed after it had renamed the download.
        fs::rename(&spec.data, &data).map_err(at("find the downloaded data in", &data))?;
    }
    failpoint::point("replica-data");
    create_meta(spec, &meta, in_sync).map_err(at("create", &meta))?;
    failpoint::point("replica-meta");
    fs::rename(&data, &spec.data).map_err(at("rename the new file to", &spec.data))?;
    sync_parent(&spec.data)?;
    failpoint::point("replica-data-named");
    fs::rename(&meta, &spec.meta).map_err(at("rename the new file to", &spec.meta))?;
    sync_parent(&spec.meta)?;
    failpoint::point("replica-made");
    Ok(())
}

/// Creates the unfinished data file `data`, empty or from a snapshot.
fn create_data(spec: &ReplicaSpec, data: &Path, progress: &RestoreProgress) -> Result<(), OpenError> {
    remove(data)?;
    remove(&spec.data)?;
    pre_resync_clone::remove_all(&spec.data).map_err(at("remove", &pre_sync_path(&spec.data)))?;
    if let Some(source) = spec.source {
        let snapshot = &spec.store.snapshot_path(source);
        snapshot::restore(
            snapshot,
            data,
            spec.size,
            progress,
            Some(&spec.store.background(spec.volume)),
        )
        .map_err(at("restore the replica from snapshot", snapshot))?;
        return Ok(());
    }
    let created = file::open_data(data, OpenData::Create { size: spec.size })?;
    rustix::fs::fsync(&created.fd).map_err(|error| at("flush", data)(error.into()))
}

fn create_meta(spec: &ReplicaSpec, path: &Path, in_sync: bool) -> io::Result<()> {
    let metadata = NewMetadata::of(spec);
    if !metadata.is_staged {
        snapshot::remove(path)?;
        File::create_new(path)?.set_len(metadata.len)?;
    }
    metadata.write(path, in_sync)
}

fn remove(path: &Path) -> Result<(), OpenError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at("remove", path)(error)),
        _ => Ok(()),
    }
}

fn sync_parent(path: &Path) -> Result<(), OpenError> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    file::fsync_dir(parent).map_err(at("flush", parent))
}
