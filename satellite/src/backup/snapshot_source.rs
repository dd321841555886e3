//! A snapshot as the source of a backup. The node's own replica of it knows what has changed.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use stor_host::lock;
use stor_replication::range::ByteRange;
use stor_satellite_storage::pool::changes::ChangeMap;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::store::ReplicaStore;
use uuid::Uuid;

use crate::snapshot_reader::{Others, SnapshotReader};

/// Where a snapshot replica is.
#[derive(Clone, Debug)]
pub(super) struct SnapshotLocation {
    pub(super) store: ReplicaStore,
    pub(super) key: SnapshotReplicaKey,
    /// The snapshot replicas of the same volume in the same pool and their sizes, by snapshot ID.
    pub(super) bases: BTreeMap<Uuid, (SnapshotReplicaKey, u64)>,
    pub(super) others: Others,
    /// Whether the volume has checksums.
    pub(super) checksums: bool,
    /// Set once any attempt has read unverified data. A later one keeps what that has uploaded.
    pub(super) unverified: Arc<AtomicBool>,
}

/// An open snapshot replica.
pub(super) struct SnapshotSource {
    location: SnapshotLocation,
    reader: SnapshotReader,
    /// The change map for each base that was asked for.
    maps: Mutex<BTreeMap<Option<Uuid>, ChangeMap>>,
}

impl SnapshotSource {
    /// Opens the replica of a snapshot of `size` bytes.
    pub(super) fn open(location: SnapshotLocation, size: u64) -> Result<Self, String> {
        let path = location.store.snapshot_path(location.key);
        let file = location
            .store
            .open_snapshot(location.key)
            .map_err(|error| format!("cannot open {}: {error}", path.display()))?;
        if file.size < size {
            return Err(format!(
                "{} has {} bytes, but the snapshot has {size}",
                path.display(),
                file.size
            ));
        }
        let reader = SnapshotReader::new(
            location.key,
            Some(file),
            location.others.clone(),
            location.checksums,
        );
        let maps = Mutex::default();
        Ok(Self {
            location,
            reader,
            maps,
        })
    }

    fn open_map(&self, base: Option<Uuid>) -> io::Result<ChangeMap> {
        let SnapshotLocation {
            store, key, bases, ..
        } = &self.location;
        let Some(base) = base else {
            return store.changed_ranges(*key, None);
        };
        let (base, size) = bases.get(&base).ok_or(io::ErrorKind::NotFound)?;
        Ok(store.changed_ranges(*key, Some(*base))?.with_base_size(*size))
    }
}

impl stor_backup::Source for SnapshotSource {
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let (data, is_unverified) = self
            .reader
            .read(ByteRange::new(offset, len as u64))?
            .into_usable()?;
        self.location
            .unverified
            .fetch_or(is_unverified, Ordering::Relaxed);
        Ok(data)
    }

    fn changes(&self, base: Option<Uuid>, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let mut maps = lock(&self.maps);
        let map = maps.entry(base).or_insert_with(|| {
            // The base may have been deleted since the job started.
            self.open_map(base).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot find the changed blocks; reading the whole snapshot");
                ChangeMap::unknown()
            })
        });
        let changed = map.ranges(ByteRange::new(range.start, range.end - range.start))?;
        Ok(changed.iter().map(|part| part.offset..part.end()).collect())
    }

    fn has_base(&self, snapshot: Uuid) -> bool {
        self.location.bases.contains_key(&snapshot)
    }
}
