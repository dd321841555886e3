//! Deletion and garbage collection for one volume, without locks.
//!
//! A collection lists the packs first and the manifests afterwards. A writer creates its manifest before its
//! packs, and checks the manifest that it copied after writing the copy. So every listed pack that is still
//! needed belongs to a manifest that the collection finds.
//!
//! That argument needs complete listings, and servers do list an unreadable directory as empty. A collection
//! therefore reads the volume's records first, and deletes no pack unless it has read the manifest of each, or
//! has its packs from the [inventory](crate::inventory).

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use crate::error::{Error, ErrorKind, Result, best_effort, unless_damaged};
use crate::format::names::{ManifestName, PackId, Role};
use crate::format::records;
use crate::history::{Records, named_records};
use crate::index;
use crate::inventory::Inventory;
use crate::record::BackupName;
use crate::volume::{DAMAGE, PACKS, Volume};

const CONCURRENT_DELETIONS: usize = 16;
/// Limits how often the manifests are listed while other operations change them.
const MAX_LISTINGS: usize = 16;

pub(crate) async fn delete(volume: &Volume, backups: &[(BackupName, Uuid)]) -> Result<()> {
    let Some((first, _)) = backups.first() else {
        return Ok(());
    };
    // The backup's own manifest tests the listing while nothing has changed yet.
    if let Some(record) = unless_damaged(volume.record(first).await)?.flatten() {
        let name = records::manifest_of(&record)?;
        if !volume
            .manifests()
            .await?
            .iter()
            .any(|(listed, _)| *listed == name)
        {
            require_absent(volume, name, first).await?;
        }
    }
    delete_records(volume, backups).await?;
    if volume.id.is_nil() {
        return Ok(());
    }
    for _ in 0..MAX_LISTINGS {
        let listed = volume.manifests().await?;
        delete_manifests(volume, &listed, backups, None).await?;
        // A running backup may have written its record just before it lost its manifest.
        if !delete_records(volume, backups).await? {
            break;
        }
    }
    collect(volume, &first.volume).await
}

/// Fails if a manifest that was not listed exists.
async fn require_absent(volume: &Volume, name: ManifestName, backup: &BackupName) -> Result<()> {
    if volume.has_manifest(name).await? {
        let message =
            format!("the target's listing omits the manifest of backup {backup}, so no data was deleted");
        return Err(
            Error::unavailable(message).with_remedy("check the disks and file permissions of the server")
        );
    }
    Ok(())
}

/// Returns whether any of the records existed.
async fn delete_records(volume: &Volume, backups: &[(BackupName, Uuid)]) -> Result<bool> {
    let mut found = false;
    for (backup, snapshot) in backups {
        volume.progress().step()?;
        let is_selected = match unless_damaged(volume.record(backup).await)? {
            Some(record) => record.is_some_and(|record| record.description.snapshot_id == *snapshot),
            None => true,
        };
        if is_selected {
            volume.store.delete(&records::key(backup)).await?;
            found = true;
        }
    }
    Ok(found)
}

/// Deletes the listed manifests and checkpoints of these backups. Returns whether there were any.
pub(crate) async fn delete_manifests(
    volume: &Volume,
    listed: &[(ManifestName, bool)],
    backups: &[(BackupName, Uuid)],
    except: Option<ManifestName>,
) -> Result<bool> {
    let mut found = false;
    for &(name, _) in listed {
        let is_candidate = backups.iter().any(|(_, snapshot)| *snapshot == name.snapshot);
        if !is_candidate || name.role == Role::Hold || Some(name) == except {
            continue;
        }
        // A snapshot has several backups if its volume was renamed between them.
        let manifest = unless_damaged(volume.read_manifest(name).await)?.flatten();
        if manifest.is_none_or(|manifest| backups.contains(&(manifest.backup, name.snapshot))) {
            volume.delete_manifest(name).await?;
            found = true;
        }
    }
    Ok(found)
}

/// Deletes expired manifests, and all objects that no manifest needs. `name` is the name of the volume.
pub(crate) async fn collect(volume: &Volume, name: &str) -> Result<()> {
    let mut garbage: BTreeSet<PackId> = volume.packs().await?.into_iter().map(|(pack, _)| pack).collect();
    // A marker is written before its repairs, so this order finds the marker of every listed repair.
    let repairs = volume.repairs().await?;
    let markers = volume.damage().await?;
    garbage.extend(&markers);
    let (known, inventory) = named_records(volume, name).await?;
    let examine = async {
        let live = retain_unreferenced(volume, &known, &inventory, &mut garbage).await?;
        require_manifests(volume, &known, &live).await.map(|()| live)
    };
    let live: BTreeSet<BackupName> = match examine.await {
        Err(error) if error.kind() == ErrorKind::Damaged => {
            tracing::warn!(%error, "keeping all packs of the volume until the damaged backup is deleted");
            return Ok(());
        }
        other => other?.into_values().collect(),
    };
    // Repairs without any marker mean that the markers were not found.
    if markers.is_subset(&garbage) && (!markers.is_empty() || live.is_empty()) {
        delete_all(volume, repairs.iter().map(|id| volume.repair_key(id)).collect()).await?;
    }
    let deleted = known.iter().filter(|(backup, _)| !live.contains(backup));
    let mut stale: Vec<String> = deleted.map(|(backup, _)| records::key(backup)).collect();
    stale.extend(
        markers
            .intersection(&garbage)
            .map(|pack| volume.key(DAMAGE, pack)),
    );
    let garbage: Vec<PackId> = garbage.into_iter().collect();
    for packs in garbage.chunks(1024) {
        delete_all(volume, packs.iter().map(|pack| volume.key(PACKS, pack)).collect()).await?;
        let marked = packs.iter().filter(|pack| markers.contains(pack));
        let keys = marked.map(|pack| volume.key(DAMAGE, pack)).collect();
        delete_all(volume, keys).await?;
    }
    // A full target must still be able to delete.
    best_effort(
        "update the index",
        index::update(&volume.store, volume.id, Vec::new(), stale).await,
    );
    best_effort("update the inventory", inventory.store(volume).await);
    Ok(())
}

/// Fails unless the manifest of every backup that still exists is among `live`.
async fn require_manifests(
    volume: &Volume,
    known: &Records,
    live: &BTreeMap<ManifestName, BackupName>,
) -> Result<()> {
    for (backup, record) in known {
        match record {
            Err(error) if !live.values().any(|owner| owner == backup) => return Err(error.clone()),
            Ok(Some(record)) => {
                let name = records::manifest_of(record)?;
                // A concurrent deletion removes the record before the manifest.
                if !live.contains_key(&name) && volume.record(backup).await?.as_ref() == Some(record) {
                    require_absent(volume, name, backup).await?;
                    return Err(Error::damaged(format!(
                        "the manifest of backup {backup} is missing"
                    )));
                }
            }
            Ok(None) | Err(_) => {}
        }
    }
    Ok(())
}

async fn delete_all(volume: &Volume, keys: Vec<String>) -> Result<()> {
    let deletions = stream::iter(keys).map(|key| async move {
        volume.progress().step()?;
        volume.store.delete(&key).await
    });
    deletions
        .buffer_unordered(CONCURRENT_DELETIONS)
        .try_collect()
        .await
}

/// Removes from `packs` those that a live manifest needs. Returns these manifests with their backups.
async fn retain_unreferenced(
    volume: &Volume,
    known: &Records,
    inventory: &Inventory,
    packs: &mut BTreeSet<PackId>,
) -> Result<BTreeMap<ManifestName, BackupName>> {
    // A server may report the records in an unreadable directory as absent. A readable one rules that out.
    let has_readable = |name: &str| {
        known
            .iter()
            .any(|(backup, record)| backup.volume == name && matches!(record, Ok(Some(_))))
    };
    let (mut read, mut previous) = (inventory.manifests(), None);
    for pack in inventory.needed_packs() {
        packs.remove(&pack);
    }
    for _ in 0..MAX_LISTINGS {
        let listed = volume.manifests().await?;
        // A listing is not atomic, and can miss both a manifest and its successor. Two equal listings cannot.
        if previous.as_ref() == Some(&listed) && listed.iter().all(|(name, _)| read.contains_key(name)) {
            return Ok(read);
        }
        for &(name, is_expired) in &listed {
            volume.progress().step()?;
            if read.contains_key(&name) {
                continue;
            }
            if is_expired && name.role != Role::Complete {
                volume.delete_manifest(name).await?;
                continue;
            }
            let Some(manifest) = volume.read_manifest(name).await? else {
                continue;
            };
            if is_expired
                && has_readable(&manifest.backup.volume)
                && let Some(record) = unless_damaged(volume.record(&manifest.backup).await)?
                && record.is_none_or(|record| record.manifest != name.to_string())
            {
                volume.delete_manifest(name).await?;
                continue;
            }
            for pack in manifest.packs.keys() {
                packs.remove(pack);
            }
            if matches!(name.role, Role::Checkpoint(_)) {
                packs.retain(|pack| pack.attempt != name.owner);
            }
            read.insert(name, manifest.backup);
        }
        previous = Some(listed);
    }
    Err(Error::unavailable(
        "the volume's backups kept changing during garbage collection",
    ))
}
