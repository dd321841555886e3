//! Creation, growth and snapshots of replicas in a thin pool.
//!
//! Creation makes both thin volumes, writes and flushes the metadata, and then sets one tag that marks the
//! replica as existing ([`crate::pool::lvm::thin_volumes`]). The next attempt removes the leftovers of an
//! interrupted one.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Instant;

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::replica::SnapshotError;
use stor_satellite_control::failpoint;

use crate::pool::data::ReplicaData;
use crate::pool::lvm::preparation::PREPARATIONS;
use crate::pool::lvm::report::Lv;
use crate::pool::lvm::thin_volumes::{Pair, Part, ThinStore};
use crate::pool::lvm::{METADATA_FULL_PERCENT, ThinError};
use crate::pool::replica::ReplicaSpec;
use crate::pool::replica::new_metadata::NewMetadata;
use crate::pool::replica::open::{OpenError, at};

/// Creates the thin volumes if they do not exist and the spec requests it. Blocks on LVM commands.
pub(crate) fn create_if_requested(spec: &ReplicaSpec, store: &ThinStore) -> Result<(), OpenError> {
    let mut found = store.find(spec.volume, spec.replica)?;
    // Never report a replica as missing, or remove leftovers, based on a cached report.
    if !found.is_ready() && (spec.create.is_none() || found.parts().next().is_some()) {
        found = find_uncached(spec, store)?;
    }
    if found.is_ready() {
        return Ok(());
    }
    let Some(in_sync) = spec.create else {
        return Err(OpenError::Missing);
    };
    if spec.downloaded {
        // Only the metadata can be left over from an interrupted attempt.
        found.data.take().ok_or(OpenError::Missing)?;
    }
    let metadata = NewMetadata::of(spec);
    found.meta.take_if(|_| metadata.is_staged);
    store.remove(&found)?;
    let _series = store.lvm.start_series(&store.group);
    let name = |part| ThinStore::name(spec.volume, spec.replica, part);
    match spec.source {
        None if spec.downloaded => {}
        None if !in_sync && clone_relative(spec, store)? => {}
        None => store.create_volume(&name(Part::Data), spec.size)?,
        Some(snapshot) => restore(
            store,
            &spec.store.snapshot_path(snapshot),
            &name(Part::Data),
            spec.size,
        )?,
    }
    if !metadata.is_staged {
        store.create_volume(&name(Part::Meta), metadata.len)?;
    }
    for part in [Part::Data, Part::Meta] {
        store.ensure_node(&name(part))?;
    }
    metadata
        .write(&spec.meta, in_sync)
        .map_err(at("write", &spec.meta))?;
    failpoint::point("replica-meta");
    Ok(store.finish(spec.volume, spec.replica)?)
}

/// Whether the replica exists.
pub(crate) fn exists(spec: &ReplicaSpec, store: &ThinStore) -> Result<bool, ThinError> {
    Ok(store.find(spec.volume, spec.replica)?.is_ready() || find_uncached(spec, store)?.is_ready())
}

fn find_uncached(spec: &ReplicaSpec, store: &ThinStore) -> Result<Pair, ThinError> {
    store.invalidate();
    store.find(spec.volume, spec.replica)
}

/// Creates the data volume as a thin snapshot of the replica's relative, if that exists and is no larger. A thin pool
/// shares only whole volumes. The full resync then overwrites what differs.
fn clone_relative(spec: &ReplicaSpec, store: &ThinStore) -> Result<bool, OpenError> {
    let Some(relative) = &spec.relative else {
        return Ok(false);
    };
    let fits = |lv: Lv| lv.size <= spec.size.next_multiple_of(lv.group.extent.max(1));
    if !store.named(name_of(relative))?.is_some_and(fits) {
        return Ok(false);
    }
    let name = ThinStore::name(spec.volume, spec.replica, Part::Data);
    restore(store, relative, &name, spec.size)?;
    store.ensure_node(&name)?;
    // No resync covers the rest of the last extent, which a larger volume would show later.
    let zero_excess = |mut data: ReplicaData| data.resize(spec.size).and_then(|()| data.flush());
    ReplicaData::open_to_write(&spec.data)
        .and_then(zero_excess)
        .map_err(at("zero the end of", &spec.data))?;
    Ok(true)
}

fn name_of(device: &Path) -> &str {
    device.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// Creates a replica's data volume as a thin snapshot of the volume `from`, and extends it to the volume's size.
fn restore(store: &ThinStore, from: &Path, name: &str, size: u64) -> Result<(), ThinError> {
    store.clone_volume(name_of(from), name)?;
    match store.named(name)? {
        Some(created) => store.extend(&created, size),
        // The volume was removed right after its creation. The next check of the replica detects this.
        None => Ok(()),
    }
}

/// Extends a replica's data volume to the size in the spec.
pub(crate) fn grow(spec: &ReplicaSpec, store: &ThinStore) -> Result<(), ThinError> {
    let name = ThinStore::name(spec.volume, spec.replica, Part::Data);
    match store.named(&name)? {
        Some(lv) => store.extend(&lv, spec.size),
        // The next write detects the missing volume.
        None => Ok(()),
    }
}

/// A snapshot starts only if one twentieth of the pool is free. See [`crate::pool::file::snapshot`].
const RESERVE_DIVISOR: u64 = 20;

/// Checks whether a snapshot can be created without delay. Writes are not quiesced yet. The first check starts
/// creating the placeholder, and the engine repeats the check until that is done. No check waits for LVM,
/// because an unresponsive replica is treated as failed.
pub(crate) fn check_snapshot(
    store: &ThinStore,
    volume: VolumeId,
    snapshot: SnapshotId,
    replica: ReplicaId,
    prepare_table: impl FnOnce() -> Result<(), SnapshotError> + Send + 'static,
) -> Result<(), SnapshotError> {
    let (group, store) = (&store.group, store.clone());
    PREPARATIONS.poll((volume, snapshot, replica), group, move || {
        let _series = store.lvm.start_series(&store.group);
        check_space(&store)?;
        prepare_table()?;
        let name = ThinStore::snapshot_name(volume, snapshot, replica);
        let size = store.active_size(&ThinStore::name(volume, replica, Part::Data));
        size.and_then(|size| replace(&store, &name, || store.create_volume(&name, size)))
            .map_err(|error| log_failure(&store, &error))?;
        // If this fails, `create_snapshot` tries again and reports the error.
        Ok(store.vacate(&name).ok())
    })
}

fn check_space(store: &ThinStore) -> Result<(), SnapshotError> {
    let status = store.status().map_err(|error| log_failure(store, &error))?;
    let (used, all) = status.data;
    let (meta_used, meta_all) = status.metadata;
    let full = all.saturating_sub(used) < all / RESERVE_DIVISOR
        || meta_used.saturating_mul(100) >= meta_all.saturating_mul(METADATA_FULL_PERCENT);
    if full { Err(SnapshotError::NoSpace) } else { Ok(()) }
}

/// Creates the snapshot while writes wait. Uses the placeholder if possible, and otherwise a much slower LVM
/// command: for example, if the satellite has restarted or the replica has grown since the check. Either way,
/// the snapshot is durable on return.
//= docs/dev/replication.md#S2
pub(crate) fn create_snapshot(
    store: &ThinStore,
    volume: VolumeId,
    snapshot: SnapshotId,
    replica: ReplicaId,
) -> Result<(), SnapshotError> {
    let key = (volume, snapshot, replica);
    if PREPARATIONS.is_running(key) {
        // The preparation would replace the snapshot with an empty volume.
        return Err(SnapshotError::Unknown);
    }
    let origin = ThinStore::name(volume, replica, Part::Data);
    let name = ThinStore::snapshot_name(volume, snapshot, replica);
    if PREPARATIONS.has_succeeded(key) {
        let start = Instant::now();
        let vacated = PREPARATIONS
            .take_vacated(key)
            .map_or_else(|| store.vacate(&name), Ok);
        match vacated.and_then(|vacated| store.snapshot_into(&origin, &name, vacated)) {
            Ok(()) => {
                tracing::info!(%volume, %replica, %snapshot, elapsed = ?start.elapsed(), "thin snapshot created");
                return Ok(());
            }
            Err(error) => tracing::warn!(
                pool = %store.path().display(), name, %error,
                "cannot use the placeholder of a snapshot; writes wait for LVM instead"
            ),
        }
    } else {
        // The table of an earlier attempt may be inactive, and therefore still sealed.
        store
            .remove_if_present(&ThinStore::table_name(&name))
            .map_err(|error| log_failure(store, &error))?;
    }
    replace(store, &name, || store.clone_volume(&origin, &name)).map_err(|error| log_failure(store, &error))
}

/// Runs `create`, which creates the thin volume `name`. Replaces a volume that an earlier attempt has left.
fn replace(
    store: &ThinStore,
    name: &str,
    create: impl Fn() -> Result<(), ThinError>,
) -> Result<(), ThinError> {
    create().or_else(|error| match store.named(name) {
        Ok(Some(_)) => store.remove_volume(name).and_then(|()| create()),
        Ok(None) | Err(_) => Err(error),
    })
}

fn log_failure(store: &ThinStore, error: &ThinError) -> SnapshotError {
    tracing::warn!(pool = %store.path().display(), %error, "cannot create a snapshot");
    SnapshotError::Failed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use stor_replication::ids::{CacheId, Lineage};
    use uuid::Uuid;

    use super::*;
    use crate::pool::lvm::fixture::{Machine, TIMEOUT, at_each_step, create_pool, create_replica, replica};
    use crate::pool::store::ReplicaStore;

    const KINDS: &[&str] = &["before", "after"];
    const SNAPSHOT: SnapshotId = SnapshotId(Uuid::from_u128(4));

    fn spec(store: &ThinStore, volume: VolumeId, size: u64) -> ReplicaSpec {
        let (_, replica) = replica();
        ReplicaSpec {
            volume,
            replica,
            data: store.device(volume, replica, Part::Data),
            meta: store.device(volume, replica, Part::Meta),
            store: ReplicaStore::new(Uuid::nil(), crate::pool::store::Location::Thin(store.clone())),
            size,
            lineage: Lineage(Uuid::from_u128(3)),
            create: None,
            source: None,
            relative: None,
            downloaded: false,
            fills_from: None,
            format: None,
            checksums: None,
            cache: CacheId::default(),
            snapshots: BTreeSet::new(),
        }
    }

    fn with_replica(store: &ThinStore) {
        create_pool(store);
        create_replica(store).unwrap();
    }

    #[test]
    fn interrupted_snapshot_creation_completes_on_retry() {
        let (volume, replica) = replica();
        let work = |store: &ThinStore| {
            let result = create_snapshot(store, volume, SNAPSHOT, replica);
            result.map_err(|error| ThinError::Mapper(std::io::Error::other(format!("{error:?}"))))
        };
        assert_eq!(at_each_step(KINDS, with_replica, work), 1);
    }

    #[test]
    fn snapshot_is_not_created_while_its_placeholder_is() {
        let (_machine, store) = Machine::with_replica();
        let (volume, replica) = replica();
        let snapshot = SnapshotId(Uuid::from_u128(5));
        let (_proceed, wait) = std::sync::mpsc::sync_channel::<()>(1);
        let prepare = move || wait.recv().map(|()| None).map_err(|_| SnapshotError::Failed);
        PREPARATIONS
            .poll((volume, snapshot, replica), "blocked", prepare)
            .unwrap_err();
        assert_eq!(
            create_snapshot(&store, volume, snapshot, replica),
            Err(SnapshotError::Unknown)
        );
    }

    #[test]
    fn unusable_placeholder_is_replaced_by_lvm_snapshot() {
        let (machine, store) = Machine::with_replica();
        let (volume, replica) = replica();
        let key = (volume, SnapshotId(Uuid::from_u128(6)), replica);
        // The fake LVM creates no devices.
        store
            .create_volume(&ThinStore::snapshot_name(volume, key.1, replica), 4096)
            .unwrap();
        PREPARATIONS.poll(key, "vg", || Ok(None)).unwrap_err();
        while !PREPARATIONS.has_succeeded(key) {
            std::thread::yield_now();
        }
        create_snapshot(&store, volume, key.1, replica).unwrap();
        assert!(
            machine
                .commands()
                .ends_with(&["lvremove", "lvcreate"].map(str::to_owned))
        );
    }

    #[test]
    fn interrupted_restore_and_grow_complete_on_retry() {
        let (volume, number) = replica();
        let with_snapshot = |store: &ThinStore| {
            with_replica(store);
            create_snapshot(store, volume, SNAPSHOT, number).unwrap();
        };
        let (new_volume, size) = (VolumeId(Uuid::from_u128(8)), 4 << 20);
        let restored = |store: &ThinStore| {
            let found = store.find(new_volume, number)?;
            if found.is_ready() {
                return Ok(());
            }
            store.remove(&found)?;
            let name = |part| ThinStore::name(new_volume, number, part);
            restore(
                store,
                &store.snapshot_device(volume, SNAPSHOT, number),
                &name(Part::Data),
                size,
            )?;
            store.create_volume(&name(Part::Meta), 1 << 20)?;
            store.finish(new_volume, number)
        };
        assert_eq!(at_each_step(KINDS, with_snapshot, restored), 4);
        let grown = |store: &ThinStore| grow(&spec(store, volume, size), store);
        assert_eq!(at_each_step(KINDS, with_replica, grown), 1);
    }

    #[test]
    fn stale_lvm_report_does_not_mark_replica_missing() {
        let (machine, store) = Machine::with_replica();
        let (volume, replica) = replica();
        let spec = spec(&store, volume, 1 << 20);
        store.remove(&store.find(volume, replica).unwrap()).unwrap();
        std::assert_matches!(create_if_requested(&spec, &store), Err(OpenError::Missing));
        // Create the replica through another handle, so that this handle's cache is not invalidated.
        create_replica(&machine.store(TIMEOUT)).unwrap();
        assert!(!store.find(volume, replica).unwrap().is_ready());
        create_if_requested(&spec, &store).unwrap();
        assert!(exists(&spec, &store).unwrap());
    }
}
