//! The pre-resync clone: a clone of a replica's data file from before a resync (R13).
//!
//! A replica is inconsistent until its resync completes. If all other replicas are lost in the meantime, its
//! last consistent state is better than nothing, even if it is old. The clone shares its blocks with the data
//! file (reflink: XFS, btrfs), so it uses only as much space as the resync overwrites.
//!
//! A replica has at most one clone, from the moment it was last in sync. The clone is removed when the
//! replica is in sync again or the pool is full. The file operations must not run on the data thread.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::io::Errno;
use stor_device::file;

use crate::pool::file::replica_files::{pre_sync_files, pre_sync_path, unfinished};

/// One tenth of the pool must remain free even if the resync overwrites all data. With less, the pool is
/// nearly full.
const RESERVE_DIVISOR: u64 = 10;

/// The result of an attempt to create the clone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CloneOutcome {
    /// The clone was created.
    Created,
    /// The file system does not support reflink.
    NoReflink,
    /// The pool does not have enough free space.
    NoSpace,
}

/// Creates the clone, replacing any older one. Afterwards the clone is either complete and durable, or
/// absent. Writes that must not be in the clone must not run concurrently.
pub(super) fn create(data: &Path) -> io::Result<CloneOutcome> {
    if stor_device::blockdev::is_block(data) {
        return Ok(CloneOutcome::NoReflink);
    }
    remove_all(data)?;
    let from = File::open(data)?;
    let directory = data.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory)?;
    let allocated = from.metadata()?.blocks().saturating_mul(512);
    if space.available.saturating_sub(allocated) < space.total / RESERVE_DIVISOR {
        return Ok(CloneOutcome::NoSpace);
    }
    let unfinished = unfinished(&pre_sync_path(data));
    let to = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(&unfinished)?;
    match rustix::fs::ioctl_ficlone(&to, &from) {
        Ok(()) => {}
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOTTY | Errno::INVAL | Errno::XDEV) => {
            fs::remove_file(&unfinished)?;
            return Ok(CloneOutcome::NoReflink);
        }
        Err(error) => {
            // The partial file is removed before the next attempt, or together with the replica.
            return Err(error.into());
        }
    }
    to.sync_all()?;
    fs::rename(&unfinished, pre_sync_path(data))?;
    file::fsync_dir(directory)?;
    Ok(CloneOutcome::Created)
}

/// Removes the clone and any partial file from a failed attempt.
pub(super) fn remove_all(data: &Path) -> io::Result<()> {
    for path in pre_sync_files(data) {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Whether a complete or partial clone exists.
pub(super) fn exists(data: &Path) -> bool {
    pre_sync_files(data).iter().any(|path| path.exists())
}

/// The state of a served replica's clone. See [`CloneState::next`].
#[derive(Debug, Default)]
pub(super) struct CloneState {
    /// Whether a clone may exist.
    may_exist: bool,
    /// Whether cloning the current data has finished or failed, so that waiting engines can proceed.
    attempted: bool,
    /// Whether the clone must be removed to free space.
    unwanted: bool,
    /// Whether the clone is being created or removed.
    busy: bool,
}

/// The next action for the clone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Next {
    /// Create the clone.
    Create,
    /// Remove the clone.
    Remove,
    /// Let the waiting engines open the replica.
    Proceed,
    /// Do nothing.
    Wait,
}

impl CloneState {
    pub(super) fn new(may_exist: bool) -> Self {
        Self {
            may_exist,
            ..Self::default()
        }
    }

    /// Returns the next action and records that it has started. `in_sync` is the replica's state according to
    /// its superblock. `opening` means that an engine is waiting to open the replica for a resync. The first
    /// such open ends the replica's consistent state.
    //= docs/dev/replication.md#R13
    pub(super) fn next(&mut self, in_sync: bool, opening: bool) -> Next {
        if self.busy {
            return Next::Wait;
        }
        if opening && in_sync && !self.attempted {
            self.busy = true;
            return Next::Create;
        }
        if opening {
            return Next::Proceed;
        }
        if !in_sync {
            self.attempted = false;
        }
        if self.may_exist && (in_sync || self.unwanted) {
            self.busy = true;
            return Next::Remove;
        }
        Next::Wait
    }

    /// Records the end of an attempt to create the clone.
    pub(super) fn create_finished(&mut self, may_exist: bool) {
        *self = Self {
            may_exist,
            attempted: true,
            ..Self::default()
        };
    }

    /// Records the end of an attempt to remove the clone. A failed removal is retried when the replica is
    /// next opened.
    pub(super) fn remove_finished(&mut self) {
        *self = Self::default();
    }

    /// Marks the clone for removal because the pool is full.
    pub(super) fn reclaim_space(&mut self) {
        self.unwanted = self.may_exist;
    }
}

#[cfg(test)]
#[path = "pre_resync_clone_tests.rs"]
mod tests;
