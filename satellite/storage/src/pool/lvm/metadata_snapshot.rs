//! Serialized access to the metadata snapshot of a thin pool.
//!
//! `thin_ls`, `thin_delta` and `thin_dump` can read the metadata of an active pool only from a snapshot of it. A pool has
//! at most one, so readers take turns. It is released after each use, because space that volumes free stays
//! allocated while it exists.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use quick_xml::events::BytesStart;
use stor_host::lock;

use super::ThinError;
use super::command::send_pool_message;
use super::dm_status::mapped_name;
use super::thin_volumes::ThinStore;
use crate::pool::subprocess;

/// The unit of `data_block_size`.
pub(crate) const SECTOR: u64 = 512;
/// Timeout for a program that reads all of a thin pool's metadata (at most 16 GiB), possibly from a busy
/// disk. It also limits the wait for other readers.
pub(super) const METADATA_SCAN_TIMEOUT: Duration = Duration::from_mins(10);

/// The device-mapper names of the pools that have a reader in this process.
static LOCKED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static UNLOCKED: Condvar = Condvar::new();

/// The exclusive right to reserve and release the metadata snapshot of one pool.
struct PoolLock(String);

impl PoolLock {
    fn acquire(group: &str, pool: &str, timeout: Duration) -> Option<Self> {
        let name = mapped_name(group, pool);
        let locked = lock(&LOCKED);
        let (mut locked, _) = UNLOCKED
            .wait_timeout_while(locked, timeout, |locked| locked.contains(&name))
            .unwrap_or_else(PoisonError::into_inner);
        locked.insert(name.clone()).then(|| Self(name))
    }
}

impl Drop for PoolLock {
    fn drop(&mut self) {
        lock(&LOCKED).remove(&self.0);
        UNLOCKED.notify_all();
    }
}

/// Reserves a new metadata snapshot, calls `scan` with the path of the metadata device, and releases the
/// snapshot.
pub(crate) fn read<T>(
    group: &str,
    pool: &str,
    scan: impl FnOnce(&str) -> Result<T, ThinError>,
) -> Result<T, ThinError> {
    let _lock =
        PoolLock::acquire(group, pool, METADATA_SCAN_TIMEOUT).ok_or_else(|| ThinError::MetadataScan {
            group: group.to_owned(),
            pool: pool.to_owned(),
            reason: "timed out waiting for other scans; check for a hung disk".to_owned(),
        })?;
    let reserve = || send_pool_message(group, pool, "reserve_metadata_snap");
    // A killed process may have left a snapshot behind.
    reserve().or_else(|_| release(group, pool).and_then(|()| reserve()))?;
    let result = scan(&format!(
        "/dev/mapper/{}",
        mapped_name(group, &format!("{pool}_tmeta"))
    ));
    // If another program has released the snapshot, the scan may have read reused blocks.
    release(group, pool)?;
    result
}

fn release(group: &str, pool: &str) -> Result<(), ThinError> {
    send_pool_message(group, pool, "release_metadata_snap")
}

/// Reads an attribute in the output of a scan.
pub(crate) fn number(element: &BytesStart<'_>, name: &str) -> io::Result<u64> {
    let attribute = element.try_get_attribute(name).map_err(io::Error::other)?;
    attribute
        .and_then(|attribute| attribute.value.parse().ok())
        .ok_or_else(|| io::Error::other(format!("the attribute {name} is missing or not a number")))
}

impl ThinStore {
    /// Runs a program that scans the metadata, and parses its output while it runs.
    pub(crate) fn parse_output<T: Send + 'static>(
        &self,
        program: &str,
        arguments: &[&str],
        parse: impl FnOnce(&mut dyn BufRead) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ThinError> {
        let parsed = subprocess::stream(
            Path::new(program),
            arguments,
            METADATA_SCAN_TIMEOUT,
            move |pipe| {
                let mut output = BufReader::new(pipe);
                let parsed = parse(&mut output);
                // Closing the pipe early would kill the program, and that error would hide the parser's.
                drop(io::copy(&mut output, &mut io::sink()));
                parsed
            },
        )?;
        parsed
            .unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|error| self.scan_error(format!("unexpected output from {program}: {error}")))
    }

    pub(super) fn scan_error(&self, reason: String) -> ThinError {
        ThinError::MetadataScan {
            group: self.group.clone(),
            pool: self.pool.clone(),
            reason,
        }
    }

    /// Releases the metadata snapshot of a scan whose process was killed. In a pool without snapshots no
    /// later scan would release it.
    pub fn release_stale_metadata_snapshot(&self) -> Result<(), ThinError> {
        // A running scan releases the snapshot itself.
        if let Some(_lock) = PoolLock::acquire(&self.group, &self.pool, Duration::ZERO)
            && self.status()?.has_metadata_snapshot
        {
            release(&self.group, &self.pool)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pool_has_one_reader_at_a_time() {
        let try_lock = |pool| PoolLock::acquire("lock-test", pool, Duration::ZERO);
        let first = try_lock("a").unwrap();
        assert!(try_lock("a").is_none());
        assert!(
            try_lock("a").is_none(),
            "a failed attempt must not unlock the pool"
        );
        assert!(try_lock("b").is_some());
        let waiter =
            std::thread::spawn(|| PoolLock::acquire("lock-test", "a", METADATA_SCAN_TIMEOUT).is_some());
        drop(first);
        assert!(waiter.join().unwrap());
    }
}
