//! Reconciliation of the snapshot replicas in a file pool: measures those that the controllers want kept and
//! deletes those that they want deleted. The replica server creates a snapshot replica when an engine
//! requests one that is in the desired state.
//!
//! A snapshot replica is deleted only on explicit request, because a catalogue restored from a backup may not
//! list all of them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use stor_device::extent_map::{self, Space};
use stor_device::file;
use stor_satellite_control::failpoint;

use crate::pool::file::replica_files::{self, ReplicaFiles};
use crate::pool::file::snapshot;
use crate::pool::snapshots::{SnapshotAction, SnapshotPresence, SnapshotReplicaKey, SnapshotTask};

/// Minimum interval between space measurements of one snapshot replica. Its shared space changes with every
/// write to the volume, but measuring a fragmented file is slow.
const MEASURE_INTERVAL: Duration = Duration::from_secs(20);
/// The interval is at least this long for each extent that the latest measurements of the pool have listed. They then take
/// about 1 % of a core, however many snapshots it has.
const INTERVAL_PER_EXTENT: Duration = Duration::from_micros(300);
/// A pass measures nothing more after it has listed this many extents, because other work on the pool waits for it.
const MAX_EXTENTS_PER_PASS: usize = 16_384;

/// Manages the snapshot replicas in one pool of kind `file`. Blocks on disk I/O.
#[derive(Debug, Default)]
pub(crate) struct FilePoolSnapshots {
    measured: BTreeMap<SnapshotReplicaKey, (Instant, Space)>,
    /// The current interval between measurements, and the extents that the current pass has listed.
    interval: Duration,
    listed: usize,
}

impl FilePoolSnapshots {
    /// Applies the desired action to each snapshot replica in the pool directory and returns its state.
    pub(crate) fn reconcile(
        &mut self,
        pool: &Path,
        work: &BTreeMap<SnapshotReplicaKey, SnapshotTask>,
    ) -> BTreeMap<SnapshotReplicaKey, Result<SnapshotPresence, String>> {
        let extents: usize = self.measured.values().map(|(_, space)| space.listed).sum();
        let spread = INTERVAL_PER_EXTENT.saturating_mul(extents.try_into().unwrap_or(u32::MAX));
        (self.interval, self.listed) = (MEASURE_INTERVAL.max(spread), 0);
        // A pass need not cover every snapshot replica.
        let expiry = self.interval.saturating_mul(10);
        self.measured.retain(|_, (at, _)| at.elapsed() < expiry);
        for (key, _) in work
            .iter()
            .filter(|(_, work)| work.action == SnapshotAction::Delete)
        {
            self.measured.remove(key);
        }
        work.iter()
            .map(|(key, work)| {
                let result = match work.action {
                    SnapshotAction::Delete => delete(pool, *key).map(|()| SnapshotPresence::Deleted),
                    // An existing file with this name may be left over from an earlier attempt.
                    SnapshotAction::Create => Ok(SnapshotPresence::Missing),
                    SnapshotAction::Rebuild => self.measure(pool, *key, work.size),
                    SnapshotAction::Keep => self
                        .measure(pool, *key, work.size)
                        .map(SnapshotPresence::missing_as_lost),
                };
                let (volume, snapshot, replica) = key;
                let describe = |error: io::Error| {
                    format!("snapshot {snapshot} of replica {replica} of volume {volume}: {error}")
                };
                (*key, result.map_err(describe))
            })
            .collect()
    }

    fn measure(&mut self, pool: &Path, key: SnapshotReplicaKey, size: u64) -> io::Result<SnapshotPresence> {
        let path = replica_files::snapshot_path(&data_path(pool, key), key.1, key.2);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SnapshotPresence::Missing),
            Err(error) => return Err(error),
        };
        // A snapshot is never empty, so an empty file is left over from an aborted attempt. A file shorter
        // than the snapshot was truncated.
        if file.metadata()?.len() < size.max(1) {
            return Ok(SnapshotPresence::Missing);
        }
        let (now, last) = (Instant::now(), self.measured.get(&key));
        let is_due = last.is_none_or(|(at, _)| now.duration_since(*at) >= self.interval);
        let table = || file::allocated_bytes_of(&replica_files::table_path(&path)).unwrap_or(0);
        if is_due && self.listed < MAX_EXTENTS_PER_PASS {
            let mut space = extent_map::space(&file)?;
            space.allocated += table();
            self.listed += space.listed;
            self.measured.insert(key, (now, space));
        }
        let space = self.measured.get(&key).map(|(_, space)| space);
        Ok(SnapshotPresence::Present {
            allocated: match space {
                Some(space) => space.allocated,
                None => file::allocated_bytes(&file)? + table(),
            },
            exclusive: space.map(|space| space.exclusive),
        })
    }
}

fn data_path(pool: &Path, (volume, _, replica): SnapshotReplicaKey) -> std::path::PathBuf {
    ReplicaFiles::of(pool, volume, replica).data
}

/// Deletes a snapshot replica, and the volume's directory if that is then empty. Idempotent.
fn delete(pool: &Path, key: SnapshotReplicaKey) -> io::Result<()> {
    let path = replica_files::snapshot_path(&data_path(pool, key), key.1, key.2);
    failpoint::point("copy-to-go");
    snapshot::remove(&replica_files::table_path(&path))?;
    snapshot::remove(&path)?;
    failpoint::point("copy-removed");
    snapshot::remove(&replica_files::unfinished(&path))?;
    let directory = path.parent().unwrap_or(pool);
    match fs::remove_dir(directory) {
        Ok(()) => file::fsync_dir(pool),
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => file::fsync_dir(directory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
