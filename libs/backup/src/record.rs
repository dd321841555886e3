//! The record of a backup: the object that names and describes it. A backup is complete once its record exists.

pub mod lineage;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::lineage::{Alias, Group, Lineage};

/// The names that identify a backup in its repository.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct BackupName {
    /// Name of the volume, or `_catalogue`.
    pub volume: String,
    /// Name of the snapshot.
    pub name: String,
    /// The tenant that owns the volume.
    pub tenant: Option<String>,
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// What the cluster knows about the data that is backed up.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// The names of the backup.
    #[serde(flatten)]
    pub backup: BackupName,
    /// ID of the volume. Only backups with the same ID share data.
    pub volume_id: Uuid,
    /// ID of the snapshot.
    pub snapshot_id: Uuid,
    /// Orders the snapshots of a cluster. Releases before 0.4.0 wrote none, and ordered them by their IDs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// ID of the cluster.
    pub cluster_id: Uuid,
    /// ID of the tenant. Releases before 0.6.0 wrote none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant_id: Option<String>,
    /// Size of the data in bytes.
    pub size_bytes: u64,
    /// When the snapshot was taken, in RFC 3339.
    pub created: String,
    /// Class of the volume.
    pub class: Option<String>,
    /// Number of replicas of the volume.
    pub replicas: u8,
    /// Properties of the volume, which include its Kubernetes claim.
    pub properties: BTreeMap<String, String>,
    /// The logical sector size in bytes, unless it is 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The wrapped data key of an encrypted volume. The backup then holds its ciphertext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// What a client has called the key that wraps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
    /// Since when the volume had that key, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_since: Option<String>,
    /// The volume had never been handed to a workload.
    pub unformatted: bool,
    /// The run that made the backup, if a schedule did.
    pub run: Option<Run>,
    /// The job must take nothing from an earlier backup. A record does not store this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// The place of the backup among those that other clusters have made of the volume.
    #[serde(default, skip_serializing_if = "Lineage::is_default")]
    pub lineage: Lineage,
    /// The volumes that were captured at the same instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Group>,
    /// The settings of the run's schedule, as the catalogue stores them. Release 0.3.0 recreates it from these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<serde_json::Value>,
    /// The further settings of the volume and all its schedules, which its standbys adopt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<serde_json::Value>,
    /// A further base for finding the changed blocks. A record does not store this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<Alias>,
}

/// A run of a schedule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Schedule ID. Only that schedule prunes the backup.
    pub schedule_id: Uuid,
    /// Schedule name.
    pub schedule: String,
    /// The planned time of the run, in Unix seconds.
    pub planned: i64,
}

/// The record of a complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// What was backed up.
    #[serde(flatten)]
    pub description: Description,
    /// Name of the manifest that lists the backup's chunks.
    pub manifest: String,
    /// When the backup was completed, in RFC 3339.
    pub finished: String,
    /// Bytes of the chunks that are not all zeroes.
    pub data_bytes: u64,
    /// Bytes that were read from the source.
    pub read_bytes: u64,
    /// Bytes that were uploaded.
    pub uploaded_bytes: u64,
}

/// An entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The names in the record's key.
    pub backup: BackupName,
    /// The record, or the reason why it is unreadable.
    pub record: Result<Record, String>,
    /// Whether it is kept from being pruned or deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
}

/// Selects backups by the names in their keys. `None` matches everything.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Query {
    /// Volume name.
    pub volume: Option<String>,
    /// Backup name.
    pub name: Option<String>,
    /// The owning tenant.
    pub tenant: Option<String>,
    /// The `next` of the previous page. Empty for the first page.
    pub after: String,
    /// Maximum number of entries.
    pub limit: usize,
}

/// One page of a listing, in the order of the keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    /// The backups.
    pub entries: Vec<Entry>,
    /// Continues the listing. `None` on the last page.
    pub next: Option<String>,
}
