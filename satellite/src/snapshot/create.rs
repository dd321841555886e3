//! A replica's copies for snapshots: files beside its data that share their blocks with it (reflink: XFS, btrfs), or are
//! filled with what it held ([`super::copy_on_write`]).
//!
//! ```text
//! POOL_DIR/<volume>/s<snapshot>.r<replica>.data              whole and durable
//! POOL_DIR/<volume>/s<snapshot>.r<replica>.data.unfinished   being filled; or an attempt that was cut short: the next one
//!                                                            and the removal of the snapshot take it away
//! ```
//!
//! None of this is for the data thread.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;
use stor_device::{blockdev, file};
use stor_replication::range::ByteRange;
use stor_replication::replica::SnapshotError;

use super::copy_on_write::Begun;
use super::copy_on_write::pending_blocks::Lacking;
use super::reader::Content;
use crate::failpoint;
use crate::pool::file::replica_files::unfinished;

/// Below this part of a pool's space no snapshot is begun: its volume goes on writing, and each write to a shared
/// block takes a new one.
pub(super) const RESERVE: u64 = 20;

/// What came of a copy.
#[derive(Debug)]
pub(crate) enum Taken {
    /// It is whole and durable.
    Whole,
    /// It is to be filled.
    Begun(Begun),
}

/// Whether a copy could be made. `is_filled`: one is being filled; otherwise what is there of it is of an attempt that was cut
/// short, and gives its room back. `promised`: bytes that others in the pool may still take.
pub(crate) fn may(data: &Path, copy: &Path, is_filled: bool, promised: u64) -> Result<(), SnapshotError> {
    if blockdev::is_block(data) {
        return Err(SnapshotError::Unsupported);
    }
    if !is_filled {
        let left = unfinished(copy);
        remove(&left).map_err(|error| told("remove", &left, &error))?;
    }
    let directory = data.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory).map_err(|error| told("look at the space of", directory, &error))?;
    if space.available < space.total / RESERVE {
        return Err(SnapshotError::NoSpace);
    }
    // Of nothing: whether blocks can be shared is asked of the file system, not how long it takes.
    let share = || {
        let (from, to) = (nameless_file(directory)?, nameless_file(directory)?);
        rustix::fs::ioctl_ficlone(&to, &from).map_err(io::Error::from)
    };
    match share().map_err(|error| told("share blocks in", directory, &error)) {
        Err(SnapshotError::Unsupported) => has_room(data, promised).map(drop),
        shared => shared,
    }
}

/// A copy takes all that the replica has, and the volume goes on writing. Returns how many bytes that are.
fn has_room(data: &Path, promised: u64) -> Result<u64, SnapshotError> {
    let directory = data.parent().unwrap_or(Path::new("/"));
    let space = file::space(directory).map_err(|error| told("look at the space of", directory, &error))?;
    let takes = file::allocated_bytes_of(data).map_err(|error| told("look at", data, &error))?;
    let needed = takes
        .saturating_add(promised)
        .saturating_add(space.total / RESERVE);
    if space.available < needed {
        tracing::warn!(data = %data.display(), available = space.available, needed, "no room for a copy");
        return Err(SnapshotError::NoSpace);
    }
    Ok(takes)
}

/// A file without a name, to share nothing of.
fn nameless_file(directory: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
        .mode(0o600)
        .open(directory)
}

/// Makes the copy, in place of one that an earlier attempt made. It is whole and durable, or begun, or not there. `size`:
/// bytes of the replica.
//= docs/replication.md#S2
pub(crate) fn take(data: &Path, copy: &Path, size: u64, promised: u64) -> Result<Taken, SnapshotError> {
    if blockdev::is_block(data) {
        return Err(SnapshotError::Unsupported);
    }
    let from = File::open(data).map_err(|error| told("open", data, &error))?;
    let new = unfinished(copy);
    let shared = clone_into(&new, |to| {
        rustix::fs::ioctl_ficlone(to, &from).map_err(io::Error::from)
    });
    let to = match shared {
        Err(SnapshotError::Unsupported) => {
            let allocated = has_room(data, promised)?;
            return begin(copy, size, allocated).map(Taken::Begun);
        }
        shared => shared?,
    };
    failpoint::point("copy-shared");
    to.sync_all().map_err(|error| told("flush", &new, &error))?;
    failpoint::point("copy-flushed");
    fs::rename(&new, copy).map_err(|error| told("name", copy, &error))?;
    failpoint::point("copy-named");
    let directory = copy.parent().unwrap_or(Path::new("/"));
    file::fsync_dir(directory).map_err(|error| told("flush", directory, &error))?;
    failpoint::point("copy-made");
    Ok(Taken::Whole)
}

/// Makes the file that is to be filled. What an earlier attempt has named is gone for good before: it would be taken for
/// this one.
pub(crate) fn begin(copy: &Path, size: u64, allocated: u64) -> Result<Begun, SnapshotError> {
    let new = unfinished(copy);
    for earlier in [copy, &new] {
        remove(earlier).map_err(|error| told("remove", earlier, &error))?;
    }
    let file = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed())
        .open(&new)
        .map_err(|error| told("make", &new, &error))?;
    file.set_len(size).map_err(|error| told("make", &new, &error))?;
    let directory = copy.parent().unwrap_or(Path::new("/"));
    file::fsync_dir(directory).map_err(|error| told("flush", directory, &error))?;
    failpoint::point("copy-begun");
    Ok(Begun {
        file: file.into(),
        copy: copy.to_owned(),
        lacking: Lacking::new(size),
        allocated,
    })
}

/// How far a replica's first data are copied: bytes, and all.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    done: AtomicU64,
    total: AtomicU64,
}

impl Restored {
    /// Bytes that are copied, and all; nothing where blocks are shared.
    pub(crate) fn progress(&self) -> Option<(u64, u64)> {
        let total = self.total.load(Ordering::Relaxed);
        (total > 0).then(|| (self.done.load(Ordering::Relaxed), total))
    }
}

/// Makes a replica's first data of a copy: durable when done, but for its name. Neither needs the other from then on.
/// Where blocks can't be shared this takes as long as reading and writing it all.
pub(crate) fn restore(copy: &Path, data: &Path, size: u64, restored: &Restored) -> io::Result<()> {
    let from = File::open(copy)?;
    if from.metadata()?.len() == 0 {
        // What is left of one that was given up would be a volume of zeroes.
        return Err(io::ErrorKind::InvalidData.into());
    }
    let to = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(data)?;
    match rustix::fs::ioctl_ficlone(&to, &from) {
        Ok(()) => {}
        Err(error) if cannot_share(error.raw_os_error()) => {
            let directory = data.parent().unwrap_or(Path::new("/"));
            let space = file::space(directory)?;
            if space.available < file::allocated_bytes_of(copy)?.saturating_add(space.total / RESERVE) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            copy_data(copy, data, restored)?;
        }
        Err(error) => return Err(error.into()),
    }
    failpoint::point("restore-shared");
    // One made while its replica had grown already, and the volume had not, is longer: there is nothing behind that. Of
    // one that is shorter the rest reads as zeroes.
    to.set_len(size)?;
    to.sync_all()?;
    failpoint::point("restore-flushed");
    Ok(())
}

/// Copies what is no hole, past the page cache.
fn copy_data(from: &Path, to: &Path, restored: &Restored) -> io::Result<()> {
    let from = Content::open(from)?;
    let mut to = Content::open_to_write(to)?;
    to.cut(from.size)?;
    restored.total.store(from.size, Ordering::Relaxed);
    let mut at = 0;
    while at < from.size {
        let range = ByteRange::new(at, AT_ONCE.min(from.size - at));
        for part in from.data(range) {
            to.write(part, &from.read(part)?)?;
        }
        at = range.end();
        restored.done.store(at, Ordering::Relaxed);
        failpoint::point("restore-copied");
    }
    Ok(())
}

/// Copied at once of a replica's first data.
const AT_ONCE: u64 = 4 << 20;

fn clone_into(path: &Path, share: impl FnOnce(&File) -> io::Result<()>) -> Result<File, SnapshotError> {
    remove(path).map_err(|error| told("remove", path, &error))?;
    let to = OpenOptions::new()
        .create_new(true)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(|error| told("make", path, &error))?;
    share(&to).map_err(|error| told("share blocks with", path, &error))?;
    Ok(to)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// What file systems say that can't share blocks.
fn cannot_share(error: i32) -> bool {
    let unsupported = [
        Errno::OPNOTSUPP,
        Errno::NOSYS,
        Errno::NOTTY,
        Errno::INVAL,
        Errno::XDEV,
    ];
    unsupported.iter().any(|no| error == no.raw_os_error())
}

/// In the state machine's terms; said here, once.
fn told(what: &'static str, path: &Path, error: &io::Error) -> SnapshotError {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => SnapshotError::NoSpace,
        // No news: the pool said so when it was opened.
        _ if error.raw_os_error().is_some_and(cannot_share) => return SnapshotError::Unsupported,
        _ => SnapshotError::Failed,
    };
    tracing::warn!(path = %path.display(), %error, what, "no copy for a snapshot");
    kind
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whichever of the two the file system can: engines ask again while another attempt is under way.
    #[test]
    fn to_ask_takes_nothing_away_of_a_copy_that_is_being_filled() {
        let pool = tempfile::tempdir().unwrap();
        let (data, copy) = (pool.path().join("r1.data"), pool.path().join("s1.r1.data"));
        fs::write(&data, [1; 4096]).unwrap();
        fs::write(unfinished(&copy), [1; 4096]).unwrap();
        may(&data, &copy, true, 0).unwrap();
        assert_eq!(fs::read(unfinished(&copy)).unwrap().len(), 4096);
        may(&data, &copy, false, 0).unwrap();
        assert!(!unfinished(&copy).exists(), "nobody fills it any more");
        assert_eq!(fs::read_dir(pool.path()).unwrap().count(), 1);
    }
}
