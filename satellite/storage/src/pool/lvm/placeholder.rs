//! Thin snapshots without an LVM command while writes wait.
//!
//! LVM first creates an empty thin volume, the *placeholder*, which reserves a name and a thin device id. The
//! kernel later deletes that thin device and creates the snapshot under the same id. LVM's metadata and the
//! pool's transaction id do not change, so this works in pools that Stor shares with other users of LVM.
//!
//! ```text
//!   step                                      a crash after it leaves
//!   1. detach the placeholder's table         a volume that fails all I/O
//!   2. delete its thin device                 a volume that cannot be activated
//!   3. suspend the origin                     also a suspended origin, which `crash_recovery` resumes
//!   4. create the snapshot, which commits     a complete snapshot that nobody has recorded
//!   5. resume the origin, restore the table
//! ```
//!
//! Only steps 3 to 5 run while writes wait. Step 2 commits the pool's metadata too, which takes seconds on a busy disk.
//!
//! `lvremove` removes the volume in each of these states. Nothing reads or activates it before the catalogue
//! has recorded the snapshot replica.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use stor_device::device_mapper::{self, Mapped, Target};
use stor_satellite_control::failpoint;

use super::ThinError;
use super::dm_status::mapped_name;
use super::suspend_lock::SuspendLock;
use super::thin_delta::thin_id;
use super::thin_volumes::ThinStore;

/// The unit of lengths in the device mapper.
const SECTOR: u64 = 512;
/// The target of a placeholder without a thin device.
const DETACHED: &str = "error";

/// A placeholder after step 2, with the table that it had before. It can be filled only once.
#[derive(PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Vacated(Mapped);

impl ThinStore {
    /// The size of an active volume in bytes, according to the kernel.
    pub fn active_size(&self, name: &str) -> Result<u64, ThinError> {
        let table = device_mapper::table(&mapped_name(&self.group, name)).map_err(ThinError::Mapper)?;
        Ok(sectors(&table).saturating_mul(SECTOR))
    }

    /// Deletes the thin device of the active volume `placeholder`. After an error, the volume may be unusable.
    pub(super) fn vacate(&self, placeholder: &str) -> io::Result<Vacated> {
        let (_pin, pool, placeholder) = self.pin(placeholder)?;
        let (id, table) = thin_target(&pool, &placeholder).map_err(io::Error::other)?;
        // The kernel does not delete a thin device that a table refers to.
        let detached = Target {
            sectors: table.sectors,
            kind: DETACHED.to_owned(),
            status: String::new(),
        };
        device_mapper::replace_table(&placeholder.name, &detached)?;
        failpoint::point("placeholder-detached");
        device_mapper::message(&pool.name, &format!("delete {id}"))?;
        failpoint::point("placeholder-deleted");
        Ok(Vacated(placeholder))
    }

    /// Fills `placeholder` with a durable snapshot of the open volume `origin`. After an error, the placeholder must
    /// be removed.
    pub(super) fn snapshot_into(&self, origin: &str, placeholder: &str, vacated: Vacated) -> io::Result<()> {
        let _lock = SuspendLock::try_acquire(self, origin).ok_or(io::ErrorKind::ResourceBusy)?;
        let (_pin, pool, placeholder) = self.pin(placeholder)?;
        let origin = device_mapper::with_table(&mapped_name(&self.group, origin))?;
        let (origin_id, id, table) =
            validate(&pool, &origin, &placeholder, vacated).map_err(io::Error::other)?;
        // Writes resume at any time if the engine aborts. One that is in flight during `create_snap` could be
        // lost from the origin.
        device_mapper::suspend(&origin.name)?;
        failpoint::point("origin-suspended");
        let created = device_mapper::message(&pool.name, &format!("create_snap {id} {origin_id}"));
        device_mapper::resume(&origin.name).and(created)?;
        failpoint::point("placeholder-filled");
        device_mapper::replace_table(&placeholder.name, &table)
    }

    /// Opens the placeholder, and returns the tables of the pool and the placeholder. LVM does not remove an open
    /// volume, so it cannot give the thin device id to another one.
    fn pin(&self, placeholder: &str) -> io::Result<(File, Mapped, Mapped)> {
        let pin = File::open(self.node(placeholder))?;
        let pool = device_mapper::with_table(&format!("{}-tpool", mapped_name(&self.group, &self.pool)))?;
        let placeholder = device_mapper::with_table(&mapped_name(&self.group, placeholder))?;
        if placeholder.device != pin.metadata()?.rdev() {
            return Err(io::Error::other(
                "the placeholder's node in /dev refers to another device",
            ));
        }
        Ok((pin, pool, placeholder))
    }
}

fn sectors(table: &[Target]) -> u64 {
    table.iter().map(|target| target.sectors).sum()
}

/// Returns the thin device id and the target of a volume that can be changed now.
fn thin_target<'a>(pool: &Mapped, volume: &'a Mapped) -> Result<(u64, &'a Target), &'static str> {
    match (thin_id(&volume.targets, pool.device), volume.targets.first()) {
        _ if pool.suspended || volume.suspended => {
            Err("another command has suspended the volume or the pool")
        }
        (Some(id), Some(table)) => Ok((id, table)),
        _ => Err("the replica or the placeholder is not a plain thin volume of the pool"),
    }
}

/// Returns the thin device ids of the origin and the placeholder, and the placeholder's own target.
fn validate(
    pool: &Mapped,
    origin: &Mapped,
    placeholder: &Mapped,
    Vacated(before): Vacated,
) -> Result<(u64, u64, Target), &'static str> {
    let (origin_id, _) = thin_target(pool, origin)?;
    let (id, table) = thin_target(pool, &before)?;
    let is_detached = matches!(&placeholder.targets[..], [target] if target.kind == DETACHED);
    if !is_detached || placeholder.device != before.device {
        Err("the placeholder has been replaced")
    } else if table.sectors < sectors(&origin.targets) {
        Err("the replica has grown")
    } else {
        Ok((origin_id, id, table.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thin(device: u64, sectors: u64, parameters: &str) -> Mapped {
        let target = Target {
            sectors,
            kind: "thin".to_owned(),
            status: parameters.to_owned(),
        };
        Mapped {
            device,
            targets: vec![target],
            ..Mapped::default()
        }
    }

    #[test]
    fn only_a_vacated_placeholder_of_the_pool_that_fits_is_used() {
        let pool = Mapped {
            device: rustix::fs::makedev(253, 2),
            ..Mapped::default()
        };
        let ids = |origin: &Mapped, now: &Mapped, before: Mapped| {
            let found = validate(&pool, origin, now, Vacated(before));
            found.ok().map(|(origin_id, id, _)| (origin_id, id))
        };
        let (mut origin, mut now) = (thin(10, 64, "253:2 1"), thin(11, 64, "253:2 8"));
        assert_eq!(ids(&origin, &now, thin(11, 64, "253:2 7")), None, "filled");
        now.targets[0].kind = DETACHED.to_owned();
        assert_eq!(ids(&origin, &now, thin(11, 64, "253:2 7")), Some((1, 7)));
        assert_eq!(
            ids(&origin, &now, thin(12, 64, "253:2 7")),
            None,
            "another device"
        );
        assert_eq!(ids(&origin, &now, thin(11, 64, "253:3 7")), None, "another pool");
        assert_eq!(ids(&origin, &now, thin(11, 32, "253:2 7")), None, "too small");
        origin.suspended = true;
        assert_eq!(ids(&origin, &now, thin(11, 64, "253:2 7")), None);
    }
}
