//! The newest backups of a volume from all clusters, for which a mirror polls.
//!
//! Clusters may know the volume by different names. The index gives these names, but two writers can lose an update
//! of it. So a manifest that no record accounts for is read too, because it names its record.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{ErrorKind, Result, unless_damaged};
use crate::format::names::{ManifestName, Role};
use crate::format::records;
use crate::index;
use crate::inventory::Inventory;
use crate::record::{BackupName, Record};
use crate::store::Stamp;
use crate::volume::{CONCURRENT_READS, Volume, stamped_records};

const MAX_BRANCHES: usize = 8;
/// Applies to the newest records of a branch, to those of groups, and to the first ones of further schedules.
const MAX_RECORDS_PER_KIND: usize = 8;

/// Selects the volume of a [`History`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// ID of the volume.
    pub volume_id: Uuid,
    /// One of its names.
    pub volume: String,
    /// The fingerprint of the history that the caller has. Empty if it has none.
    pub known: String,
}

/// The newest backups of a volume, under any of its names.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// Changes when a backup is completed or deleted.
    pub fingerprint: String,
    /// The newest readable records of the newest branches, newest first. `None` if the fingerprint is the known one.
    pub records: Option<Vec<Record>>,
}

/// What is known about a volume's backups without reading a record.
struct Survey {
    manifests: Vec<ManifestName>,
    /// The records under the volume's known names, with their stamps if they were listed.
    records: BTreeMap<BackupName, Option<Stamp>>,
    indexed: Vec<BackupName>,
}

/// Returns the records that are listed under `name` or under a name in the index, and those that the index names.
async fn list(volume: &Volume, name: &str) -> Result<(BTreeMap<BackupName, Stamp>, Vec<BackupName>)> {
    let indexed = index::entries(&volume.store, volume.id, records::DIRECTORY, records::parse_key).await?;
    let names: BTreeSet<&str> = indexed
        .iter()
        .map(|backup| backup.volume.as_str())
        .chain([name])
        .collect();
    let mut listed = BTreeMap::new();
    for name in names {
        listed.extend(stamped_records(&volume.store, name).await?);
    }
    Ok((listed, indexed))
}

/// Records by their names. One that is absent is `None`, and one that is damaged is an error.
pub(crate) type Records = Vec<(BackupName, Result<Option<Record>>)>;

/// Reads the records that `inventory` does not have.
async fn read(volume: &Volume, names: BTreeSet<BackupName>, inventory: &Inventory) -> Result<Records> {
    let reads = stream::iter(names).map(|backup| async move {
        let read = match inventory.record(&backup) {
            Some(record) => Ok(Some(record)),
            None => volume.record(&backup).await,
        };
        match read {
            Err(error) if error.kind() != ErrorKind::Damaged => Err(error),
            read => Ok((backup, read)),
        }
    });
    reads.buffered(CONCURRENT_READS).try_collect().await
}

/// Returns the records that the index names, and those that are listed under the volume name `name`. One of another
/// volume counts as absent.
pub(crate) async fn named_records(volume: &Volume, name: &str) -> Result<(Records, Inventory)> {
    let (listed, indexed) = list(volume, name).await?;
    let names = listed
        .keys()
        .filter(|backup| backup.volume == name)
        .cloned()
        .chain(indexed)
        .collect();
    let inventory = Inventory::load(volume, listed).await?;
    let mut found = read(volume, names, &inventory).await?;
    for record in found.iter_mut().flat_map(|(_, record)| record) {
        record.take_if(|record| record.description.volume_id != volume.id);
    }
    Ok((found, inventory))
}

impl Survey {
    async fn take(volume: &Volume, name: &str) -> Result<Self> {
        let store = &volume.store;
        let manifests = volume.manifests().await?.into_iter().map(|(name, _)| name);
        let manifests = manifests.filter(|name| name.role == Role::Complete).collect();
        let (listed, indexed) = list(volume, name).await?;
        let mut records: BTreeMap<_, _> = listed
            .into_iter()
            .map(|(backup, stamp)| (backup, Some(stamp)))
            .collect();
        for backup in &indexed {
            if !records.contains_key(backup) && store.exists(&records::key(backup)).await? {
                records.insert(backup.clone(), None);
            }
        }
        Ok(Self {
            manifests,
            records,
            indexed,
        })
    }

    fn fingerprint(&self) -> String {
        let text = format!("{:?}{:?}{:?}", self.manifests, self.records, self.indexed);
        blake3::hash(text.as_bytes()).to_string()
    }

    async fn inventory(&self, volume: &Volume) -> Result<Inventory> {
        let listed = self
            .records
            .iter()
            .filter_map(|(backup, stamp)| Some((backup.clone(), (*stamp)?)));
        Inventory::load(volume, listed.collect()).await
    }

    /// Returns the readable records, and whether another survey would notice any change of them.
    async fn read(self, volume: &Volume, inventory: &Inventory) -> Result<(Vec<Record>, bool)> {
        let read = read(volume, self.records.keys().cloned().collect(), inventory).await?;
        let read: Vec<_> = read.into_iter().map(|(_, record)| record.ok()).collect();
        // A listed record that seems absent may only be out of reach.
        let mut is_covered = !read.contains(&Some(None));
        let mut found: Vec<Record> = read.into_iter().flatten().flatten().collect();
        let named: BTreeSet<String> = found.iter().map(|record| record.manifest.clone()).collect();
        let mut seen: BTreeSet<BackupName> = self.records.into_keys().chain(self.indexed).collect();
        for name in self.manifests {
            if !named.contains(&name.to_string())
                && let Some(manifest) = unless_damaged(volume.read_manifest(name).await)?.flatten()
                && seen.insert(manifest.backup.clone())
            {
                is_covered = false;
                found.extend(unless_damaged(volume.record(&manifest.backup).await)?.flatten());
            }
        }
        found.retain(|record| record.description.volume_id == volume.id);
        Ok((found, is_covered))
    }
}

/// Returns the readable records of a volume under any name, and its inventory. `name` is one of them. With `examined`, it
/// starts an [examination](Inventory::recheck) after a job on that snapshot.
pub(crate) async fn all_records(
    volume: &Volume,
    name: &str,
    examined: Option<Uuid>,
) -> Result<(Vec<Record>, Inventory)> {
    let survey = Survey::take(volume, name).await?;
    let mut inventory = survey.inventory(volume).await?;
    if let Some(snapshot) = examined {
        inventory.recheck(snapshot);
    }
    Ok((survey.read(volume, &inventory).await?.0, inventory))
}

pub(crate) async fn poll(volume: &Volume, query: &HistoryQuery) -> Result<History> {
    records::check_volume(&query.volume)?;
    let survey = Survey::take(volume, &query.volume).await?;
    let mut fingerprint = survey.fingerprint();
    if fingerprint == query.known {
        return Ok(History {
            fingerprint,
            records: None,
        });
    }
    let inventory = survey.inventory(volume).await?;
    let (mut all, is_covered) = survey.read(volume, &inventory).await?;
    if !is_covered {
        // No survey has this fingerprint, so the next poll reads the records again.
        let manifests: String = all.iter().map(|record| record.manifest.as_str()).collect();
        fingerprint = blake3::hash(manifests.as_bytes()).to_string();
    }
    all.retain(|record| !record.description.lineage.is_aside);
    all.sort_by_key(|record| Reverse((record.description.branch(), record.description.position())));
    let newest = all
        .chunk_by(|left, right| left.description.branch() == right.description.branch())
        .take(MAX_BRANCHES)
        .flat_map(select);
    Ok(History {
        records: (fingerprint != query.known).then(|| newest.cloned().collect()),
        fingerprint,
    })
}

/// Selects from the records of a branch, which are ordered newest first. A frequent schedule must hide neither the
/// backups of a group nor the other schedules.
fn select(branch: &[Record]) -> impl Iterator<Item = &Record> {
    let (mut grouped, mut schedules) = (0, BTreeSet::new());
    let selected = branch.iter().enumerate().filter(move |(index, record)| {
        let backup = &record.description;
        grouped += usize::from(backup.group.is_some());
        let is_first_run = backup
            .run
            .as_ref()
            .is_some_and(|run| schedules.insert(run.schedule_id));
        *index < MAX_RECORDS_PER_KIND
            || backup.group.is_some() && grouped <= MAX_RECORDS_PER_KIND
            || is_first_run && schedules.len() <= MAX_RECORDS_PER_KIND
    });
    selected.map(|(_, record)| record)
}
