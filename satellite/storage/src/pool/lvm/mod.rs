//! Pools of kind `lvm-thin`: an LVM thin pool in which each replica has two thin volumes.
//!
//! ```text
//! VG       tags: stor, stor.made (created by Stor from disks), stor.making (incomplete)
//! VG/POOL  tags: stor, stor.id=…, stor.node=…, stor.pool=…, stor.cluster=…   (identify the owner)
//! ```
//!
//! The tags serve the same purpose as `stor-pool.json` in a file pool. They keep two nodes or pools from
//! sharing a thin pool, and distinguish a missing pool from one that was never created. A volume group that
//! Stor did not create is rejected unless the user chose to adopt it. Space usage comes from the kernel.

pub(crate) mod change_bitmap;
pub mod command;
mod config;
pub mod crash_recovery;
mod create;
#[cfg(test)]
mod create_tests;
#[cfg(test)]
mod degraded_tests;
mod destroy;
mod devices_file;
pub mod dm_status;
mod drift;
mod emptying;
mod error;
pub mod exclusive_usage;
mod filter;
#[cfg(test)]
pub(crate) mod fixture;
pub mod growth;
#[cfg(test)]
mod growth_tests;
mod health;
pub mod holes;
mod layout;
pub mod mapped_chunks;
pub(crate) mod metadata_snapshot;
mod new_disks;
pub mod owners;
mod placeholder;
mod preparation;
pub(super) mod replica;
pub mod report;
mod report_cache;
mod restart;
pub(super) mod snapshot_scan;
pub(super) mod stage;
mod suspend_lock;
#[cfg(test)]
mod tests;
pub(crate) mod thin_delta;
pub mod thin_volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stor_replication::ids::CacheId;
use stor_replication::metadata_format::{PAGE, Superblock, decode_superblock};
use uuid::Uuid;

pub use self::error::ThinError;
use self::report::Lv;
use super::backing::{Backing, Key};
use super::disk::diskseq::{self, Drive};
use super::disk::fingerprint::WipeConfirmation;
use super::disk::footprint::Footprint;
use super::disk::identity::Identity;
use super::probe::SnapshotMethod;
use super::store::{Location, ReplicaStore};
use super::subprocess::CommandError;
use super::write_cache_id::WriteCache;
use super::{MIN_POOL_FREE_BYTES, OpenContext, PoolError, PoolSpec, Usage};
use command::Lvm;
pub use create::was_rejected;
use dm_status::{DmStatus, ThinPoolStatus};
use growth::Extension;
use thin_volumes::{Pair, Part, ThinStore, parse_replica_name};

/// Metadata usage in percent at which a pool stops accepting new volumes. When the metadata is full, the pool
/// becomes read-only and its replicas fail.
pub const METADATA_FULL_PERCENT: u64 = 90;

/// The spec of a thin pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ThinSpec {
    /// Volume group.
    pub group: String,
    /// Thin pool in the volume group.
    pub pool: String,
    /// The disks from which to create the pool, if it must be created.
    pub devices: Vec<Device>,
    /// Whether the pool may be created. True only if it has never been ready.
    pub create: bool,
    /// Whether a volume group that Stor did not create may be used.
    pub adopt: bool,
}

impl ThinSpec {
    fn store(&self, lvm: &Lvm) -> ThinStore {
        ThinStore {
            lvm: lvm.clone(),
            group: self.group.clone(),
            pool: self.pool.clone(),
        }
    }
}

/// A disk, as it was when the user selected it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    /// Device path under `/dev`.
    pub path: String,
    /// Size in bytes.
    pub size: u64,
    /// Model as reported by the device.
    pub model: String,
    /// Serial number as reported by the device.
    pub serial: String,
    /// The WWID and sequence number; `None` if an older version recorded the selection.
    pub identity: Option<Identity>,
    /// The user's confirmation to wipe the disk.
    pub wipe_confirmation: Option<WipeConfirmation>,
}

/// Completes the interrupted removal of a thin pool that was created from disks.
pub fn release_remains(
    spec: &PoolSpec,
    thin: &ThinSpec,
    lvm: &Lvm,
    opener: &OpenContext,
) -> Result<(), ThinError> {
    let store = thin.store(lvm);
    destroy::release_remains(&store, spec, thin, opener, destroy::DiskOps::real())
}

/// The contents of a thin pool as of the last refresh.
#[derive(Debug, Default)]
struct View {
    pool: Lv,
    replicas: BTreeMap<Key, Pair>,
    /// The other volumes in the pool: snapshots and foreign volumes.
    others: Vec<Lv>,
    /// A volume that is in the same volume group but outside the thin pool.
    outside: Option<Lv>,
    mapped: DmStatus,
    status: ThinPoolStatus,
}

/// An open, validated thin pool.
#[derive(Debug)]
pub struct ThinPool {
    name: String,
    path: PathBuf,
    store: ThinStore,
    id: Uuid,
    view: View,
    /// The error of the last LVM query, if it failed. `view` then holds the previous report.
    lvm_error: Option<Arc<CommandError>>,
    drives: Vec<Drive>,
    /// The tags of the thin pool when it was opened.
    tags: Vec<String>,
    automatic: growth::Automatic,
}

impl ThinPool {
    /// Validates and claims the thin pool. Creates it first if that is requested and the pool has never
    /// existed.
    pub fn open(
        spec: &PoolSpec,
        thin: &ThinSpec,
        lvm: &Lvm,
        opener: &OpenContext,
    ) -> Result<Self, PoolError> {
        let store = thin.store(lvm);
        create::create_if_requested(&store, thin, spec, opener, destroy::DiskOps::real())?;
        let id = create::claim(&store, thin, spec, opener)?;
        let mut pool = Self {
            name: spec.name.clone(),
            path: spec.path.clone(),
            store,
            id,
            view: View::default(),
            lvm_error: None,
            drives: Vec::new(),
            tags: Vec::new(),
            automatic: growth::Automatic::default(),
        };
        pool.store.invalidate();
        pool.refresh()?;
        pool.drives = pool.drives_now();
        pool.tags.clone_from(&pool.view.pool.tags);
        if destroy::was_created_for(&pool.view.pool.group, &pool.view.pool)
            && let Err(error) = pool.store.register_disks(|_| true)
        {
            tracing::warn!(pool = pool.name, %error, "cannot add the pool's disks to LVM's devices file");
        }
        Ok(pool)
    }

    /// Refreshes the view from LVM and the kernel.
    fn refresh(&mut self) -> Result<(), ThinError> {
        if self.store.kernel_zeroes() == Some(!self.view.pool.zeroes) {
            self.store.invalidate();
        }
        self.query_lvm()?;
        // Query the kernel last, because LVM may have been slow.
        (self.view.mapped, self.view.status) = self.store.mapped()?;
        Ok(())
    }

    fn query_lvm(&mut self) -> Result<(), ThinError> {
        self.lvm_error = None;
        match self.store.volumes() {
            Ok((all, before)) => {
                self.store.recover(&all, &before)?;
                self.apply_report(all);
            }
            // The previous report and the kernel's status are enough to track the pool's space usage.
            Err(ThinError::Command(error)) if !self.view.pool.name.is_empty() => {
                self.lvm_error = Some(Arc::new(error));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Updates the view from LVM's report of the volume group.
    fn apply_report(&mut self, all: Vec<Lv>) {
        self.view.replicas.clear();
        self.view.others.clear();
        self.view.outside = None;
        for lv in all {
            if lv.name == self.store.pool {
                self.view.pool = lv;
            } else if lv.pool != self.store.pool {
                if !create::is_hidden(&lv.name) {
                    self.view.outside = Some(lv);
                }
            } else if let Some((volume, replica, part)) = parse_replica_name(&lv.name) {
                let pair = self.view.replicas.entry((volume, replica)).or_default();
                match part {
                    Part::Data => pair.data = Some(lv),
                    Part::Meta => pair.meta = Some(lv),
                }
            } else {
                self.view.others.push(lv);
            }
        }
    }

    /// The drives at the bottom of the thin pool's device stack.
    fn drives_now(&self) -> Vec<Drive> {
        self.device().map_or_default(diskseq::drives_below)
    }

    fn device(&self) -> Option<u64> {
        let (major, minor) = self.view.pool.device?;
        Some(rustix::fs::makedev(major, minor))
    }

    fn check_id(&self) -> Result<(), PoolError> {
        let found = self.view.pool.tagged("stor.id").unwrap_or_default();
        if found == self.id.to_string() {
            return Ok(());
        }
        Err(ThinError::IdMismatch {
            group: self.store.group.clone(),
            pool: self.store.pool.clone(),
            found: if found.is_empty() { "none" } else { found }.to_owned(),
            expected: self.id,
        }
        .into())
    }
}

impl Backing for ThinPool {
    fn path(&self) -> &Path {
        &self.path
    }

    fn id(&self) -> Uuid {
        self.id
    }

    fn store(&self) -> ReplicaStore {
        ReplicaStore::new(self.id, Location::Thin(self.store.clone()))
    }

    fn snapshots(&self) -> SnapshotMethod {
        SnapshotMethod::Thin
    }

    fn write_cache(&self, boot: &str, before: Option<&WriteCache>) -> (CacheId, Option<WriteCache>) {
        // Read the latest `diskseq` before the drives. A drive that joins the pool later must be known to
        // have been present before this scan.
        let device = self.device();
        let paths = device.map_or_default(diskseq::paths_below);
        let now = (diskseq::latest(), self.drives_now(), paths);
        let disks = device.map_or_default(diskseq::disks_below);
        let before = before.map(|before| before.upgraded(&now.1, &disks));
        let cache = WriteCache::next(before.as_ref(), boot, self.id, now, Drive::is_present);
        (cache.id, Some(cache))
    }

    fn is_in_place(&self) -> bool {
        self.drives_now() == self.drives && !self.store.has_lost_disk()
    }

    fn usage(&mut self) -> Result<Usage, PoolError> {
        self.refresh()?;
        let is_current = self.lvm_error.is_none() && self.check_id().is_ok();
        if is_current
            && self
                .automatic
                .step(&self.store, &self.view.pool, &self.view.status)
        {
            self.refresh()?;
        }
        let (used, all) = self.view.status.data;
        let capacity = self.view.pool.size;
        let chunk = capacity.checked_div(all).unwrap_or(0);
        let (meta_used, meta_all) = self.view.status.metadata;
        let page = self.view.pool.metadata_size.checked_div(meta_all).unwrap_or(0);
        let (major, minor) = self.view.pool.device.unwrap_or_default();
        Ok(Usage {
            capacity,
            free: capacity.saturating_sub(used.saturating_mul(chunk)),
            device: rustix::fs::makedev(major, minor),
            metadata_capacity: self.view.pool.metadata_size,
            metadata_used: meta_used.saturating_mul(page),
        })
    }

    fn footprint(&self) -> Footprint {
        self.device().map_or_default(Footprint::below)
    }

    fn drift(&self) -> Vec<String> {
        self.store.drift(&self.view.pool, &self.view.status, &self.tags)
    }

    fn extend(&mut self, extension: &Extension) -> Result<(), PoolError> {
        self.store.invalidate();
        self.refresh()?;
        self.check_id()?;
        let disks = destroy::DiskOps::real();
        Ok(self.store.extend_pool(extension, &self.view.status, disks)?)
    }

    fn foreign_volume(&self) -> Option<String> {
        let pool = &self.view.pool;
        let inside = self.view.others.iter().find(|lv| !lv.has(thin_volumes::STOR_TAG));
        let other = inside.or(self.view.outside.as_ref())?;
        destroy::was_created_for(&pool.group, pool).then(|| self.store.qualified_name(&other.name))
    }

    fn obstacle(&self, usage: Usage) -> Option<PoolError> {
        let (group, pool) = (self.store.group.clone(), self.store.pool.clone());
        if let Err(error) = self.check_id() {
            return Some(error);
        }
        if let Some(error) = &self.lvm_error {
            return Some(ThinError::Command(CommandError::Shared(Arc::clone(error))).into());
        }
        let fill = &self.view.status;
        let error = if let Some(broken) = self.store.write_error(fill) {
            broken
        } else if let Some(full) = self.store.metadata_full(fill) {
            full
        } else if usage.free < MIN_POOL_FREE_BYTES {
            let free = usage.free;
            ThinError::Full { group, pool, free }
        } else if self.view.pool.group.missing > 0 {
            let count = self.view.pool.group.missing;
            ThinError::UnrelatedDisksMissing { group, pool, count }
        } else {
            return None;
        };
        Some(error.into())
    }

    fn finish_deletions(&mut self) -> Result<usize, PoolError> {
        let interrupted: Vec<_> = self
            .view
            .replicas
            .values()
            .filter(|pair| pair.is_deleted())
            .collect();
        for pair in &interrupted {
            self.store.remove(pair)?;
        }
        let finished = interrupted.len();
        self.view.replicas.retain(|_, pair| !pair.is_deleted());
        Ok(finished)
    }

    fn activate(&mut self, wanted: &BTreeSet<Key>) -> Result<(), PoolError> {
        let parts = |view: &View| -> Vec<Lv> {
            let ready = view.replicas.iter().filter(|(key, _)| wanted.contains(key));
            ready
                .filter(|(_, pair)| pair.is_ready())
                .flat_map(|(_, pair)| pair.parts().cloned())
                .chain([view.pool.clone()])
                .collect()
        };
        let before = parts(&self.view);
        if self.store.activate(&before.iter().collect::<Vec<_>>())? {
            self.refresh()?;
        }
        let mut now = parts(&self.view);
        // A thin pool that contains volumes has no device node.
        now.retain(|lv| lv.name != self.store.pool);
        self.store.create_nodes(&now.iter().collect::<Vec<_>>());
        Ok(())
    }

    fn has_replica(&self, key: Key) -> bool {
        self.view.replicas.get(&key).is_some_and(Pair::is_ready)
    }

    fn prepare(&mut self, key: Key) -> Result<u64, PoolError> {
        let Some(pair) = self.view.replicas.get(&key).filter(|pair| pair.is_ready()) else {
            // The replica server creates the replica or reports it as missing.
            return Ok(0);
        };
        for lv in pair.parts() {
            self.store.check_node(lv)?;
        }
        Ok(self.store.allocated(&self.view.mapped, pair))
    }

    fn delete(&mut self, key: Key) -> Result<(), PoolError> {
        // Remove all remaining volumes of the replica, including leftovers of an interrupted operation.
        self.store.invalidate();
        let pair = self.store.find(key.0, key.1)?;
        self.store.remove(&pair)?;
        self.view.replicas.remove(&key);
        Ok(())
    }

    fn list(&self) -> Result<Vec<Key>, PoolError> {
        let ready = self.view.replicas.iter().filter(|(_, pair)| pair.is_ready());
        Ok(ready.map(|(key, _)| *key).collect())
    }

    fn superblock(&self, (volume, replica): Key) -> Result<Superblock, String> {
        let to_message = |error: ThinError| error.to_string();
        let pair = self.store.find(volume, replica).map_err(to_message)?;
        let metas: Vec<_> = pair.meta.iter().collect();
        self.store.activate(&metas).map_err(to_message)?;
        let path = self.store.device(volume, replica, Part::Meta);
        let read_error = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
        let file = std::fs::File::open(&path).map_err(read_error)?;
        let mut bytes = Vec::with_capacity(2 * PAGE);
        file.take(2 * PAGE as u64)
            .read_to_end(&mut bytes)
            .map_err(read_error)?;
        let (first, second) = bytes.split_at_checked(PAGE).unwrap_or((&bytes, &[]));
        decode_superblock(first, second, volume, replica)
            .map(|(_, superblock)| superblock)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    fn release(mut self: Box<Self>) -> Result<bool, PoolError> {
        // A volume may have been removed since the last refresh.
        self.store.invalidate();
        self.query_lvm()?;
        let others = self
            .view
            .others
            .iter()
            .filter(|lv| lv.has(thin_volumes::STOR_TAG));
        let mut remaining = self.view.replicas.values().flat_map(Pair::parts).chain(others);
        if let Some(first) = remaining.next() {
            return Err(ThinError::NotEmpty {
                group: self.store.group.clone(),
                pool: self.store.pool.clone(),
                volume: first.name.clone(),
                more: remaining.count(),
            }
            .into());
        }
        tracing::debug!(pool = self.name, "releasing the thin pool");
        destroy::release_pool(&self.store, &destroy::wipe_ends)?;
        Ok(true)
    }
}
