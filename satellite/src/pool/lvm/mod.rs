//! Pools of kind `lvm-thin`: an LVM thin pool in which each replica has two thin volumes.
//!
//! ```text
//! VG       tags: stor, stor.made (its disks were given to Stor), stor.making (not complete yet)
//! VG/POOL  tags: stor, stor.id=…, stor.node=…, stor.pool=…, stor.cluster=…   whose pool it is
//! ```
//!
//! The tags are to a thin pool what `stor-pool.json` is to a directory: they keep two nodes or pools apart, and tell
//! a pool that is away from one that was never made. A volume group that Stor did not make is refused unless the
//! pool was made with consent to it. The truth about space is the kernel's.

#[cfg(test)]
mod away_tests;
pub mod command;
mod config;
pub mod crash_recovery;
mod create;
#[cfg(test)]
mod create_tests;
mod destroy;
pub mod dm_status;
mod error;
pub mod exclusive_usage;
mod filter;
mod health;
pub mod report;
mod report_cache;
#[cfg(test)]
pub(crate) mod tests;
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
use super::backing::{Backing, Key, Room};
use super::disk::diskseq::{self, Drive};
use super::disk::fingerprint::Consent;
use super::disk::identity::Identity;
use super::probe::Snapshots;
use super::subprocess::CommandError;
use super::write_cache_id::Cache;
use super::{FULL_BELOW, Opener, PoolError, PoolSpec, Usage};
use command::Lvm;
pub use create::was_refused;
use dm_status::{Fill, Mapped};
use thin_volumes::{Pair, Part, ThinRoom, owner};

/// Nothing new is put into a pool whose metadata is fuller than this, in percent: when it is full, the pool is
/// read-only and its replicas fail.
pub const METADATA_FULL_PERCENT: u64 = 90;

/// What is asked of a thin pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Thin {
    /// Volume group.
    pub group: String,
    /// Thin pool in it.
    pub pool: String,
    /// Disks to make it of, if it has to be made.
    pub devices: Vec<Device>,
    /// It was never seen ready: it may be made.
    pub make: bool,
    /// Consent to a volume group that Stor did not make.
    pub adopt: bool,
}

impl Thin {
    fn room(&self, lvm: &Lvm) -> ThinRoom {
        ThinRoom {
            lvm: lvm.clone(),
            group: self.group.clone(),
            pool: self.pool.clone(),
        }
    }
}

/// A disk, as it was seen when it was chosen.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    /// `/dev/…`.
    pub path: String,
    /// Bytes.
    pub size: u64,
    /// As the device says.
    pub model: String,
    /// As the device says.
    pub serial: String,
    /// What else was known of it; nothing, if an older version chose it.
    pub identity: Option<Identity>,
    /// To overwrite what is on it.
    pub consent: Option<Consent>,
}

/// Goes on with giving up a thin pool that was made of disks, wherever that was cut short.
pub fn give_up_rest(spec: &PoolSpec, thin: &Thin, lvm: &Lvm, opener: &Opener) -> Result<(), ThinError> {
    let room = thin.room(lvm);
    destroy::unmake_rest(&room, spec, thin, opener, destroy::Disks::real())
}

/// What is in a thin pool, as last looked at.
#[derive(Debug, Default)]
struct View {
    pool: Lv,
    replicas: BTreeMap<Key, Pair>,
    /// What else is in the pool: snapshots, and what is not ours.
    others: Vec<Lv>,
    /// A volume that is in its group and not in it.
    beside: Option<Lv>,
    mapped: Mapped,
    fill: Fill,
}

/// A thin pool that was found good.
#[derive(Debug)]
pub struct ThinPool {
    name: String,
    path: PathBuf,
    room: ThinRoom,
    id: Uuid,
    view: View,
    /// Why LVM has said nothing at the last look; the view is then what it said before.
    silent: Option<Arc<CommandError>>,
    drives: Vec<Drive>,
}

impl ThinPool {
    /// Checks the thin pool and takes it; makes it where that is asked for and was never done.
    pub fn open(spec: &PoolSpec, thin: &Thin, lvm: &Lvm, opener: &Opener) -> Result<Self, PoolError> {
        let room = thin.room(lvm);
        create::make_if_asked(&room, thin, spec, opener, destroy::Disks::real())?;
        let id = create::take(&room, thin, spec, opener)?;
        let mut pool = Self {
            name: spec.name.clone(),
            path: spec.path.clone(),
            room,
            id,
            view: View::default(),
            silent: None,
            drives: Vec::new(),
        };
        pool.room.forget();
        pool.look()?;
        pool.drives = pool.drives_now();
        Ok(pool)
    }

    /// Looks anew.
    fn look(&mut self) -> Result<(), ThinError> {
        self.ask_lvm()?;
        // After LVM's word: that may have taken its time.
        (self.view.mapped, self.view.fill) = self.room.mapped()?;
        Ok(())
    }

    fn ask_lvm(&mut self) -> Result<(), ThinError> {
        self.silent = None;
        match self.room.volumes() {
            Ok((all, before)) => {
                self.room.mend(&all, &before)?;
                self.sort(all);
            }
            // With what it said before, the kernel's word is enough to see the pool fill up.
            Err(ThinError::Command(error)) if !self.view.pool.name.is_empty() => {
                self.silent = Some(Arc::new(error));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Takes in what LVM says of the group.
    fn sort(&mut self, all: Vec<Lv>) {
        self.view.replicas.clear();
        self.view.others.clear();
        self.view.beside = None;
        for lv in all {
            if lv.name == self.room.pool {
                self.view.pool = lv;
            } else if lv.pool != self.room.pool {
                if !create::is_hidden(&lv.name) {
                    self.view.beside = Some(lv);
                }
            } else if let Some((volume, replica, part)) = owner(&lv.name) {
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

    /// The drives that the thin pool is on, below all that is mapped.
    fn drives_now(&self) -> Vec<Drive> {
        self.device().map(diskseq::below).unwrap_or_default()
    }

    fn device(&self) -> Option<u64> {
        let (major, minor) = self.view.pool.device?;
        Some(rustix::fs::makedev(major, minor))
    }

    fn is_ours(&self) -> Result<(), PoolError> {
        let found = self.view.pool.tagged("stor.id").unwrap_or_default();
        if found == self.id.to_string() {
            return Ok(());
        }
        Err(ThinError::Exchanged {
            group: self.room.group.clone(),
            pool: self.room.pool.clone(),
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

    fn room(&self) -> Room {
        Room::Thin(self.room.clone())
    }

    fn snapshots(&self) -> Snapshots {
        Snapshots::Thin
    }

    fn cache(&self, boot: &str, before: Option<&Cache>) -> (CacheId, Option<Cache>) {
        // In this order: what joins the pool after the look has to be known to have been there before it.
        let device = self.device();
        let paths = device.map(diskseq::paths_below).unwrap_or_default();
        let now = (diskseq::latest(), self.drives_now(), paths);
        let disks = device.map(diskseq::disks_below).unwrap_or_default();
        let before = before.map(|before| before.in_drives(&now.1, &disks));
        let cache = Cache::next(before.as_ref(), boot, self.id, now, Drive::is_there);
        (cache.id, Some(cache))
    }

    fn is_in_place(&self) -> bool {
        self.drives_now() == self.drives
    }

    fn usage(&mut self) -> Result<Usage, PoolError> {
        self.look()?;
        let (used, all) = self.view.fill.data;
        let capacity = self.view.pool.size;
        let chunk = capacity.checked_div(all).unwrap_or(0);
        let (meta_used, meta_all) = self.view.fill.metadata;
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

    fn occupant(&self) -> Option<String> {
        let pool = &self.view.pool;
        let inside = self.view.others.iter().find(|lv| !lv.has(thin_volumes::OURS));
        let other = inside.or(self.view.beside.as_ref())?;
        destroy::is_made_for(&pool.group, pool).then(|| self.room.full(&other.name))
    }

    fn obstacle(&self, usage: Usage) -> Option<PoolError> {
        let (group, pool) = (self.room.group.clone(), self.room.pool.clone());
        if let Err(error) = self.is_ours() {
            return Some(error);
        }
        if let Some(error) = &self.silent {
            return Some(ThinError::Command(CommandError::Shared(Arc::clone(error))).into());
        }
        let fill = &self.view.fill;
        let error = if let Some(broken) = self.room.broken(fill) {
            broken
        } else if let Some(full) = self.room.metadata_full(fill) {
            full
        } else if usage.free < FULL_BELOW {
            let free = usage.free;
            ThinError::Full { group, pool, free }
        } else if self.view.pool.group.missing > 0 {
            let count = self.view.pool.group.missing;
            ThinError::OthersMissing { group, pool, count }
        } else {
            return None;
        };
        Some(error.into())
    }

    fn finish_deletions(&mut self) -> Result<usize, PoolError> {
        let begun: Vec<_> = self
            .view
            .replicas
            .values()
            .filter(|pair| pair.is_deleted())
            .collect();
        for pair in &begun {
            self.room.remove(pair)?;
        }
        let finished = begun.len();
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
        if self.room.activate(&before.iter().collect::<Vec<_>>())? {
            self.look()?;
        }
        let mut now = parts(&self.view);
        // A pool that has volumes has no node of its own.
        now.retain(|lv| lv.name != self.room.pool);
        self.room.make_nodes(&now.iter().collect::<Vec<_>>());
        Ok(())
    }

    fn is_made(&self, key: Key) -> bool {
        self.view.replicas.get(&key).is_some_and(Pair::is_ready)
    }

    fn prepare(&mut self, key: Key) -> Result<u64, PoolError> {
        let Some(pair) = self.view.replicas.get(&key).filter(|pair| pair.is_ready()) else {
            // The server makes it, or finds it missing.
            return Ok(0);
        };
        for lv in pair.parts() {
            self.room.check_node(lv)?;
        }
        Ok(self.room.allocated(&self.view.mapped, pair))
    }

    fn delete(&mut self, key: Key) -> Result<(), PoolError> {
        // Whatever is there of it, also of what was cut short.
        self.room.forget();
        let pair = self.room.find(key.0, key.1)?;
        self.room.remove(&pair)?;
        self.view.replicas.remove(&key);
        Ok(())
    }

    fn list(&self) -> Result<Vec<Key>, PoolError> {
        let ready = self.view.replicas.iter().filter(|(_, pair)| pair.is_ready());
        Ok(ready.map(|(key, _)| *key).collect())
    }

    fn superblock(&self, (volume, replica): Key) -> Result<Superblock, String> {
        let told = |error: ThinError| error.to_string();
        let pair = self.room.find(volume, replica).map_err(told)?;
        let metas: Vec<_> = pair.meta.iter().collect();
        self.room.activate(&metas).map_err(told)?;
        let path = self.room.device(volume, replica, Part::Meta);
        let cannot = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
        let file = std::fs::File::open(&path).map_err(cannot)?;
        let mut bytes = Vec::with_capacity(2 * PAGE);
        file.take(2 * PAGE as u64)
            .read_to_end(&mut bytes)
            .map_err(cannot)?;
        let (first, second) = bytes.split_at_checked(PAGE).unwrap_or((&bytes, &[]));
        decode_superblock(first, second, volume, replica)
            .map(|(_, superblock)| superblock)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    fn retire(mut self: Box<Self>) -> Result<bool, PoolError> {
        // Something may have been removed since the last look.
        self.room.forget();
        self.ask_lvm()?;
        let others = self.view.others.iter().filter(|lv| lv.has(thin_volumes::OURS));
        let mut left = self.view.replicas.values().flat_map(Pair::parts).chain(others);
        if let Some(first) = left.next() {
            return Err(ThinError::NotEmpty {
                group: self.room.group.clone(),
                pool: self.room.pool.clone(),
                volume: first.name.clone(),
                more: left.count(),
            }
            .into());
        }
        tracing::debug!(pool = self.name, "the thin pool is given up");
        destroy::unmake(&self.room, &destroy::wipe_ends)?;
        Ok(true)
    }
}
