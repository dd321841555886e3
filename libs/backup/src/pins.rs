//! Pins: markers that keep a backup from being pruned or deleted.
//!
//! They are in the remote, so that they hold for every cluster and outlive a catalogue. A listing of them only informs.
//! A deletion reads the key of each.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{Error, Result, unless_damaged};
use crate::record::{BackupName, Entry};
use crate::repository::Repository;
use crate::restore::not_found;
use crate::store::Mode;
use crate::volume::{CONCURRENT_READS, Volume};

const PINS: &str = "pins";

/// The request to set or remove pins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pins {
    /// The backups, each between the IDs of its volume and its snapshot.
    pub backups: Vec<(Uuid, BackupName, Uuid)>,
    /// Whether they are pinned afterwards.
    pub is_pinned: bool,
}

/// Lists the snapshot IDs of a volume's pinned backups.
pub(crate) async fn list(volume: &Volume) -> Result<Vec<Uuid>> {
    let directory = volume.directory(PINS);
    volume
        .store
        .list_all(&directory, |object| object.name.parse().ok())
        .await
}

/// Fails if one of the backups is pinned. The pin of one that is gone is removed.
pub(crate) async fn require_none(volume: &Volume, backups: &[(BackupName, Uuid)]) -> Result<()> {
    for (backup, snapshot) in backups {
        volume.progress().step()?;
        let key = volume.key(PINS, snapshot);
        if !volume.store.exists(&key).await? {
            continue;
        }
        let record = unless_damaged(volume.record(backup).await)?;
        if record.is_none_or(|found| found.is_some_and(|one| one.description.snapshot_id == *snapshot)) {
            return Err(
                Error::invalid(format!("backup {backup} is pinned, so nothing was deleted"))
                    .with_remedy("if it is no longer needed, run `storctl backup unpin`"),
            );
        }
        volume.store.delete(&key).await?;
    }
    Ok(())
}

impl Repository {
    /// Sets or removes pins. It sets none if one of the backups is gone. A deletion that has begun does not see them.
    pub async fn pin(&self, pins: &Pins) -> Result<()> {
        let checks = pins
            .backups
            .iter()
            .filter(|_| pins.is_pinned)
            .map(|(_, backup, snapshot)| async move {
                let is_same = self.record(backup).await?.description.snapshot_id == *snapshot;
                is_same.then_some(()).ok_or_else(|| not_found(backup))
            });
        try_join_all(checks).await?;
        let writes = pins.backups.iter().map(|(volume, _, snapshot)| async move {
            let key = self.volume(*volume, &Arc::default()).key(PINS, snapshot);
            if pins.is_pinned {
                self.store
                    .put(&key, vec![Bytes::from_static(b"\n")], Mode::Overwrite)
                    .await
            } else {
                self.store.delete(&key).await
            }
        });
        try_join_all(writes).await.map(drop)
    }

    /// Fills in which of the entries are pinned, with one request for each volume.
    pub(crate) async fn find_pins(&self, entries: &mut [Entry]) -> Result<()> {
        let records = entries.iter().filter_map(|entry| entry.record.as_ref().ok());
        let volumes: BTreeSet<Uuid> = records.map(|record| record.description.volume_id).collect();
        let listings =
            stream::iter(volumes).map(|id| async move { list(&self.volume(id, &Arc::default())).await });
        let pinned: Vec<Uuid> = listings.buffer_unordered(CONCURRENT_READS).try_concat().await?;
        for entry in entries {
            let record = entry.record.as_ref();
            entry.is_pinned = record.is_ok_and(|record| pinned.contains(&record.description.snapshot_id));
        }
        Ok(())
    }
}
