//! The copies for snapshots in the node's pools, as the controllers want them: kept, or removed. They are made by the
//! replica server, when an engine asks for one that is listed here.
//!
//! Nothing is removed that is not named to be: a catalogue that was restored from a backup does not know all.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use stor_device::extent_map::{self, Space};
use stor_device::file;

use crate::desired::snapshots::{CopyKey, CopyWish};
use crate::failpoint;
use crate::pool::file::replica_files::{self, ReplicaFiles};
use crate::snapshot::create;

/// What a look does about a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyWork {
    /// What should become of it.
    pub wish: CopyWish,
    /// Bytes of the snapshot: what is shorter is none.
    pub size: u64,
}

/// What was found of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// It is there.
    There {
        /// Bytes it refers to.
        allocated: u64,
        /// Of these, what nothing else refers to; `None` while that is not known.
        own: Option<u64>,
    },
    /// Nothing that counts: it may be in the making, or need not have been made yet, when that was looked at.
    Missing,
    /// It is not, though it was to be kept when that was looked at: it was there once.
    Lost,
    /// It was removed.
    Deleted,
}

impl Found {
    /// The same of a copy that the controllers count. What becomes of it is judged later, perhaps by another wish.
    #[must_use]
    pub fn to_be_kept(self) -> Self {
        match self {
            Self::Missing => Self::Lost,
            found => found,
        }
    }
}

/// Between measurements of one copy: how much of it is shared changes with every write to the volume, and to look
/// takes long where it is in many pieces.
const MEASURE: Duration = Duration::from_secs(20);

/// Looks after the copies in one pool of kind `file`. Blocks on the disk.
#[derive(Debug, Default)]
pub struct Copies {
    measured: BTreeMap<CopyKey, (Instant, Space)>,
}

impl Copies {
    /// Does what is wanted of the copies in the directory and tells what there is.
    pub fn look(
        &mut self,
        pool: &Path,
        work: &BTreeMap<CopyKey, CopyWork>,
    ) -> BTreeMap<CopyKey, Result<Found, String>> {
        self.measured.retain(|key, _| work.contains_key(key));
        work.iter()
            .map(|(key, work)| {
                let done = match work.wish {
                    CopyWish::Delete => delete(pool, *key).map(|()| Found::Deleted),
                    // Whatever has its name may be of an earlier attempt.
                    CopyWish::Make => Ok(Found::Missing),
                    CopyWish::Recopy => self.measure(pool, *key, work.size),
                    CopyWish::Keep => self.measure(pool, *key, work.size).map(Found::to_be_kept),
                };
                let (volume, snapshot, replica) = key;
                let told = |error: io::Error| {
                    format!("snapshot {snapshot} of replica {replica} of volume {volume}: {error}")
                };
                (*key, done.map_err(told))
            })
            .collect()
    }

    fn measure(&mut self, pool: &Path, key: CopyKey, size: u64) -> io::Result<Found> {
        let path = replica_files::snapshot_path(&data(pool, key), key.1, key.2);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Missing),
            Err(error) => return Err(error),
        };
        // No snapshot holds nothing: this is what is left of a copy that was given up. A shorter one was cut off.
        if file.metadata()?.len() < size.max(1) {
            return Ok(Found::Missing);
        }
        let now = Instant::now();
        if let Some((at, space)) = self.measured.get(&key)
            && now.duration_since(*at) < MEASURE
        {
            return Ok(there(*space));
        }
        let space = extent_map::space(&file)?;
        self.measured.insert(key, (now, space));
        Ok(there(space))
    }
}

fn there(space: Space) -> Found {
    Found::There {
        allocated: space.allocated,
        own: Some(space.own),
    }
}

fn data(pool: &Path, (volume, _, replica): CopyKey) -> std::path::PathBuf {
    ReplicaFiles::of(pool, volume, replica).data
}

/// Removes a copy, and the volume's directory with the last of what was in it. Doing it again is the same.
fn delete(pool: &Path, key: CopyKey) -> io::Result<()> {
    let copy = replica_files::snapshot_path(&data(pool, key), key.1, key.2);
    failpoint::point("copy-to-go");
    create::remove(&copy)?;
    failpoint::point("copy-removed");
    create::remove(&replica_files::unfinished(&copy))?;
    let directory = copy.parent().unwrap_or(pool);
    match fs::remove_dir(directory) {
        Ok(()) => file::fsync_dir(pool),
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => file::fsync_dir(directory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
