//! The copy of a replica's frozen table for a new snapshot replica. It runs after writes have resumed.
//!
//! Readers of the snapshot replica wait for it. A deletion or another attempt cancels it. If it fails, the snapshot
//! replica has no table.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use stor_host::lock;
use stor_replication::checksum::TableMaps;
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::replica::FrozenTable;

use super::PageFile;
use super::place::Place;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::store::ReplicaStore;

/// Time that a reader waits for a table. Without reflink, 1 GiB is copied for each TiB of data.
const COPY_TIMEOUT: Duration = Duration::from_mins(5);
/// Time that another attempt waits for a cancelled copy. The engine has given up by then.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// The tables that are being copied, and whether each copy is cancelled.
static RUNNING: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
static ENDED: Condvar = Condvar::new();

/// A copy that counts as running until it is dropped.
#[derive(Debug)]
pub struct TableCopy {
    place: Place,
    key: SnapshotReplicaKey,
}

impl ReplicaStore {
    /// Announces the table of a snapshot replica, before anyone learns that the snapshot exists. Does not block.
    pub fn begin_table_copy(&self, key: SnapshotReplicaKey) -> TableCopy {
        let place = Place::of_snapshot(self, key);
        lock(&RUNNING).insert(place.path.clone(), false);
        TableCopy { place, key }
    }
}

impl TableCopy {
    /// Copies and seals the table. `meta` is the metadata of the replica, which had `size` bytes.
    pub fn run(self, frozen: FrozenTable, meta: OwnedFd, size: u64) -> io::Result<()> {
        self.note_maps(&frozen.maps);
        let Err(error) = self.copy(frozen, &PageFile(meta.into()), size) else {
            return Ok(());
        };
        self.place.store.forget_findings(self.key);
        if self.is_cancelled() {
            return Ok(());
        }
        self.place.remove().and(Err(error))
    }

    fn copy(&self, frozen: FrozenTable, meta: &PageFile, size: u64) -> io::Result<()> {
        let proceed = || {
            if frozen.is_intact() && !self.is_cancelled() {
                return Ok(());
            }
            Err(io::Error::other(
                "the replica's checksums were turned off, or `checksum_cache` ran out",
            ))
        };
        let file = self.place.create(size)?;
        file.copy_table(meta, &frozen.maps.occupied, &proceed)?;
        proceed()?;
        let mut read = |pages: Range<u64>| {
            let offset = PageId::Table(pages.start).offset(false);
            file.read(offset, pages.count() * PAGE).unwrap_or_default()
        };
        let mut write = |pages| {
            if self.is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            file.write_pages(pages)
        };
        let maps = frozen.complete(&mut read, &mut write)?;
        self.note_maps(&maps);
        self.place.seal(&file, size)
    }

    fn note_maps(&self, maps: &TableMaps) {
        self.place.store.findings(self.key, |findings| {
            (findings.has_table, findings.unconfirmed) = (true, !maps.unconfirmed.is_clear());
        });
    }

    fn is_cancelled(&self) -> bool {
        lock(&RUNNING).get(&self.place.path) == Some(&true)
    }
}

impl Drop for TableCopy {
    fn drop(&mut self) {
        lock(&RUNNING).remove(&self.place.path);
        ENDED.notify_all();
    }
}

impl Place {
    /// Cancels the copy of this table. Returns whether it is still running.
    pub(in crate::pool) fn cancel_copy(&self) -> bool {
        cancel(&self.path)
    }

    pub(super) fn wait_for_copy(&self) -> io::Result<()> {
        wait(&self.path, COPY_TIMEOUT)
    }
}

fn cancel(path: &Path) -> bool {
    lock(&RUNNING)
        .get_mut(path)
        .map(|is_cancelled| *is_cancelled = true)
        .is_some()
}

pub(super) fn cancel_and_wait(path: &Path) -> io::Result<()> {
    cancel(path);
    wait(path, CANCEL_TIMEOUT)
}

fn wait(path: &Path, timeout: Duration) -> io::Result<()> {
    let waited = ENDED.wait_timeout_while(lock(&RUNNING), timeout, |running| running.contains_key(path));
    if waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
        let message = format!("the checksum table {} is still being written", path.display());
        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
    }
    Ok(())
}
