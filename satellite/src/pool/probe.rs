//! What a directory's file system can do, found by trying it.
//!
//! Each probe makes a file of its own and removes it again; a file that a crash left behind is removed by
//! the next probe.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;
use stor_device::Buf;
use thiserror::Error;

/// Beginning of the names of probe files.
const PROBE: &str = ".stor-probe";

/// The size of a volume's sector, which is the smallest direct write to a replica.
const SECTOR: usize = 4096;

/// File systems that keep their files in memory, by their `statfs` magic number.
const IN_MEMORY: [(u32, &str); 2] = [(0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs")];

/// A reason against creating a pool on a file system. A pool that exists there is still served.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Unsuitable {
    /// Its files do not survive a reboot.
    #[error("it is on {0}, which loses all data at a reboot; use a directory on a disk")]
    InMemory(&'static str),
    /// It opens files with `O_DIRECT` and rejects a write of one sector.
    #[error(
        "its file system rejects direct writes of {SECTOR} bytes; use ext4, XFS or btrfs with blocks of at most that size"
    )]
    NoSectorWrites,
    /// Discards would have to read and overwrite the range.
    #[error("its file system cannot punch holes, which discards need; use ext4, XFS or btrfs")]
    NoHolePunching,
}

/// How a snapshot of a replica is made in a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Snapshots {
    /// The file system shares the blocks (XFS, btrfs): at once, without space.
    Reflink,
    /// The file is copied.
    Copy,
    /// The thin pool shares the chunks.
    Thin,
}

impl Snapshots {
    /// As the catalogue and people call it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reflink => "reflink",
            Self::Copy => "copy",
            Self::Thin => "thin",
        }
    }
}

/// What was found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Abilities {
    /// Files can be opened with `O_DIRECT`.
    pub direct: bool,
    /// How snapshots are made.
    pub snapshots: Snapshots,
    /// The first reason against a new pool, if there is one.
    pub unsuitable: Option<Unsuitable>,
}

/// Tries a directory. An error says that not even a file could be made in it.
pub fn probe(directory: &Path) -> io::Result<Abilities> {
    let source = Probe::make(directory, "source")?;
    let direct = source.open_direct()?;
    let snapshots = if source.clones(directory)? {
        Snapshots::Reflink
    } else {
        Snapshots::Copy
    };
    Ok(Abilities {
        direct: direct.is_some(),
        snapshots,
        unsuitable: unsuitable(&source.file, direct.as_ref())?,
    })
}

/// Tries what replicas need on a probe file. `direct` is the same file, if it opens with `O_DIRECT`.
fn unsuitable(file: &File, direct: Option<&File>) -> io::Result<Option<Unsuitable>> {
    let magic = u32::try_from(rustix::fs::fstatfs(file)?.f_type);
    if let Some((_, name)) = IN_MEMORY.iter().find(|(known, _)| magic == Ok(*known)) {
        return Ok(Some(Unsuitable::InMemory(name)));
    }
    // At an odd sector, so that a file system with larger blocks rejects it.
    match direct.map(|file| rustix::io::pwrite(file, &Buf::new(SECTOR), SECTOR as u64)) {
        Some(Ok(SECTOR)) => {}
        None | Some(Ok(_) | Err(Errno::INVAL)) => return Ok(Some(Unsuitable::NoSectorWrites)),
        Some(Err(error)) => return Err(error.into()),
    }
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(file, punch, 0, SECTOR as u64) {
        Ok(()) => Ok(None),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(Some(Unsuitable::NoHolePunching)),
        Err(error) => Err(error.into()),
    }
}

/// A probe file; removed when dropped.
struct Probe {
    path: PathBuf,
    file: File,
}

impl Probe {
    fn make(directory: &Path, name: &str) -> io::Result<Self> {
        let path = directory.join(format!("{PROBE}-{name}"));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        // Removed also when there is no room for that.
        let mut probe = Self { path, file };
        probe.file.write_all(&[0; 4096])?;
        Ok(probe)
    }

    fn open_direct(&self) -> io::Result<Option<File>> {
        let flags = i32::try_from(OFlags::DIRECT.bits()).map_err(io::Error::other)?;
        match OpenOptions::new()
            .write(true)
            .custom_flags(flags)
            .open(&self.path)
        {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn clones(&self, directory: &Path) -> io::Result<bool> {
        let target = Self::make(directory, "clone")?;
        // Every refusal means the same here: snapshots will be copies.
        Ok(rustix::fs::ioctl_ficlone(&target.file, &self.file).is_ok())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "a probe file could not be removed");
        }
    }
}
