//! Checks of an open file pool that need an unnamed temporary file.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, getrlimit};
use stor_replication::range::MAX_VOLUME;

use super::PoolError;
use super::marker::MARKER;

/// Volume sizes are multiples of this.
const SECTOR: u64 = 4096;

/// Writes and flushes one block. A dead disk can hide behind the page cache from every check that only reads.
/// A full file system, or one without unnamed files, passes.
pub fn write_test(directory: &Path) -> Result<(), PoolError> {
    let written = temporary(directory).and_then(|mut file| {
        file.write_all(&[0; 4096])?;
        file.sync_all()
    });
    match written {
        Err(source) if rustix::io::Errno::from_io_error(&source) == Some(rustix::io::Errno::IO) => {
            Err(PoolError::System {
                doing: "write a file in",
                path: directory.to_owned(),
                source,
            })
        }
        _ => Ok(()),
    }
}

/// The largest volume that fits in one file, at most [`MAX_VOLUME`]; `None` if that cannot be found out now.
/// It writes nothing: the kernel refuses to seek beyond the file system's largest file.
pub fn max_volume(directory: &Path) -> Option<u64> {
    // A new file is preferred, because ext4 applies a lower limit to a small file with inline data.
    let file = temporary(directory).or_else(|_| File::open(directory.join(MARKER)));
    let mut file = file.ok()?;
    let process_limit = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    let (mut fits, mut too_large) = (0, MAX_VOLUME.min(process_limit) / SECTOR + 1);
    while too_large - fits > 1 {
        let middle = fits.midpoint(too_large);
        match file.seek(SeekFrom::Start(middle * SECTOR)) {
            Ok(_) => fits = middle,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => too_large = middle,
            Err(_) => return None,
        }
    }
    Some(fits * SECTOR)
}

fn temporary(directory: &Path) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_exactly_that_of_the_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let file = File::create(directory.path().join(MARKER)).unwrap();
        let limit = max_volume(directory.path()).unwrap();
        file.set_len(limit).unwrap();
        assert!(
            limit == MAX_VOLUME || file.set_len(limit + SECTOR).is_err(),
            "{limit}"
        );
    }

    #[test]
    fn a_working_disk_passes_the_write_test_and_keeps_no_file() {
        let directory = tempfile::tempdir().unwrap();
        write_test(directory.path()).unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
