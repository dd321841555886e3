//! Staged data ([`crate::pool::staged`]) in a thin pool. A staged replica is a data volume without its tagged
//! metadata volume. A staged snapshot replica has a temporary name.

use std::path::PathBuf;

use super::ThinError;
use super::thin_volumes::{Part, ThinStore};
use crate::pool::backing::Key;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::staged::{Base, Staged, check_reserve};

/// Prepares a replica's data volume. Returns its path, or `None` if the replica is complete.
pub(crate) fn replica(
    store: &ThinStore,
    (volume, replica): Key,
    size: u64,
) -> Result<Option<PathBuf>, ThinError> {
    store.invalidate();
    let found = store.find(volume, replica)?;
    if found.is_ready() {
        return Ok(None);
    }
    let name = ThinStore::name(volume, replica, Part::Data);
    match &found.data {
        Some(data) => drop(store.activate(&[data])?),
        None => store.create_volume(&name, size)?,
    }
    if let Some(data) = store.named(&name)? {
        store.create_nodes(&[&data]);
        store.check_node(&data)?;
    }
    Ok(Some(store.node(&name)))
}

/// Gives a snapshot replica, if it exists, its temporary name. `discard` removes it afterwards.
pub(crate) fn unpublish(store: &ThinStore, key: SnapshotReplicaKey, discard: bool) -> Result<(), ThinError> {
    let name = name(key);
    let unfinished = ThinStore::unfinished(&name);
    let remove = || store.remove_if_present(&unfinished);
    if store.named(&name)?.is_some() {
        remove()?;
        store.rename(&name, &unfinished)?;
    }
    if discard { remove() } else { Ok(()) }
}

/// Creates or resumes the thin volume of a snapshot replica, and opens it.
pub(crate) fn snapshot(
    store: &ThinStore,
    key: SnapshotReplicaKey,
    size: u64,
    bases: &[Base],
) -> Result<Staged, String> {
    let describe = |error: ThinError| error.to_string();
    let (used, total) = store.status().map_err(describe)?.data;
    check_reserve(total.saturating_sub(used), total)?;
    let unfinished = ThinStore::unfinished(&name(key));
    let mut cloned = None;
    if store.named(&unfinished).map_err(describe)?.is_none() {
        // Skip a base that is smaller than the snapshot, because its clone would have to be extended.
        let fits = |base: &Base| {
            let found = store.named(&ThinStore::base_name(*base));
            matches!(found, Ok(Some(lv)) if lv.size >= size)
        };
        cloned = bases.iter().copied().find(fits);
        match cloned.map(ThinStore::base_name) {
            Some(base) => store.clone_volume(&base, &unfinished).map_err(describe)?,
            None => store.create_volume(&unfinished, size).map_err(describe)?,
        }
    }
    let created = store.named(&unfinished).map_err(describe)?;
    let lv = created.ok_or_else(|| format!("thin volume {unfinished} not found right after its creation"))?;
    store.activate(&[&lv]).map_err(describe)?;
    let lv = store.named(&unfinished).map_err(describe)?.unwrap_or(lv);
    store.create_nodes(&[&lv]);
    store.check_node(&lv).map_err(describe)?;
    let mut staged = Staged::open(store.node(&unfinished), size)?;
    staged.data = staged.data.of_thin_volume(store, unfinished);
    staged.base = cloned;
    Ok(staged)
}

/// Gives a staged snapshot replica its final name.
pub(crate) fn publish(store: &ThinStore, key: SnapshotReplicaKey) -> Result<(), ThinError> {
    let name = name(key);
    store.rename(&ThinStore::unfinished(&name), &name)
}

fn name((volume, snapshot, replica): SnapshotReplicaKey) -> String {
    ThinStore::snapshot_name(volume, snapshot, replica)
}

impl ThinStore {
    /// The name of the thin volume that holds the data of `base`.
    pub(crate) fn base_name(base: Base) -> String {
        match base {
            Base::Snapshot(key) => name(key),
            Base::Replica(volume, replica) => Self::name(volume, replica, Part::Data),
        }
    }
}
