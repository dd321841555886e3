//! As [`super::file_pool`], in a thin pool: thin snapshots. They are made by the replica server; here they are looked at and
//! removed.

use std::collections::BTreeMap;

use super::file_pool::{CopyWork, Found};
use crate::desired::snapshots::{CopyKey, CopyWish};
use crate::pool::lvm::ThinError;
use crate::pool::lvm::dm_status::Mapped;
use crate::pool::lvm::exclusive_usage::{Own, OwnSpace};
use crate::pool::lvm::report::Lv;
use crate::pool::lvm::thin_volumes::ThinRoom;

/// Does what is wanted of the copies in the pool and tells what there is. `own`: what volumes have to themselves, as far as that
/// is known. An error says nothing of any copy: the controllers give up what is said to have failed while it is being made.
pub(crate) fn look(
    room: &ThinRoom,
    own: &OwnSpace,
    work: &BTreeMap<CopyKey, CopyWork>,
) -> Result<BTreeMap<CopyKey, Result<Found, String>>, ThinError> {
    let (all, mapped) = all(room, work)?;
    let own = own.of(room, &mapped);
    let one = |(key, work): (&CopyKey, &CopyWork)| {
        let (volume, snapshot, replica) = key;
        let told = |error| format!("snapshot {snapshot} of replica {replica} of volume {volume}: {error}");
        let done = one(room, &all, (&mapped, &own), *key, work.wish);
        (*key, done.map_err(told))
    };
    Ok(work.iter().map(one).collect())
}

/// The volumes there are. What is to go, or would be given up for not being there, is looked for anew.
fn all(room: &ThinRoom, work: &BTreeMap<CopyKey, CopyWork>) -> Result<(Vec<Lv>, Mapped), ThinError> {
    let (all, mapped) = room.volumes()?;
    let is_there = |(volume, snapshot, replica): &CopyKey| {
        let name = ThinRoom::copy_name(*volume, *snapshot, *replica);
        all.iter().any(|lv| lv.name == name && lv.pool == room.pool)
    };
    let is_sure = work.iter().all(|(key, work)| match work.wish {
        CopyWish::Make | CopyWish::Recopy => true,
        CopyWish::Keep => is_there(key),
        CopyWish::Delete => false,
    });
    if is_sure {
        return Ok((all, mapped));
    }
    room.forget();
    room.volumes()
}

fn one(
    room: &ThinRoom,
    all: &[Lv],
    (mapped, own): (&Mapped, &Own),
    (volume, snapshot, replica): CopyKey,
    wish: CopyWish,
) -> Result<Found, ThinError> {
    if wish == CopyWish::Make {
        // Whatever has its name may be of an earlier attempt.
        return Ok(Found::Missing);
    }
    let name = ThinRoom::copy_name(volume, snapshot, replica);
    if wish == CopyWish::Delete {
        let unfinished = ThinRoom::unfinished(&name);
        if all.iter().any(|lv| lv.name == unfinished && lv.pool == room.pool) {
            room.discard(&unfinished)?;
        }
    }
    let found = all.iter().find(|lv| lv.name == name && lv.pool == room.pool);
    match (found, wish) {
        (Some(lv), CopyWish::Delete) => {
            room.discard(&lv.name)?;
            Ok(Found::Deleted)
        }
        (None, CopyWish::Delete) => Ok(Found::Deleted),
        (None, CopyWish::Make | CopyWish::Recopy) => Ok(Found::Missing),
        (None, CopyWish::Keep) => Ok(Found::Lost),
        (Some(lv), CopyWish::Make | CopyWish::Recopy | CopyWish::Keep) => {
            if !lv.active {
                room.activate(&[lv])?;
            }
            // Other nodes may have to read it.
            room.make_nodes(&[lv]);
            let allocated = mapped.allocated(&room.group, &lv.name).unwrap_or(0);
            let own = lv.number.and_then(|number| own.get(&number).copied());
            let own = own.map(|own| own.min(allocated));
            Ok(Found::There { allocated, own })
        }
    }
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::SnapshotId;
    use uuid::Uuid;

    use super::*;
    use crate::pool::lvm::tests::{Machine, replica};

    #[test]
    fn copies_are_not_given_up_because_lvm_does_not_show_their_group() {
        let (machine, room) = Machine::with_replica();
        let (volume, replica) = replica();
        let (kept, deleted) = (SnapshotId(Uuid::from_u128(1)), SnapshotId(Uuid::from_u128(2)));
        for snapshot in [kept, deleted] {
            let name = ThinRoom::copy_name(volume, snapshot, replica);
            room.carve(&name, 1 << 20).unwrap();
        }
        let work = |snapshot, wish| ((volume, snapshot, replica), CopyWork { wish, size: 1 << 20 });
        let work = BTreeMap::from([work(kept, CopyWish::Keep), work(deleted, CopyWish::Delete)]);
        let found = || look(&room, &OwnSpace::default(), &work);
        let of = |snapshot| (volume, snapshot, replica);
        // It was there when the pool was looked at.
        room.find(volume, replica).unwrap();
        machine.shows_group(false);
        assert!(matches!(found(), Err(ThinError::Gone { .. })));
        machine.shows_group(true);
        machine.lacks(1);
        assert!(matches!(found(), Err(ThinError::MissingDisks { .. })));
        machine.lacks(0);
        let back = found().unwrap();
        // Nobody walked through the pool's metadata yet.
        assert!(
            matches!(back[&of(kept)], Ok(Found::There { own: None, .. })),
            "{back:?}"
        );
        assert_eq!(back[&of(deleted)], Ok(Found::Deleted));
        // One that is gone by itself is.
        room.discard(&ThinRoom::copy_name(volume, kept, replica)).unwrap();
        assert_eq!(found().unwrap()[&of(kept)], Ok(Found::Lost));
        assert!(room.find(volume, replica).unwrap().is_ready());
    }
}
