//! Reconciliation of the snapshot replicas in an LVM thin pool. The replica server creates the thin
//! snapshots. This module inspects and deletes them.

use std::collections::BTreeMap;

use super::preparation::PREPARATIONS;
use crate::pool::lvm::ThinError;
use crate::pool::lvm::dm_status::DmStatus;
use crate::pool::lvm::exclusive_usage::{ExclusiveBytes, ExclusiveUsage};
use crate::pool::lvm::report::Lv;
use crate::pool::lvm::thin_volumes::ThinStore;
use crate::pool::snapshots::{SnapshotAction, SnapshotPresence, SnapshotReplicaKey, SnapshotTask};

/// Applies the desired action to each snapshot replica in the pool and returns its state. `exclusive` holds
/// the exclusive space of the thin volumes, where it is known.
///
/// A failure of the whole pool is returned as the outer error and not for each snapshot replica, because the
/// controllers abort a snapshot replica that is reported as failed during its creation.
pub(crate) fn reconcile(
    store: &ThinStore,
    exclusive: &ExclusiveUsage,
    work: &BTreeMap<SnapshotReplicaKey, SnapshotTask>,
) -> Result<BTreeMap<SnapshotReplicaKey, Result<SnapshotPresence, String>>, ThinError> {
    // Defer a deletion while LVM may still create the placeholder, which would be left behind.
    let mut work = work.clone();
    work.retain(|key, task| task.action != SnapshotAction::Delete || !PREPARATIONS.is_running(*key));
    let (volumes, mapped) = list_volumes(store, &work)?;
    let exclusive = exclusive.of(store, &mapped);
    let process = |(key, work): (&SnapshotReplicaKey, &SnapshotTask)| {
        let (volume, snapshot, replica) = key;
        let describe =
            |error| format!("snapshot {snapshot} of replica {replica} of volume {volume}: {error}");
        let result = reconcile_one(store, &volumes, (&mapped, &exclusive), *key, work.action);
        (*key, result.map_err(describe))
    };
    Ok(work.iter().map(process).collect())
}

/// The thin volumes of a pool by name.
type Volumes = BTreeMap<String, Lv>;

/// Lists the thin volumes. Bypasses the report cache if a snapshot replica is to be deleted or would be
/// reported as lost.
fn list_volumes(
    store: &ThinStore,
    work: &BTreeMap<SnapshotReplicaKey, SnapshotTask>,
) -> Result<(Volumes, DmStatus), ThinError> {
    let list = || -> Result<(Volumes, DmStatus), ThinError> {
        let (all, mapped) = store.volumes()?;
        let in_pool = all.into_iter().filter(|lv| lv.pool == store.pool);
        Ok((in_pool.map(|lv| (lv.name.clone(), lv)).collect(), mapped))
    };
    let (volumes, mapped) = list()?;
    let exists = |(volume, snapshot, replica): &SnapshotReplicaKey| {
        volumes.contains_key(&ThinStore::snapshot_name(*volume, *snapshot, *replica))
    };
    let can_use_cache = work.iter().all(|(key, work)| match work.action {
        SnapshotAction::Create | SnapshotAction::Rebuild => true,
        SnapshotAction::Keep => exists(key),
        SnapshotAction::Delete => false,
    });
    if can_use_cache {
        return Ok((volumes, mapped));
    }
    store.invalidate();
    list()
}

fn reconcile_one(
    store: &ThinStore,
    volumes: &Volumes,
    (mapped, exclusive): (&DmStatus, &ExclusiveBytes),
    (volume, snapshot, replica): SnapshotReplicaKey,
    action: SnapshotAction,
) -> Result<SnapshotPresence, ThinError> {
    if action == SnapshotAction::Create {
        // An existing volume with this name may be a placeholder, or left over from an earlier attempt.
        return Ok(SnapshotPresence::Missing);
    }
    let name = ThinStore::snapshot_name(volume, snapshot, replica);
    let find = |name: &str| volumes.get(name);
    let table = find(&ThinStore::table_name(&name));
    if action == SnapshotAction::Delete {
        return delete(store, &name, volumes, (mapped, exclusive));
    }
    match (find(&name), action) {
        (None, SnapshotAction::Create | SnapshotAction::Rebuild) => Ok(SnapshotPresence::Missing),
        (None, SnapshotAction::Keep | SnapshotAction::Delete) => Ok(SnapshotPresence::Lost),
        (Some(lv), _) => {
            // The table goes first, so that no reader finds the data without it.
            let parts: Vec<&Lv> = table.into_iter().chain([lv]).collect();
            store.activate(&parts)?;
            // Create the device node, because other nodes may need to read the snapshot replica.
            store.create_nodes(&parts);
            let allocated = mapped.allocated(&store.group, &lv.name).unwrap_or(0);
            let exclusive = lv.thin_id.and_then(|number| exclusive.get(&number).copied());
            let table = table
                .and_then(|table| mapped.allocated(&store.group, &table.name))
                .unwrap_or(0);
            let exclusive = exclusive.map(|exclusive| exclusive.min(allocated));
            let allocated = allocated + table;
            Ok(SnapshotPresence::Present { allocated, exclusive })
        }
    }
}

/// Removes the snapshot replica `name`. It stays present while it is being emptied.
fn delete(
    store: &ThinStore,
    name: &str,
    volumes: &Volumes,
    (mapped, exclusive): (&DmStatus, &ExclusiveBytes),
) -> Result<SnapshotPresence, ThinError> {
    let unfinished = ThinStore::unfinished(name);
    let emptying = |lv: &Lv| SnapshotPresence::Present {
        allocated: mapped.allocated(&store.group, &lv.name).unwrap_or(0),
        exclusive: None,
    };
    if let Some(table) = volumes.get(&ThinStore::table_name(name)) {
        store.remove_volume(&table.name)?;
    }
    if let Some(lv) = volumes.get(&unfinished) {
        match store.empty(lv) {
            Err(ThinError::Emptying { .. }) => return Ok(emptying(lv)),
            result => result.and_then(|()| store.remove_volume(&lv.name))?,
        }
    }
    let Some(lv) = volumes.get(name) else {
        return Ok(SnapshotPresence::Deleted);
    };
    if lv
        .thin_id
        .and_then(|number| exclusive.get(&number))
        .is_some_and(|bytes| store.needs_emptying(*bytes))
    {
        // No reader may take what remains for the snapshot.
        store.rename(name, &unfinished)?;
        return Ok(emptying(lv));
    }
    store.remove_volume(name).map(|()| SnapshotPresence::Deleted)
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::SnapshotId;
    use uuid::Uuid;

    use super::*;
    use crate::pool::lvm::fixture::{Machine, replica};

    #[test]
    fn deletion_waits_for_the_placeholder() {
        let (_machine, store) = Machine::with_replica();
        let (volume, replica) = replica();
        let key = (volume, SnapshotId(Uuid::from_u128(9)), replica);
        let name = ThinStore::snapshot_name(volume, key.1, replica);
        let (proceed, wait) = std::sync::mpsc::sync_channel(1);
        let (slow, placeholder) = (store.clone(), name.clone());
        let prepare = move || {
            wait.recv().unwrap();
            slow.create_volume(&placeholder, 1 << 20).unwrap();
            Ok(None)
        };
        PREPARATIONS.poll(key, "vg", prepare).unwrap_err();
        let (action, size) = (SnapshotAction::Delete, 1 << 20);
        let work = BTreeMap::from([(key, SnapshotTask { action, size })]);
        let scan = || reconcile(&store, &ExclusiveUsage::default(), &work).unwrap();
        assert!(scan().is_empty());
        proceed.send(()).unwrap();
        while PREPARATIONS.is_running(key) {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_eq!(scan()[&key], Ok(SnapshotPresence::Deleted));
        assert_eq!(store.named(&name).unwrap(), None);
    }

    #[test]
    fn snapshot_replicas_are_not_lost_while_volume_group_is_unavailable() {
        let (machine, store) = Machine::with_replica();
        let (volume, replica) = replica();
        let (kept, deleted) = (SnapshotId(Uuid::from_u128(1)), SnapshotId(Uuid::from_u128(2)));
        for snapshot in [kept, deleted] {
            let name = ThinStore::snapshot_name(volume, snapshot, replica);
            store.create_volume(&name, 1 << 20).unwrap();
        }
        let work = |snapshot, action| {
            (
                (volume, snapshot, replica),
                SnapshotTask {
                    action,
                    size: 1 << 20,
                },
            )
        };
        let work = BTreeMap::from([
            work(kept, SnapshotAction::Keep),
            work(deleted, SnapshotAction::Delete),
        ]);
        let scan = || reconcile(&store, &ExclusiveUsage::default(), &work);
        let key_of = |snapshot| (volume, snapshot, replica);
        // The volume group was present during the last pool scan.
        store.find(volume, replica).unwrap();
        machine.set_group_visible(false);
        std::assert_matches!(scan(), Err(ThinError::GroupMissing { .. }));
        machine.set_group_visible(true);
        machine.set_missing_disks(1);
        std::assert_matches!(scan(), Err(ThinError::MissingDisks { .. }));
        machine.set_missing_disks(0);
        let recovered = scan().unwrap();
        // The pool's metadata has not been scanned yet, so the exclusive space is unknown.
        assert!(
            matches!(
                recovered[&key_of(kept)],
                Ok(SnapshotPresence::Present { exclusive: None, .. })
            ),
            "{recovered:?}"
        );
        assert_eq!(recovered[&key_of(deleted)], Ok(SnapshotPresence::Deleted));
        // A snapshot replica that has really disappeared is reported as lost.
        store
            .remove_volume(&ThinStore::snapshot_name(volume, kept, replica))
            .unwrap();
        assert_eq!(scan().unwrap()[&key_of(kept)], Ok(SnapshotPresence::Lost));
        assert!(store.find(volume, replica).unwrap().is_ready());
    }
}
