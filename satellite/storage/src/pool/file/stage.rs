//! Staged data ([`crate::pool::staged`]) in a file pool: files with the suffix `.unfinished`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use stor_device::file;
use stor_satellite_control::failpoint;

use super::replica_files::{ReplicaFiles, unfinished};
use super::snapshot::remove;
use crate::pool::backing::Key;
use crate::pool::sharing::clone_in_steps;
use crate::pool::staged::{Base, check_reserve};

/// Prepares a replica's data file. Returns its path, or `None` if the replica is complete.
pub(crate) fn replica(pool: &Path, key: Key) -> Result<Option<PathBuf>, String> {
    let files = ReplicaFiles::of(pool, key.0, key.1);
    let path = unfinished(&files.data);
    let failed = |error: io::Error| format!("cannot create {}: {error}", path.display());
    if files.meta.try_exists().map_err(failed)? {
        return Ok(None);
    }
    files.prepare().map_err(|error| error.to_string())?;
    // The satellite may have stopped between the two renames that complete a replica.
    if !path.try_exists().map_err(failed)? && files.data.try_exists().map_err(failed)? {
        fs::rename(&files.data, &path).map_err(failed)?;
    }
    create_if_absent(&path)?;
    Ok(Some(path))
}

/// Moves a snapshot file, if it exists, to its temporary path, and returns that. `discard` removes it there.
pub(crate) fn unpublish(path: &Path, discard: bool) -> Result<PathBuf, String> {
    let temporary = unfinished(path);
    if let Err(error) = fs::rename(path, &temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(cannot("rename", path)(error));
    }
    if discard {
        remove(&temporary).map_err(cannot("remove", &temporary))?;
    }
    Ok(temporary)
}

/// Prepares the snapshot file with the temporary name `path`. Returns the base of which it is a new clone.
pub(crate) fn snapshot(
    pool: &Path,
    key: Key,
    path: &Path,
    bases: impl Iterator<Item = (Base, PathBuf)>,
) -> Result<Option<Base>, String> {
    // For a restore, the pool may hold nothing else of the snapshot's volume.
    let files = ReplicaFiles::of(pool, key.0, key.1);
    files.prepare().map_err(|error| error.to_string())?;
    let directory = path.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory).map_err(cannot("check the free space of", directory))?;
    check_reserve(space.available, space.total)?;
    let Some(target) = create_if_absent(path)? else {
        return Ok(None);
    };
    failpoint::point("recopy-begun");
    for (base, file) in bases {
        let is_in_use = matches!(base, Base::Replica(..));
        match File::open(&file).and_then(|from| clone_in_steps(&target, &from, is_in_use)) {
            Ok(()) => return Ok(Some(base)),
            // If no base can be cloned, all data is copied from the source.
            Err(error) => {
                tracing::debug!(path = %path.display(), ?base, %error, "cannot clone the base of a snapshot rebuild");
                target.set_len(0).map_err(cannot("truncate", path))?;
            }
        }
    }
    Ok(None)
}

/// Gives a staged snapshot file the final name `path`.
pub(crate) fn publish(path: &Path) -> Result<(), String> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    failpoint::point("recopy-to-name");
    fs::rename(unfinished(path), path)
        .and_then(|()| file::fsync_dir(directory))
        .map_err(cannot("rename the rebuilt snapshot replica to", path))
}

/// Returns the new file, or `None` if an earlier attempt has created it.
fn create_if_absent(path: &Path) -> Result<Option<File>, String> {
    match File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
    {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
        Err(error) => Err(cannot("create", path)(error)),
    }
}

fn cannot(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot {action} {}: {error}", path.display())
}
