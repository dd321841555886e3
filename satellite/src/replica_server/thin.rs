//! Making a replica in a thin pool.
//!
//! Both thin volumes are made, the metadata is written and flushed, and then one tag says that the replica is
//! there ([`crate::pool::lvm::thin_volumes`]). What an attempt that was cut short has left is removed by the next.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::io::pwrite;
use stor_device::{Buf, blockdev};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::metadata_format::PAGE;
use stor_replication::replica::SnapshotError;

use super::ReplicaSpec;
use super::open::{OpenError, at, first_pages};
use crate::failpoint;
use crate::pool::lvm::thin_volumes::{Pair, Part, ThinRoom};
use crate::pool::lvm::{METADATA_FULL_PERCENT, ThinError};

/// Makes the volumes, if asked and needed. Takes LVM's time.
pub(super) fn make_if_asked(spec: &ReplicaSpec, room: &ThinRoom) -> Result<(), OpenError> {
    let mut found = room.find(spec.volume, spec.replica)?;
    // Nothing is told to be missing, or removed as a leftover, by what LVM said a while ago.
    if !found.is_ready() && (spec.create.is_none() || found.parts().next().is_some()) {
        found = find_anew(spec, room)?;
    }
    if found.is_ready() {
        return Ok(());
    }
    let Some(in_sync) = spec.create else {
        return Err(OpenError::Missing);
    };
    room.remove(&found)?;
    let (pages, whole) = first_pages(spec, in_sync);
    let name = |part| ThinRoom::name(spec.volume, spec.replica, part);
    match &spec.source {
        None => room.carve(&name(Part::Data), spec.size)?,
        Some(copy) => restore(room, copy, &name(Part::Data), spec.size)?,
    }
    room.carve(&name(Part::Meta), whole)?;
    let made = room.find(spec.volume, spec.replica)?;
    let parts: Vec<_> = made.parts().collect();
    room.make_nodes(&parts);
    for part in parts {
        room.check_node(part)?;
    }
    write(&spec.meta, &pages).map_err(at("write", &spec.meta))?;
    failpoint::point("replica-meta");
    Ok(room.finish(spec.volume, spec.replica)?)
}

/// Whether the replica is there.
pub(super) fn exists(spec: &ReplicaSpec, room: &ThinRoom) -> Result<bool, ThinError> {
    Ok(room.find(spec.volume, spec.replica)?.is_ready() || find_anew(spec, room)?.is_ready())
}

fn find_anew(spec: &ReplicaSpec, room: &ThinRoom) -> Result<Pair, ThinError> {
    room.forget();
    room.find(spec.volume, spec.replica)
}

/// Makes a replica's first data of a copy for a snapshot: a snapshot of that, as large as the volume is.
fn restore(room: &ThinRoom, copy: &Path, name: &str, size: u64) -> Result<(), ThinError> {
    let from = copy
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    room.share(from, name)?;
    match room.named(name)? {
        Some(made) => room.extend(&made, size),
        // It was just made; whoever took it away is found out about when the replica is looked at.
        None => Ok(()),
    }
}

/// Makes a replica's data as large as its volume is to be.
pub(super) fn grow(spec: &ReplicaSpec, room: &ThinRoom) -> Result<(), ThinError> {
    let name = ThinRoom::name(spec.volume, spec.replica, Part::Data);
    match room.named(&name)? {
        Some(lv) => room.extend(&lv, spec.size),
        // Its absence is found out about by whoever writes to it.
        None => Ok(()),
    }
}

/// Of the pool's space, this part must be left for a snapshot to be begun: see [`crate::snapshot::create`].
const RESERVE: u64 = 20;

/// Whether a copy for a snapshot could be made; removes one that an earlier attempt made. Writers are not held yet.
pub(super) fn may_copy(
    room: &ThinRoom,
    volume: VolumeId,
    snapshot: SnapshotId,
    replica: ReplicaId,
) -> Result<(), SnapshotError> {
    // Of the kernel: LVM may have to wait for another command, and a replica that does not answer is taken for dead.
    let (mapped, fill) = room.mapped().map_err(|error| told(room, &error))?;
    let (used, all) = fill.data;
    let (meta_used, meta_all) = fill.metadata;
    let full = all.saturating_sub(used) < all / RESERVE
        || meta_used.saturating_mul(100) >= meta_all.saturating_mul(METADATA_FULL_PERCENT);
    if full {
        return Err(SnapshotError::NoSpace);
    }
    let copy = ThinRoom::copy_name(volume, snapshot, replica);
    if mapped.allocated(&room.group, &copy).is_none() {
        return Ok(());
    }
    room.discard(&copy).map_err(|error| told(room, &error))
}

/// Makes the copy, by one command: writers wait for it, and for those of other replicas whose disks LVM changes one after the
/// other. LVM has the kernel flush what is under way and makes it durable.
//= docs/replication.md#S2
pub(super) fn copy(
    room: &ThinRoom,
    volume: VolumeId,
    snapshot: SnapshotId,
    replica: ReplicaId,
) -> Result<(), SnapshotError> {
    let name = ThinRoom::copy_name(volume, snapshot, replica);
    let make = || room.share(&ThinRoom::name(volume, replica, Part::Data), &name);
    // One that is not active was not seen when it was asked whether a copy could be made; and an attempt that nobody waits for
    // any more may have come to its end since.
    let made = make().or_else(|error| match room.named(&name) {
        Ok(Some(_)) => room.discard(&name).and_then(|()| make()),
        Ok(None) | Err(_) => Err(error),
    });
    made.map_err(|error| told(room, &error))
}

fn told(room: &ThinRoom, error: &ThinError) -> SnapshotError {
    tracing::warn!(pool = %room.path().display(), %error, "no copy for a snapshot");
    SnapshotError::Failed
}

fn write(path: &Path, pages: &[u8]) -> std::io::Result<()> {
    let device = blockdev::open_exclusive(path)?;
    let mut buf = Buf::new(pages.len().next_multiple_of(PAGE));
    buf.iter_mut().zip(pages).for_each(|(to, from)| *to = *from);
    let mut done = 0;
    while let Some(rest) = buf.get(done..).filter(|rest| !rest.is_empty()) {
        match pwrite(device.as_fd(), rest, done as u64)? {
            0 => return Err(std::io::ErrorKind::WriteZero.into()),
            count => done += count,
        }
    }
    device.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use stor_replication::ids::{CacheId, Lineage};
    use uuid::Uuid;

    use super::*;
    use crate::pool::backing::Room;
    use crate::pool::lvm::tests::{LIMIT, Machine, at_each_step, make_pool, make_replica, replica};

    const KINDS: &[&str] = &["before", "after"];
    const SNAPSHOT: SnapshotId = SnapshotId(Uuid::from_u128(4));

    fn spec(room: &ThinRoom, volume: VolumeId, size: u64) -> ReplicaSpec {
        let (_, replica) = replica();
        ReplicaSpec {
            volume,
            replica,
            data: room.device(volume, replica, Part::Data),
            meta: room.device(volume, replica, Part::Meta),
            room: Room::Thin(room.clone()),
            size,
            lineage: Lineage(Uuid::from_u128(3)),
            create: None,
            source: None,
            cache: CacheId::default(),
            snapshots: BTreeSet::new(),
        }
    }

    fn with_replica(room: &ThinRoom) {
        make_pool(room);
        make_replica(room).unwrap();
    }

    #[test]
    fn a_copy_for_a_snapshot_that_was_cut_short_is_made_by_doing_it_again() {
        let (volume, replica) = replica();
        let work = |room: &ThinRoom| {
            let made = copy(room, volume, SNAPSHOT, replica);
            made.map_err(|error| ThinError::Mapper(std::io::Error::other(format!("{error:?}"))))
        };
        assert_eq!(at_each_step(KINDS, with_replica, work), 1);
    }

    #[test]
    fn a_restore_and_a_growth_that_were_cut_short_come_to_the_same_end() {
        let (volume, number) = replica();
        let with_copy = |room: &ThinRoom| {
            with_replica(room);
            copy(room, volume, SNAPSHOT, number).unwrap();
        };
        let (made, size) = (VolumeId(Uuid::from_u128(8)), 4 << 20);
        let restored = |room: &ThinRoom| {
            let found = room.find(made, number)?;
            if found.is_ready() {
                return Ok(());
            }
            room.remove(&found)?;
            let name = |part| ThinRoom::name(made, number, part);
            restore(
                room,
                &room.copy(volume, SNAPSHOT, number),
                &name(Part::Data),
                size,
            )?;
            room.carve(&name(Part::Meta), 1 << 20)?;
            room.finish(made, number)
        };
        assert_eq!(at_each_step(KINDS, with_copy, restored), 4);
        let grown = |room: &ThinRoom| grow(&spec(room, volume, size), room);
        assert_eq!(at_each_step(KINDS, with_replica, grown), 1);
    }

    #[test]
    fn a_replica_is_not_missing_by_what_lvm_said_a_while_ago() {
        let (machine, room) = Machine::with_replica();
        let (volume, replica) = replica();
        let spec = spec(&room, volume, 1 << 20);
        room.remove(&room.find(volume, replica).unwrap()).unwrap();
        assert!(matches!(make_if_asked(&spec, &room), Err(OpenError::Missing)));
        // By somebody whose changes nobody hears of here.
        make_replica(&machine.room(LIMIT)).unwrap();
        assert!(!room.find(volume, replica).unwrap().is_ready());
        make_if_asked(&spec, &room).unwrap();
        assert!(exists(&spec, &room).unwrap());
    }
}
