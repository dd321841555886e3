//! What the tenants use of a pool: the space of each replica and snapshot replica, and the I/O of each volume.
//!
//! A block that several of them share counts for the first in the leader's list, so the figures can be added up. Finding
//! those blocks reads the pool's whole map of extents, which therefore takes about 1 % of the time at most.

mod claims;
pub mod thin_dump;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_device::{extent_map, file};
use stor_host::lock;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::pool_queue::Counts;
use uuid::Uuid;

use super::store::{Location, ReplicaStore};
use claims::Claims;

/// The pause after a scan for each extent that it has listed, which takes about 3 µs. The duration of the scan would include
/// its wait for other readers of the metadata.
const PAUSE_PER_EXTENT: Duration = Duration::from_micros(300);
/// The pause after a failed scan, as a multiple of its duration.
const FAILURE_PAUSE_FACTOR: u32 = 10;
/// The part of a file whose extents are in memory at a time.
const WINDOW_BYTES: u64 = 4 << 30;

/// A replica, or one of its snapshot replicas.
pub type Holder = (VolumeId, ReplicaId, Option<SnapshotId>);

/// The bytes of each holder, and the number of extents that were listed.
type Scanned = (BTreeMap<Holder, u64>, u32);

/// The last measurement of a pool.
#[derive(Debug, Default)]
pub(super) struct PoolUsage {
    bytes: BTreeMap<Holder, u64>,
    is_scanning: bool,
    not_before: Option<Instant>,
    /// The error of the last scan, logged only when it changes.
    last_error: String,
    /// The I/O that the leader has yet to confirm, and its ID.
    batch: (Uuid, Counts),
}

impl ReplicaStore {
    /// Returns the I/O since the batch `recorded`, with the ID of the new batch. Any other ID gets the last batch again.
    /// Does not block.
    pub fn io_batch(&self, recorded: Option<Uuid>) -> (Uuid, Counts) {
        let batch = &mut lock(&self.1.usage).batch;
        if batch.1.is_empty() || Some(batch.0) == recorded {
            *batch = (Uuid::new_v4(), self.queue().with(|queue, _| queue.take_counts()));
        }
        batch.clone()
    }

    /// The result of the last successful [`Self::scan_space`]. Does not block.
    pub fn scanned_space(&self) -> BTreeMap<Holder, u64> {
        lock(&self.1.usage).bytes.clone()
    }

    /// Measures the space of `holders`, unless a scan is running or the last one is too recent. It may take minutes.
    pub fn scan_space(&self, holders: &[Holder], pool_used_bytes: u64) {
        let start = Instant::now();
        let mut usage = lock(&self.1.usage);
        if usage.not_before.is_some_and(|time| start < time)
            || std::mem::replace(&mut usage.is_scanning, true)
        {
            return;
        }
        drop(usage);
        let claims = Claims::new(pool_used_bytes);
        let found = match &self.0 {
            Location::Directory(_) => self.scan_files(holders, claims),
            Location::Thin(store) => thin_dump::scan(store, holders, claims).map_err(io::Error::other),
        };
        let mut usage = lock(&self.1.usage);
        usage.is_scanning = false;
        let pause = match &found {
            Ok((_, extents)) => PAUSE_PER_EXTENT.saturating_mul(*extents),
            Err(_) => start.elapsed() * FAILURE_PAUSE_FACTOR,
        };
        usage.not_before = Some(Instant::now() + pause);
        let error = found.map(|(bytes, _)| usage.bytes = bytes).err();
        let error = error.map_or_default(|error| error.to_string());
        if error != usage.last_error && !error.is_empty() {
            let pool = self.location();
            tracing::warn!(pool = %pool.display(), error, "cannot measure the space of the tenants");
        }
        usage.last_error = error;
    }

    fn path_of_holder(&self, (volume, replica, snapshot): Holder) -> PathBuf {
        match snapshot {
            Some(snapshot) => self.snapshot_path((volume, snapshot, replica)),
            None => self.replica_paths((volume, replica)).0,
        }
    }

    fn scan_files(&self, holders: &[Holder], mut claims: Claims) -> io::Result<Scanned> {
        let mut exclusive = BTreeMap::new();
        for (rank, holder) in (0..).zip(holders) {
            match File::open(self.path_of_holder(*holder)) {
                Ok(file) => drop(exclusive.insert(rank, (*holder, claim_shared(&file, rank, &mut claims)?))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        let (extents, shared) = (claims.extents, claims.into_bytes());
        let sum = |(rank, (holder, bytes))| (holder, bytes + shared.get(&rank).unwrap_or(&0));
        Ok((exclusive.into_iter().map(sum).collect(), extents))
    }
}

/// Claims the extents that a file shares with others, and returns the size of the rest. The file's number of blocks would
/// include those that XFS reserves for later copies.
fn claim_shared(file: &File, rank: u32, claims: &mut Claims) -> io::Result<u64> {
    let (size, mut rest) = (file.metadata()?.len(), 0);
    for start in (0..size.div_ceil(WINDOW_BYTES)).map(|window| window * WINDOW_BYTES) {
        let extents = match extent_map::mappings(file, start..size.min(start + WINDOW_BYTES)) {
            // Such a file system shares nothing.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return file::allocated_bytes(file),
            extents => extents?,
        };
        for extent in extents {
            let bytes = extent.range.end - extent.range.start;
            if let Some(address) = extent.shared_at {
                claims.claim(rank, address, bytes);
            } else {
                rest += bytes;
                claims.extents = claims.extents.saturating_add(1);
            }
        }
    }
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use stor_replication::pool_queue::{Class, Lane, Request, Terms, Transfer};

    use super::*;

    #[test]
    fn batch_is_repeated_until_it_is_recorded() {
        let (store, volume) = (ReplicaStore::directory("/batches".into()), VolumeId::default());
        let terms = Terms {
            tenant: Some("kc1".into()),
            copies: 2,
            ..Terms::default()
        };
        store
            .queue()
            .with(|queue, now| queue.set_terms(now, volume, terms));
        let run = |class, transfer, bytes| {
            let (lane, transfer) = (Lane::Data, Some(transfer));
            let request = Request {
                volume,
                class,
                lane,
                bytes,
                is_timed: true,
                is_client_write: false,
                transfer,
            };
            store.queue().run(request, || ());
        };
        let counts = |amounts| Counts::from([((volume, "kc1".into()), amounts)]);
        run(Class::Client, Transfer::Write, 4096);
        run(Class::Spare, Transfer::Read, 4096);
        let first = store.io_batch(None);
        assert_eq!(first.1, counts([[0.0, 0.0], [0.5, 2048.0]]));
        run(Class::Client, Transfer::Read, 512);
        assert_eq!(store.io_batch(Some(Uuid::max())), first);
        assert_eq!(
            store.io_batch(Some(first.0)).1,
            counts([[1.0, 512.0], [0.0, 0.0]])
        );
    }
}
