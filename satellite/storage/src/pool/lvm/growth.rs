//! The growth of a thin pool: on request, and automatically before it fills.
//!
//! ```text
//! new disks ──► in the VG ──► grown disks resized ──► metadata extended ──► data extended
//! ```
//!
//! Each step starts from what LVM reports, so an interrupted extension can be repeated. No step reads a volume, so
//! all work while the pool is full. An extension that fails takes its new disks out of the group again.

use std::time::{Duration, Instant};

use super::create::is_pool;
use super::destroy::{DiskOps, was_created_for};
use super::dm_status::ThinPoolStatus;
use super::health::check_no_missing_disks;
use super::report::{self, Lv, Pv};
use super::thin_volumes::ThinStore;
use super::{Device, ThinError, layout, new_disks};
use crate::pool::disk::links::is_same_device;
use crate::pool::subprocess::CommandError;

/// Stor doubles the metadata of its own pools at this usage in percent, before the health check warns.
const AUTOMATIC_PERCENT: u64 = 70;
/// An extension also doubles metadata of which this many percent are used. LVM's policy starts here at the earliest.
const HALF_FULL_PERCENT: u64 = 50;
/// An automatic step that has changed nothing is repeated after this time, or when the usage changes.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);
/// The start of a disk, before LVM's metadata area.
const PV_HEADER_BYTES: u64 = 1 << 20;

/// A request to extend a pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Extension {
    /// Identifies the request.
    pub revision: u64,
    /// The disks to add.
    pub devices: Vec<Device>,
    /// The size that the data must have. Without one, the pool takes the new space of added and grown disks.
    pub size: Option<u64>,
}

impl Extension {
    fn names(&self, disk: &Pv) -> bool {
        let mut paths = self.devices.iter().map(|device| &device.path);
        paths.any(|path| is_same_device(path, &disk.path))
    }
}

fn percent((used, all): (u64, u64)) -> u64 {
    used.saturating_mul(100) / all.max(1)
}

impl ThinStore {
    /// Performs an extension. `status` is the pool's current one.
    pub(super) fn extend_pool(
        &self,
        extension: &Extension,
        status: &ThinPoolStatus,
        disks: DiskOps<'_>,
    ) -> Result<(), ThinError> {
        new_disks::repeat_if_busy(|| self.extend_once(extension, status, disks))
    }

    fn extend_once(
        &self,
        extension: &Extension,
        status: &ThinPoolStatus,
        disks: DiskOps<'_>,
    ) -> Result<(), ThinError> {
        let before = self.current_pool()?;
        check_no_missing_disks(&before.group)?;
        let (known, mut new) = (self.members()?, extension.devices.clone());
        new.retain(|device| !known.iter().any(|disk| is_same_device(&disk.path, &device.path)));
        if !new.is_empty() {
            // A wipe cannot be undone, so a size that cannot be reached is refused first.
            let usable = |device: &Device| {
                let label = layout::metadata_area(device.size) + PV_HEADER_BYTES;
                before.group.in_extents(device.size.saturating_sub(label))
            };
            let free = before.group.free + new.iter().map(usable).sum::<u64>();
            let wanted = self.missing_bytes(extension, &before, free)?;
            self.check_mappable(&before, wanted.unwrap_or(free - before.group.free))?;
            let arguments = new_disks::prepare(self, &new, disks)?;
            let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
            self.change("vgextend", &arguments)?;
        }
        let is_added = |disk: &Pv| !known.iter().any(|old| old.uuid == disk.uuid);
        // The host would otherwise see a group that lacks a disk.
        self.register_disks(|disk| extension.names(disk) || is_added(disk))?;
        let members = self.members()?;
        let result = self.take_space(
            extension,
            status,
            was_created_for(&before.group, &before),
            &members,
        );
        for disk in members.iter().filter(|disk| result.is_err() && is_added(disk)) {
            self.release_disk(disk);
        }
        result
    }

    /// The bytes that the pool lacks for the requested size, if there is one. Fails if they exceed `free`.
    fn missing_bytes(&self, extension: &Extension, pool: &Lv, free: u64) -> Result<Option<u64>, ThinError> {
        match extension.size.map(|size| size.saturating_sub(pool.size)) {
            Some(wanted) if wanted > free => {
                let group = self.group.clone();
                Err(ThinError::GroupTooSmall { group, wanted, free })
            }
            wanted => Ok(wanted),
        }
    }

    /// Fails if the metadata could not map the pool with `added` more bytes. It would turn read-only before it is full.
    fn check_mappable(&self, pool: &Lv, added: u64) -> Result<(), ThinError> {
        let max = layout::max_size(pool.chunk);
        if added > 0 && pool.size.saturating_add(added) > max {
            return Err(ThinError::Unmappable {
                pool: self.qualified_name(&self.pool),
                max,
                room: max.saturating_sub(pool.size),
            });
        }
        Ok(())
    }

    /// Takes a disk out of the group, or its loss would later make the group fail. LVM refuses one that is in use.
    fn release_disk(&self, disk: &Pv) {
        let released = self
            .change("vgreduce", &[&self.group, &disk.path])
            .and_then(|()| {
                self.unregister_disks(std::slice::from_ref(disk));
                self.change("pvremove", &[&disk.path])
            });
        if let Err(error) = released {
            tracing::warn!(disk = disk.path, %error, "cannot release the disk of a failed extension");
        }
    }

    /// Extends the metadata and the data on the group's `members`.
    fn take_space(
        &self,
        extension: &Extension,
        status: &ThinPoolStatus,
        is_own: bool,
        members: &[Pv],
    ) -> Result<(), ThinError> {
        // Others may share an adopted group, so its pool takes only the space that the request is about.
        let (named, others): (Vec<_>, Vec<_>) = members.iter().partition(|disk| extension.names(disk));
        let resized = if is_own || named.is_empty() {
            named.iter().chain(&others).copied().collect()
        } else {
            named.clone()
        };
        let paths: Vec<_> = resized.iter().map(|disk| disk.path.as_str()).collect();
        let free_before = self.current_pool()?.group.free;
        self.change("pvresize", &paths)?;
        let pool = self.current_pool()?;
        let (group, free) = (&pool.group, pool.group.free);
        let new_space = named.iter().map(|disk| disk.free).sum::<u64>() + free.saturating_sub(free_before);
        let (data, room) = match self.missing_bytes(extension, &pool, free)? {
            Some(wanted) => (wanted, free - wanted),
            None if is_own => (group.room_for_data(free, pool.metadata_size, pool.chunk), free),
            None => (new_space, new_space),
        };
        self.check_mappable(&pool, data)?;
        let factor = if percent(status.metadata) >= HALF_FULL_PERCENT {
            2
        } else {
            1
        };
        let for_size = if data > 0 {
            group.metadata_for(pool.size + data, pool.chunk)
        } else {
            0
        };
        // The metadata comes first, because a pool whose metadata is full accepts no other change.
        let metadata = self.extend_metadata(&pool, for_size.max(factor * pool.metadata_size), room)?;
        let left = self.current_pool()?.group.free;
        let data = match extension.size {
            Some(_) => data,
            None if is_own => group.room_for_data(left, metadata, pool.chunk),
            None => group.in_extents(data.saturating_sub(free.saturating_sub(left))),
        };
        if data > 0 {
            let size = format!("{}b", (pool.size + data).next_multiple_of(group.extent.max(1)));
            let name = self.qualified_name(&self.pool);
            let only = if extension.size.is_none() {
                paths
            } else {
                Vec::new()
            };
            self.extend_data(&[&["--size", &size, &name], only.as_slice()].concat())?;
        }
        Ok(())
    }

    /// LVM continues the stripes of a pool. If too few disks have space for that, the new part is not striped.
    fn extend_data(&self, arguments: &[&str]) -> Result<(), CommandError> {
        match self.change("lvextend", arguments) {
            Err(CommandError::Failed { stderr, .. }) if stderr.contains("Insufficient suitable") => {
                self.change("lvextend", &[&["--stripes", "1"], arguments].concat())
            }
            result => result,
        }
    }

    /// The disks of the group.
    fn members(&self) -> Result<Vec<Pv>, ThinError> {
        let all = report::disks(&self.lvm)?.into_iter();
        Ok(all.filter(|disk| disk.group == self.group).collect())
    }

    /// The thin pool in a report that is not cached.
    fn current_pool(&self) -> Result<Lv, ThinError> {
        let all = report::volumes(&self.lvm, &self.group)?;
        let pool = all.into_iter().find(|lv| is_pool(lv, self));
        pool.ok_or_else(|| self.missing())
    }

    /// Extends the metadata towards `wanted` bytes, with at most `room` bytes of the group. Returns its size.
    fn extend_metadata(&self, pool: &Lv, wanted: u64, room: u64) -> Result<u64, ThinError> {
        let size = pool.group.grown_metadata(pool.metadata_size, wanted, room);
        if size > pool.metadata_size {
            let (bytes, name) = (format!("{size}b"), self.qualified_name(&self.pool));
            self.change("lvextend", &["--poolmetadatasize", &bytes, &name])?;
            tracing::info!(pool = name, bytes = size, "extended the metadata of a thin pool");
        }
        Ok(size)
    }
}

/// The automatic growth of one pool.
#[derive(Debug, Default)]
pub(super) struct Automatic {
    /// The usage and the free bytes of the group at the last step, and its time.
    last: Option<([u64; 3], Instant)>,
}

impl Automatic {
    /// Lets the pool grow if that is due. Returns whether it may have grown.
    pub(super) fn step(&mut self, store: &ThinStore, pool: &Lv, status: &ThinPoolStatus) -> bool {
        let is_own = was_created_for(&pool.group, pool);
        let (data, metadata, free) = (percent(status.data), percent(status.metadata), pool.group.free);
        let (is_due, state) = if is_own {
            (metadata >= AUTOMATIC_PERCENT, [0, metadata, free])
        } else {
            (data.max(metadata) >= HALF_FULL_PERCENT, [data, metadata, free])
        };
        let was_tried = |(last, at): ([u64; 3], Instant)| last == state && at.elapsed() < RETRY_INTERVAL;
        if !is_due || free == 0 || self.last.is_some_and(was_tried) {
            return false;
        }
        self.last = Some((state, Instant::now()));
        let name = store.qualified_name(&store.pool);
        let result = if is_own {
            store
                .extend_metadata(pool, 2 * pool.metadata_size, free)
                .map(drop)
        } else {
            // dmeventd would run this, but it does not watch a pool that Stor has activated.
            let policy = store.change("lvextend", &["--use-policies", &name]);
            policy.map_err(ThinError::from)
        };
        if let Err(error) = result {
            tracing::warn!(pool = name, %error, "cannot extend a thin pool automatically");
        }
        true
    }
}
