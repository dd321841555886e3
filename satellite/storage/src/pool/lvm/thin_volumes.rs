//! Naming, creation, lookup and removal of the thin volumes of replicas.
//!
//! ```text
//! VG/stor.<volume id>.r<replica>.data   volume data
//! VG/stor.<volume id>.r<replica>.meta   superblock, maps, checksum table
//!     tags on .meta: stor.ready     both volumes are complete; without it they are leftovers
//!                    stor.deleted   deletion has started
//! ```
//!
//! A replica exists while its `.meta` volume is tagged `stor.ready` and not `stor.deleted`. Each tag is set
//! by a single change of LVM's metadata, so a crash never leaves a partial replica that appears complete.

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_device::device_mapper;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::ThinError;
use super::command::Lvm;
use super::create::is_pool;
use super::dm_status::{DmStatus, ThinPoolStatus, mapped_name};
use super::health::check_pool_disks;
use super::report::Lv;
use super::suspend_lock::SuspendLock;
use crate::pool::subprocess::CommandError;

/// Tag of every LVM object that belongs to Stor.
pub const STOR_TAG: &str = "stor";
const READY: &str = "stor.ready";
const DELETED: &str = "stor.deleted";
/// Name suffix of a volume that is still being created.
const UNFINISHED: &str = "unfinished";
/// Name suffix of the checksum table of a snapshot replica.
const TABLE: &str = "sums";

/// One of the two thin volumes of a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Part {
    /// The volume's data.
    Data,
    /// Superblock and maps.
    Meta,
}

/// An LVM thin pool that stores replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ThinStore {
    /// Runs the LVM commands.
    pub lvm: Lvm,
    /// Volume group.
    pub group: String,
    /// Thin pool in the volume group.
    pub pool: String,
}

/// The thin volumes of a replica. Either may be missing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pair {
    /// See [`Part::Data`].
    pub data: Option<Lv>,
    /// See [`Part::Meta`].
    pub meta: Option<Lv>,
}

impl Pair {
    /// Whether the replica is complete and not being deleted.
    pub fn is_ready(&self) -> bool {
        self.meta
            .as_ref()
            .is_some_and(|meta| meta.has(READY) && !meta.has(DELETED))
    }

    /// Whether the deletion of the replica has started.
    pub fn is_deleted(&self) -> bool {
        self.meta.as_ref().is_some_and(|meta| meta.has(DELETED))
    }

    /// The volumes that exist.
    pub fn parts(&self) -> impl Iterator<Item = &Lv> {
        self.data.iter().chain(&self.meta)
    }
}

impl ThinStore {
    /// The path that identifies the pool in `pool list`. It is unique among the pools of a node.
    pub fn path(&self) -> PathBuf {
        Path::new("/dev").join(&self.group).join(&self.pool)
    }

    /// Name of a replica's volume.
    pub fn name(volume: VolumeId, replica: ReplicaId, part: Part) -> String {
        let end = match part {
            Part::Data => "data",
            Part::Meta => "meta",
        };
        format!("stor.{}.r{replica}.{end}", volume.0.simple())
    }

    /// The device of a replica's volume.
    pub fn device(&self, volume: VolumeId, replica: ReplicaId, part: Part) -> PathBuf {
        self.node(&Self::name(volume, replica, part))
    }

    /// The device of a snapshot replica.
    pub fn snapshot_device(&self, volume: VolumeId, snapshot: SnapshotId, replica: ReplicaId) -> PathBuf {
        self.node(&Self::snapshot_name(volume, snapshot, replica))
    }

    /// The volume name of a snapshot replica.
    pub fn snapshot_name(volume: VolumeId, snapshot: SnapshotId, replica: ReplicaId) -> String {
        format!("stor.{}.s{}.r{replica}", volume.0.simple(), snapshot.0.simple())
    }

    /// The temporary name of a snapshot replica while it is rebuilt from another one.
    pub fn unfinished(name: &str) -> String {
        format!("{name}.{UNFINISHED}")
    }

    /// The name of the checksum table of the snapshot replica `name`.
    pub fn table_name(name: &str) -> String {
        format!("{name}.{TABLE}")
    }

    /// The device of a volume.
    pub fn node(&self, name: &str) -> PathBuf {
        Path::new("/dev").join(&self.group).join(name)
    }

    pub(super) fn qualified_name(&self, name: &str) -> String {
        format!("{}/{name}", self.group)
    }

    /// Runs an LVM command that changes the pool's volume group.
    pub(super) fn change(&self, command: &str, arguments: &[&str]) -> Result<(), CommandError> {
        self.lvm.change(&self.group, command, arguments)
    }

    /// Invalidates the group's cached report. Call this before concluding that a volume does not exist.
    pub fn invalidate(&self) {
        self.lvm.invalidate(&self.group);
    }

    /// LVM's report and the device-mapper status for the pool's volume group. Cheap if nothing has changed:
    /// see [`super::report_cache`].
    ///
    /// Fails if the pool is not in the report or has missing disks, because the report may then omit volumes
    /// that exist.
    pub fn volumes(&self) -> Result<(Vec<Lv>, DmStatus), ThinError> {
        let mapped = self.lvm.mapped(&self.group)?;
        let all = self.lvm.volumes(&self.group, &mapped, |all| self.check(all))?;
        Ok((all, mapped))
    }

    fn check(&self, all: &[Lv]) -> Result<(), ThinError> {
        match all.iter().find(|lv| is_pool(lv, self)) {
            Some(pool) => check_pool_disks(pool, all),
            None => Err(self.missing()),
        }
    }

    /// The error for a report that lacks the pool.
    pub(super) fn missing(&self) -> ThinError {
        ThinError::GroupMissing {
            group: self.group.clone(),
            pool: self.pool.clone(),
        }
    }

    /// Looks up a replica's volumes.
    pub fn find(&self, volume: VolumeId, replica: ReplicaId) -> Result<Pair, ThinError> {
        let (all, _) = self.volumes()?;
        let find = |part| {
            let name = Self::name(volume, replica, part);
            all.iter().find(|lv| lv.name == name).cloned()
        };
        let pair = Pair {
            data: find(Part::Data),
            meta: find(Part::Meta),
        };
        // Never modify a volume with the same name in another pool of the group.
        if let Some(lv) = pair.parts().find(|lv| lv.pool != self.pool) {
            return Err(ThinError::WrongPool {
                volume: self.qualified_name(&lv.name),
                pool: self.qualified_name(&lv.pool),
            });
        }
        Ok(pair)
    }

    /// Creates an empty, writable thin volume.
    pub fn create_volume(&self, name: &str, size: u64) -> Result<(), ThinError> {
        let size = format!("{size}b");
        let arguments = [
            "--wipesignatures",
            "n",
            "--type",
            "thin",
            "--virtualsize",
            &size,
            "--thinpool",
            &self.pool,
            "--name",
            name,
            "--addtag",
            STOR_TAG,
            &self.group,
        ];
        Ok(self.change("lvcreate", &arguments)?)
    }

    /// Creates a thin snapshot that shares all chunks with `from`. The two volumes are independent
    /// afterwards.
    pub fn clone_volume(&self, from: &str, name: &str) -> Result<(), ThinError> {
        let _lock = SuspendLock::acquire(self, from);
        let from = self.qualified_name(from);
        let arguments = [
            "--snapshot",
            "--setactivationskip",
            "n",
            "--name",
            name,
            "--addtag",
            STOR_TAG,
            &from,
        ];
        Ok(self.change("lvcreate", &arguments)?)
    }

    /// Extends a volume to `size` bytes. Does nothing if it is already large enough.
    pub fn extend(&self, lv: &Lv, size: u64) -> Result<(), ThinError> {
        if lv.size >= size {
            return Ok(());
        }
        let size = format!("{size}b");
        let _lock = SuspendLock::acquire(self, &lv.name);
        Ok(self.change("lvextend", &["--size", &size, &self.qualified_name(&lv.name)])?)
    }

    /// Renames a volume.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), ThinError> {
        Ok(self.change("lvrename", &[&self.group, from, to])?)
    }

    /// Removes an existing volume.
    pub fn remove_volume(&self, name: &str) -> Result<(), ThinError> {
        Ok(self.change("lvremove", &[&self.qualified_name(name)])?)
    }

    pub(crate) fn remove_if_present(&self, name: &str) -> Result<(), ThinError> {
        self.named(name)?.map_or(Ok(()), |_| self.remove_volume(name))
    }

    /// Makes sure that a volume of at least `size` bytes exists, is active and has its node.
    pub(crate) fn ensure_volume(&self, name: &str, size: u64) -> Result<(), ThinError> {
        // The volume is usually new, and a report takes as long as its creation.
        if let Err(error) = self.create_volume(name, size) {
            let lv = self.named(name)?.ok_or(error)?;
            self.activate(&[&lv])?;
            self.extend(&lv, size)?;
        }
        self.ensure_node(name)
    }

    /// Makes sure that an active volume has its node. It asks the kernel first, because after a change, a report of LVM
    /// takes almost as long as the change.
    pub(crate) fn ensure_node(&self, name: &str) -> Result<(), ThinError> {
        let mapped = device_mapper::with_table(&mapped_name(&self.group, name));
        if mapped.is_ok_and(|mapped| self.is_node_of(name, mapped.device)) {
            return Ok(());
        }
        let lv = self.named(name)?.ok_or_else(|| ThinError::Node {
            path: self.node(name),
            volume: self.qualified_name(name),
        })?;
        self.create_nodes(&[&lv]);
        self.check_node(&lv)
    }

    /// Looks up a volume in the pool by name.
    pub fn named(&self, name: &str) -> Result<Option<Lv>, ThinError> {
        let (all, _) = self.volumes()?;
        Ok(all.into_iter().find(|lv| lv.name == name && lv.pool == self.pool))
    }

    /// The space usage and health of the pool.
    pub fn status(&self) -> Result<ThinPoolStatus, ThinError> {
        Ok(self.mapped()?.1)
    }

    /// The device-mapper status of the group's volumes and of the pool. Retries if the pool is not found,
    /// because it briefly has no table while another command changes it.
    pub fn mapped(&self) -> Result<(DmStatus, ThinPoolStatus), ThinError> {
        for retries_left in (0..STATUS_ATTEMPTS).rev() {
            let mapped = self.lvm.mapped(&self.group)?;
            if let Some(status) = mapped.pool(&self.group, &self.pool) {
                return Ok((mapped, status));
            }
            if retries_left > 0 {
                std::thread::sleep(STATUS_RETRY_INTERVAL);
            }
        }
        Err(ThinError::Inactive {
            group: self.group.clone(),
            pool: self.pool.clone(),
        })
    }

    /// Marks both volumes of a replica as complete. The replica exists from this point.
    pub fn finish(&self, volume: VolumeId, replica: ReplicaId) -> Result<(), ThinError> {
        let name = self.qualified_name(&Self::name(volume, replica, Part::Meta));
        Ok(self.change("lvchange", &["--addtag", READY, &name])?)
    }

    /// Removes the existing volumes of a replica. The replica must not be open. Idempotent, including after a
    /// crash partway through.
    pub fn remove(&self, pair: &Pair) -> Result<(), ThinError> {
        if let Some(meta) = pair.meta.as_ref().filter(|_| pair.is_ready()) {
            self.change(
                "lvchange",
                &["--addtag", DELETED, &self.qualified_name(&meta.name)],
            )?;
        }
        pair.data.iter().try_for_each(|data| self.empty(data))?;
        for lv in pair.parts() {
            self.change("lvremove", &[&self.qualified_name(&lv.name)])?;
        }
        Ok(())
    }

    /// Activates the inactive volumes among `volumes`. Returns whether any were activated.
    pub fn activate(&self, volumes: &[&Lv]) -> Result<bool, ThinError> {
        let (pool, volumes): (Vec<&Lv>, Vec<_>) = volumes.iter().partition(|lv| is_pool(lv, self));
        let is_down = pool.iter().any(|pool| !pool.active);
        if is_down {
            self.lvm
                .activate_pool(&self.group, &self.qualified_name(&self.pool))?;
        }
        let inactive = volumes.iter().filter(|lv| !lv.active);
        let inactive: Vec<_> = inactive.map(|lv| self.qualified_name(&lv.name)).collect();
        for batch in inactive.chunks(MAX_VOLUMES_PER_COMMAND) {
            let names = batch.iter().map(String::as_str);
            let all: Vec<_> = ["--activate", "y"].into_iter().chain(names).collect();
            self.change("lvchange", &all)?;
        }
        Ok(is_down || !inactive.is_empty())
    }

    /// Creates or corrects the nodes in /dev.
    pub fn create_nodes(&self, volumes: &[&Lv]) {
        if volumes.iter().all(|lv| self.has_node(lv)) {
            return;
        }
        // The command may fail because of unrelated devices. Each node is verified before use.
        if let Err(error) = self.change("vgmknodes", &[&self.group]) {
            tracing::debug!(%error, "cannot create the device nodes in /dev");
        }
    }

    /// Whether the node in /dev has this volume's device number.
    fn has_node(&self, lv: &Lv) -> bool {
        lv.device
            .is_some_and(|(major, minor)| self.is_node_of(&lv.name, rustix::fs::makedev(major, minor)))
    }

    fn is_node_of(&self, name: &str, device: u64) -> bool {
        fs::metadata(self.node(name))
            .is_ok_and(|node| node.file_type().is_block_device() && node.rdev() == device)
    }

    /// Fails if the volume's node in /dev is missing or refers to a different device.
    pub fn check_node(&self, lv: &Lv) -> Result<(), ThinError> {
        if lv.active && self.has_node(lv) {
            return Ok(());
        }
        Err(ThinError::Node {
            path: self.node(&lv.name),
            volume: self.qualified_name(&lv.name),
        })
    }

    /// The bytes allocated to a replica in the pool.
    pub fn allocated(&self, mapped: &DmStatus, pair: &Pair) -> u64 {
        pair.parts()
            .filter_map(|lv| mapped.allocated(&self.group, &lv.name))
            .sum()
    }
}

/// The number of attempts to find a pool in the device-mapper status.
const STATUS_ATTEMPTS: u32 = 6;
const STATUS_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Maximum number of volumes in one command, chosen to stay far below the command line limit.
pub(super) const MAX_VOLUMES_PER_COMMAND: usize = 256;

/// Parses the name of a replica's thin volume.
pub fn parse_replica_name(name: &str) -> Option<(VolumeId, ReplicaId, Part)> {
    let mut words = name.strip_prefix("stor.")?.split('.');
    let volume = VolumeId(Uuid::try_parse(words.next()?).ok()?);
    let replica = ReplicaId(words.next()?.strip_prefix('r')?.parse().ok()?);
    let part = match words.next()? {
        "data" => Part::Data,
        "meta" => Part::Meta,
        _ => return None,
    };
    words.next().is_none().then_some((volume, replica, part))
}

/// Parses the name of a snapshot replica's thin volume, complete or unfinished, or of its table.
pub fn parse_snapshot_name(name: &str) -> Option<(VolumeId, SnapshotId, ReplicaId)> {
    let name = match name.rsplit_once('.') {
        Some((rest, UNFINISHED | TABLE)) => rest,
        _ => name,
    };
    let mut words = name.strip_prefix("stor.")?.split('.');
    let volume = VolumeId(Uuid::try_parse(words.next()?).ok()?);
    let snapshot = SnapshotId(Uuid::try_parse(words.next()?.strip_prefix('s')?).ok()?);
    let replica = ReplicaId(words.next()?.strip_prefix('r')?.parse().ok()?);
    words.next().is_none().then_some((volume, snapshot, replica))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_names_round_trip() {
        let (volume, replica) = (VolumeId(Uuid::from_u128(0x0c49)), ReplicaId(12));
        for part in [Part::Data, Part::Meta] {
            let name = ThinStore::name(volume, replica, part);
            assert_eq!(parse_replica_name(&name), Some((volume, replica, part)), "{name}");
            assert!(name.len() <= 54, "{name}");
        }
        let snapshot = SnapshotId(Uuid::from_u128(3));
        let snapshot_name = ThinStore::snapshot_name(volume, snapshot, replica);
        assert_eq!(
            (
                parse_replica_name(&snapshot_name),
                parse_snapshot_name(&snapshot_name)
            ),
            (None, Some((volume, snapshot, replica)))
        );
        let unfinished = ThinStore::unfinished(&snapshot_name);
        assert_eq!(
            parse_snapshot_name(&unfinished),
            Some((volume, snapshot, replica))
        );
        assert_eq!(
            parse_snapshot_name(&ThinStore::table_name(&snapshot_name)),
            Some((volume, snapshot, replica))
        );
        assert!(unfinished.len() <= 100, "{unfinished}");
        for other in [
            "thin",
            "stor.x.r1.data",
            "stor.00000000000000000000000000000c49.r1.data.more",
            "stor.1.r1.data",
        ] {
            assert_eq!(parse_replica_name(other), None, "{other}");
        }
    }

    #[test]
    fn replica_exists_between_ready_and_deleted_tags() {
        let meta = |tags: &[&str]| Pair {
            data: None,
            meta: Some(Lv {
                tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
                ..Lv::default()
            }),
        };
        assert!(!meta(&[STOR_TAG]).is_ready());
        assert!(meta(&[STOR_TAG, READY]).is_ready());
        assert!(!meta(&[STOR_TAG, READY, DELETED]).is_ready());
        assert!(meta(&[STOR_TAG, READY, DELETED]).is_deleted());
        assert!(!Pair::default().is_ready());
    }
}
