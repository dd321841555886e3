//! Snapshot replicas in file pools. Each is a file next to the replica's data file, which shares its blocks (reflink:
//! XFS, btrfs) or has a copy of them. Unless that takes only a moment, the replica server fills it, with copy-on-write.
//!
//! ```text
//! POOL_DIR/<volume>/s<snapshot>.r<replica>.data              complete and durable
//! POOL_DIR/<volume>/s<snapshot>.r<replica>.data.unfinished   in progress, or interrupted; removed by the
//!                                                            next attempt or with the snapshot
//! POOL_DIR/<volume>/s<snapshot>.r<replica>.sums              checksum table
//! ```
//!
//! The functions in this module must not run on the data thread.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;
use stor_device::{blockdev, file};
use stor_replication::range::ByteRange;
use stor_replication::replica::SnapshotError;
use stor_satellite_control::failpoint;

use crate::pool::data::{ReplicaData, reflink};
use crate::pool::disk_queue::Background;
use crate::pool::file::replica_files::unfinished;
use crate::pool::sharing::step_end;

/// A snapshot starts only if one twentieth of the pool is free. The volume continues to write, and each write
/// to a shared block allocates a new one.
pub const RESERVE_DIVISOR: u64 = 20;

/// The result of creating a snapshot replica.
#[derive(Debug)]
pub enum SnapshotOutcome {
    /// The snapshot is complete and durable.
    Complete,
    /// A copy-on-write snapshot has started, and its data must still be copied.
    Started(EmptySnapshot),
}

/// The file of a copy-on-write snapshot that has just started. It is empty, and has the size of the replica.
#[derive(Debug)]
pub struct EmptySnapshot {
    /// The snapshot file, open for writing.
    pub data: ReplicaData,
    /// The final path of the complete snapshot.
    pub path: PathBuf,
    /// How the file gets its data.
    pub fill: Fill,
}

/// How a copy-on-write snapshot gets the replica's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fill {
    /// It shares the blocks.
    Share,
    /// It copies them.
    Copy {
        /// The bytes allocated to the replica's data in the pool.
        allocated: u64,
    },
}

/// Checks whether a snapshot can be created. Unless `in_progress` is set, an unfinished file is the leftover
/// of an interrupted attempt and is removed to free its space. `reserved` is the number of bytes that other
/// snapshots in the pool may still allocate.
pub(crate) fn check(
    data: &Path,
    snapshot: &Path,
    in_progress: bool,
    reserved: u64,
) -> Result<(), SnapshotError> {
    if blockdev::is_block(data) {
        return Err(SnapshotError::Unsupported);
    }
    if !in_progress {
        let leftover = unfinished(snapshot);
        remove(&leftover).map_err(|error| to_snapshot_error("remove", &leftover, &error))?;
    }
    let directory = data.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory)
        .map_err(|error| to_snapshot_error("check the free space of", directory, &error))?;
    if space.available < space.total / RESERVE_DIVISOR {
        return Err(SnapshotError::NoSpace);
    }
    choose_fill(data, reserved).map(drop)
}

/// Chooses to share blocks if the pool can. Otherwise it must have space for a copy.
fn choose_fill(data: &Path, reserved: u64) -> Result<Fill, SnapshotError> {
    let directory = data.parent().unwrap_or(Path::new("/"));
    // Clone an empty file. This tests for reflink support without the cost of a real clone.
    let share = || {
        let (from, to) = (unnamed_file(directory)?, unnamed_file(directory)?);
        reflink(&to, &from).map_err(io::Error::from)
    };
    match share().map_err(|error| to_snapshot_error("test reflink support in", directory, &error)) {
        Err(SnapshotError::Unsupported) => {
            check_space_for_copy(data, reserved).map(|allocated| Fill::Copy { allocated })
        }
        shared => shared.map(|()| Fill::Share),
    }
}

/// Checks that the pool has space for a full copy of the replica while the volume continues to write. Returns
/// the replica's allocated bytes.
fn check_space_for_copy(data: &Path, reserved: u64) -> Result<u64, SnapshotError> {
    let directory = data.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory)
        .map_err(|error| to_snapshot_error("check the free space of", directory, &error))?;
    let allocated =
        file::allocated_bytes_of(data).map_err(|error| to_snapshot_error("stat", data, &error))?;
    let needed = allocated
        .saturating_add(reserved)
        .saturating_add(space.total / RESERVE_DIVISOR);
    if space.available < needed {
        tracing::warn!(data = %data.display(), available = space.available, needed, "not enough free space for a snapshot");
        return Err(SnapshotError::NoSpace);
    }
    Ok(allocated)
}

/// Creates an unnamed temporary file for the reflink test.
fn unnamed_file(directory: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
        .mode(0o600)
        .open(directory)
}

/// Creates a snapshot replica, replacing the result of an earlier attempt. Afterwards it is complete and
/// durable, started as copy-on-write, or absent. `size` is the replica's size in bytes.
//= docs/dev/replication.md#S2
pub(crate) fn take(
    data: &Path,
    snapshot: &Path,
    size: u64,
    reserved: u64,
) -> Result<SnapshotOutcome, SnapshotError> {
    if blockdev::is_block(data) {
        return Err(SnapshotError::Unsupported);
    }
    let from = File::open(data).map_err(|error| to_snapshot_error("open", data, &error))?;
    let fill = choose_fill(data, reserved)?;
    if fill != Fill::Share || step_end(&from, ByteRange::new(0, size)) < size {
        return begin(snapshot, size, fill).map(SnapshotOutcome::Started);
    }
    let new = unfinished(snapshot);
    let to = clone_into(&new, &from)?;
    failpoint::point("copy-shared");
    to.sync_all()
        .map_err(|error| to_snapshot_error("flush", &new, &error))?;
    failpoint::point("copy-flushed");
    fs::rename(&new, snapshot).map_err(|error| to_snapshot_error("rename", snapshot, &error))?;
    failpoint::point("copy-named");
    let directory = snapshot.parent().unwrap_or(Path::new("/"));
    file::fsync_dir(directory).map_err(|error| to_snapshot_error("flush", directory, &error))?;
    failpoint::point("copy-made");
    Ok(SnapshotOutcome::Complete)
}

/// Creates the file of a copy-on-write snapshot. First removes the result of any earlier attempt durably,
/// because it would be mistaken for the result of this attempt.
pub fn begin(snapshot: &Path, size: u64, fill: Fill) -> Result<EmptySnapshot, SnapshotError> {
    let new = unfinished(snapshot);
    for earlier in [snapshot, &new] {
        remove(earlier).map_err(|error| to_snapshot_error("remove", earlier, &error))?;
    }
    let file = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed())
        .open(&new)
        .map_err(|error| to_snapshot_error("create", &new, &error))?;
    file.set_len(size)
        .map_err(|error| to_snapshot_error("create", &new, &error))?;
    let directory = snapshot.parent().unwrap_or(Path::new("/"));
    file::fsync_dir(directory).map_err(|error| to_snapshot_error("flush", directory, &error))?;
    failpoint::point("copy-begun");
    Ok(EmptySnapshot {
        data: ReplicaData::from_parts(file, size, None),
        path: snapshot.to_owned(),
        fill,
    })
}

/// Flushes a complete snapshot file and renames it to its final name. On failure the file is removed, because
/// a file with the final name is assumed to be complete.
//= docs/dev/replication.md#S2
pub fn finalize(data: &ReplicaData, path: &Path) -> io::Result<()> {
    let unfinished = unfinished(path);
    let result = flush_and_rename(data, &unfinished, path);
    if result.is_err() {
        for leftover in [path, &unfinished] {
            if let Err(error) = remove(leftover) {
                tracing::warn!(path = %leftover.display(), %error, "cannot remove the file of a failed snapshot");
            }
        }
    }
    result
}

fn flush_and_rename(data: &ReplicaData, unfinished: &Path, path: &Path) -> io::Result<()> {
    failpoint::point("copy-filled");
    data.flush()?;
    failpoint::point("copy-flushed");
    // Open the directory before the rename, so that a failure here leaves nothing to undo.
    let directory = File::open(path.parent().unwrap_or(Path::new("/")))?;
    fs::rename(unfinished, path)?;
    failpoint::point("copy-named");
    directory.sync_all()?;
    failpoint::point("copy-made");
    Ok(())
}

/// The progress of restoring a replica from a snapshot: copied bytes and total bytes.
#[derive(Debug, Default)]
pub struct RestoreProgress {
    done: AtomicU64,
    total: AtomicU64,
}

impl RestoreProgress {
    /// The copied bytes and total bytes; `None` if the restore uses reflink.
    pub fn progress(&self) -> Option<(u64, u64)> {
        let total = self.total.load(Ordering::Relaxed);
        (total > 0).then(|| (self.done.load(Ordering::Relaxed), total))
    }
}

/// Creates a replica's data file from a snapshot. On return the contents are durable, but the directory entry
/// is not. The two files are independent afterwards. Without reflink, this reads and writes all data.
pub(crate) fn restore(
    snapshot: &Path,
    data: &Path,
    size: u64,
    progress: &RestoreProgress,
    background: Option<&Background>,
) -> io::Result<()> {
    let from = File::open(snapshot)?;
    if from.metadata()?.len() == 0 {
        // Reject the truncated file of an aborted snapshot, which would restore as a volume of zeroes.
        return Err(io::ErrorKind::InvalidData.into());
    }
    let to = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(data)?;
    match reflink(&to, &from) {
        Ok(()) => {}
        Err(error) if is_reflink_unsupported(error.raw_os_error()) => {
            let directory = data.parent().unwrap_or(Path::new("/"));
            let space = file::space(directory)?;
            if space.available
                < file::allocated_bytes_of(snapshot)?.saturating_add(space.total / RESERVE_DIVISOR)
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            copy_data(snapshot, data, progress, background)?;
        }
        Err(error) => return Err(error.into()),
    }
    failpoint::point("restore-shared");
    // A snapshot taken after the replica grew, but before the volume did, is longer than `size` and has no
    // data in the extra part. If the snapshot is shorter, the rest reads as zeroes.
    to.set_len(size)?;
    to.sync_all()?;
    failpoint::point("restore-flushed");
    Ok(())
}

/// Copies all data except holes, bypassing the page cache.
fn copy_data(
    from: &Path,
    to: &Path,
    progress: &RestoreProgress,
    background: Option<&Background>,
) -> io::Result<()> {
    let (mut from, mut to) = (ReplicaData::open(from)?, ReplicaData::open_to_write(to)?);
    if let Some(background) = background {
        (from, to) = (
            from.in_background(background.clone()),
            to.in_background(background.clone()),
        );
    }
    to.resize(from.size)?;
    progress.total.store(from.size, Ordering::Relaxed);
    let mut at = 0;
    while at < from.size {
        let range = ByteRange::new(at, RESTORE_CHUNK_SIZE.min(from.size - at));
        for part in from.data_extents(range) {
            to.write(part, &from.read(part)?)?;
        }
        at = from.skip_hole(range.end());
        progress.done.store(at, Ordering::Relaxed);
        failpoint::point("restore-copied");
    }
    Ok(())
}

/// Bytes copied per step of a restore.
const RESTORE_CHUNK_SIZE: u64 = 4 << 20;

fn clone_into(path: &Path, from: &File) -> Result<File, SnapshotError> {
    remove(path).map_err(|error| to_snapshot_error("remove", path, &error))?;
    let to = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(|error| to_snapshot_error("create", path, &error))?;
    reflink(&to, from).map_err(|error| to_snapshot_error("reflink", path, &error.into()))?;
    Ok(to)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Whether an errno means that the file system does not support reflink.
fn is_reflink_unsupported(error: i32) -> bool {
    let unsupported = [
        Errno::OPNOTSUPP,
        Errno::NOSYS,
        Errno::NOTTY,
        Errno::INVAL,
        Errno::XDEV,
    ];
    unsupported.iter().any(|no| error == no.raw_os_error())
}

/// Converts an I/O error into the state machine's error type. This is the only place that logs it.
pub(crate) fn to_snapshot_error(operation: &'static str, path: &Path, error: &io::Error) -> SnapshotError {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => SnapshotError::NoSpace,
        // Not logged, because the pool reported the lack of reflink when it was opened.
        _ if error.raw_os_error().is_some_and(is_reflink_unsupported) => return SnapshotError::Unsupported,
        _ => SnapshotError::Failed,
    };
    tracing::warn!(path = %path.display(), %error, operation, "cannot create a snapshot");
    kind
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Holds with and without reflink. Engines repeat the check while an attempt is in progress.
    #[test]
    fn check_keeps_file_of_snapshot_in_progress() {
        let pool = tempfile::tempdir().unwrap();
        let (data, snapshot) = (pool.path().join("r1.data"), pool.path().join("s1.r1.data"));
        fs::write(&data, [1; 4096]).unwrap();
        fs::write(unfinished(&snapshot), [1; 4096]).unwrap();
        check(&data, &snapshot, true, 0).unwrap();
        assert_eq!(fs::read(unfinished(&snapshot)).unwrap().len(), 4096);
        check(&data, &snapshot, false, 0).unwrap();
        assert!(
            !unfinished(&snapshot).exists(),
            "the leftover file must be removed"
        );
        assert_eq!(fs::read_dir(pool.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_finalize_removes_file_without_truncating_it() {
        let pool = tempfile::tempdir().unwrap();
        let (copy, other) = (pool.path().join("s1.r1.data"), pool.path().join("other"));
        let unfinished = unfinished(&copy);
        fs::write(&unfinished, [1; 4096]).unwrap();
        fs::hard_link(&unfinished, &other).unwrap();
        fs::create_dir(&copy).unwrap();
        let open = || ReplicaData::new(File::open(&other).unwrap()).unwrap();
        finalize(&open(), &copy).unwrap_err();
        assert!(!unfinished.exists());
        assert_eq!(fs::read(&other).unwrap().len(), 4096);
        fs::remove_dir(&copy).unwrap();
        fs::rename(&other, &unfinished).unwrap();
        let file = File::open(&unfinished).unwrap();
        finalize(&ReplicaData::new(file).unwrap(), &copy).unwrap();
        assert_eq!(fs::read(&copy).unwrap().len(), 4096);
    }
}
