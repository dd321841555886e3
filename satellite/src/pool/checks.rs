//! Checks of an open file pool that need an unnamed temporary file.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::PoolError;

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

fn temporary(directory: &Path) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?.into())
}
