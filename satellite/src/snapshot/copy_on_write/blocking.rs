//! What a copy needs that may wait for a disk: done beside the loop, and taken in when it is done.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use stor_device::file;
use stor_replication::extents::MAX_EXTENTS;
use stor_replication::range::ByteRange;

use super::pending_blocks::UNIT;
use super::{SURVEY, Surveyed};
use crate::failpoint;
use crate::pool::extents;
use crate::pool::file::replica_files;
use crate::snapshot::create::{self, RESERVE};

/// Truncates the file of an abandoned copy.
pub(crate) fn empty(file: OwnedFd) {
    // Space that is wanted for better things, which ext4 gives back when that is durable. The name goes with
    // the snapshot's row.
    let file = File::from(file);
    if let Err(error) = file.set_len(0).and_then(|()| file.sync_all()) {
        tracing::warn!(%error, "half a copy for a snapshot keeps its space for now");
    }
}

/// Looks where the next part has holes.
pub(crate) fn survey(data: &OwnedFd, from: u64, beside: &Path) -> io::Result<Surveyed> {
    let space = file::space(beside.parent().unwrap_or(Path::new("/")))?;
    let size = rustix::fs::fstat(data)?.st_size;
    let end = (from + SURVEY).min(u64::try_from(size).unwrap_or(0));
    let mut at = from;
    let mut holes = Vec::new();
    let found = extents::find(data, ByteRange::new(from, end.saturating_sub(from)));
    // More pieces than are told at once: the next look goes on there, at the beginning of a unit.
    let is_cut = found.len() >= MAX_EXTENTS;
    for extent in found {
        let range = ByteRange::new(at, u64::from(extent.length));
        at = range.end();
        if extent.hole {
            holes.push(range);
        }
    }
    // What is not told otherwise is data.
    let told = if is_cut && at < end {
        (at / UNIT * UNIT).max(from + UNIT)
    } else {
        end
    };
    Ok(Surveyed {
        holes,
        end: told,
        // A volume that has to wait for space is worse than a snapshot that fails.
        room: space.available >= space.total / RESERVE / 2,
    })
}

/// Makes a copy that is whole durable, and gives it its name. If that fails nothing is left of it: whoever finds the name takes
/// the copy for whole.
//= docs/replication.md#S2
pub(crate) fn name(file: OwnedFd, copy: &Path) -> io::Result<()> {
    let unfinished = replica_files::unfinished(copy);
    let named = flush_and_rename(file, &unfinished, copy);
    if named.is_err() {
        for left in [copy, &unfinished] {
            if let Err(error) = create::remove(left) {
                tracing::warn!(path = %left.display(), %error, "a copy for a snapshot that is void stays");
            }
        }
    }
    named
}

fn flush_and_rename(file: OwnedFd, unfinished: &Path, copy: &Path) -> io::Result<()> {
    failpoint::point("copy-filled");
    File::from(file).sync_all()?;
    failpoint::point("copy-flushed");
    // Opened before there is anything to take back.
    let directory = File::open(copy.parent().unwrap_or(Path::new("/")))?;
    fs::rename(unfinished, copy)?;
    failpoint::point("copy-named");
    directory.sync_all()?;
    failpoint::point("copy-made");
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn of_a_copy_that_can_not_be_named_nothing_is_left_and_nothing_is_cut_short() {
        let pool = TempDir::new().unwrap();
        let (copy, other) = (pool.path().join("s1.r1.data"), pool.path().join("other"));
        let unfinished = replica_files::unfinished(&copy);
        fs::write(&unfinished, [1; 4096]).unwrap();
        fs::hard_link(&unfinished, &other).unwrap();
        fs::create_dir(&copy).unwrap();
        let open = || OwnedFd::from(File::open(&other).unwrap());
        name(open(), &copy).unwrap_err();
        assert!(!unfinished.exists());
        assert_eq!(fs::read(&other).unwrap().len(), 4096);
        fs::remove_dir(&copy).unwrap();
        fs::rename(&other, &unfinished).unwrap();
        let file = File::open(&unfinished).unwrap();
        name(file.into(), &copy).unwrap();
        assert_eq!(fs::read(&copy).unwrap().len(), 4096);
    }
}
