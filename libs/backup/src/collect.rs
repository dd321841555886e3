//! Deletion and garbage collection for one volume, without locks.
//!
//! A collection lists the packs first and the manifests afterwards. A writer creates its manifest before its
//! packs, and checks the manifest that it copied after writing the copy. So every listed pack that is still
//! needed belongs to a manifest that the collection finds.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use crate::error::{Error, ErrorKind, Result, unless_damaged};
use crate::format::names::{ManifestName, PackId, Role};
use crate::format::records;
use crate::record::BackupName;
use crate::volume::{DAMAGE, PACKS, Volume};

const CONCURRENT_DELETIONS: usize = 16;
/// Limits how often the manifests are listed while other operations change them.
const MAX_LISTINGS: usize = 16;

pub(crate) async fn delete(volume: &Volume, backups: &[(BackupName, Uuid)]) -> Result<()> {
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
    collect(volume).await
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

/// Deletes expired manifests, and all objects that no manifest needs.
pub(crate) async fn collect(volume: &Volume) -> Result<()> {
    let mut garbage: BTreeSet<PackId> = volume.packs().await?.into_iter().map(|(pack, _)| pack).collect();
    // A marker is written before its repairs, so this order finds the marker of every listed repair.
    let repairs = volume.repairs().await?;
    let markers = volume.damage().await?;
    garbage.extend(&markers);
    match retain_unreferenced(volume, &mut garbage).await {
        Err(error) if error.kind() == ErrorKind::Damaged => {
            tracing::warn!(%error, "keeping all packs of the volume until the damaged backup is deleted");
            return Ok(());
        }
        other => other?,
    }
    if markers.is_subset(&garbage) {
        delete_all(volume, repairs.iter().map(|id| volume.repair_key(id)).collect()).await?;
    }
    let garbage: Vec<PackId> = garbage.into_iter().collect();
    for packs in garbage.chunks(1024) {
        delete_all(volume, packs.iter().map(|pack| volume.key(PACKS, pack)).collect()).await?;
        let marked = packs.iter().filter(|pack| markers.contains(pack));
        let keys = marked.map(|pack| volume.key(DAMAGE, pack)).collect();
        delete_all(volume, keys).await?;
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

/// Removes from `packs` those that a live manifest needs.
async fn retain_unreferenced(volume: &Volume, packs: &mut BTreeSet<PackId>) -> Result<()> {
    let (mut read, mut previous) = (BTreeSet::new(), None);
    for _ in 0..MAX_LISTINGS {
        let listed = volume.manifests().await?;
        // A listing is not atomic, and can miss both a manifest and its successor. Two equal listings cannot.
        if previous.as_ref() == Some(&listed) && listed.iter().all(|(name, _)| read.contains(name)) {
            return Ok(());
        }
        for &(name, is_expired) in &listed {
            volume.progress().step()?;
            if read.contains(&name) {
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
            read.insert(name);
        }
        previous = Some(listed);
    }
    Err(Error::unavailable(
        "the volume's backups kept changing during garbage collection",
    ))
}
