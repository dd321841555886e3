//! Backups in a remote, and the jobs that create, restore, verify and delete them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Stands for the volume name in backups of the catalogue. No volume can have this name.
pub const CATALOGUE_VOLUME: &str = "_catalogue";

/// Request to back up the snapshot `volume@name`. The snapshot is taken if it does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// Volume name.
    pub volume: String,
    /// Name of the snapshot and of the backup.
    pub name: String,
    /// Read and upload all data, and take nothing from earlier backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
}

impl BackupSpec {
    /// A request to back up `volume@name`.
    pub fn new(volume: impl Into<String>, name: impl Into<String>) -> Self {
        let (volume, name) = (volume.into(), name.into());
        Self {
            volume,
            name,
            full: false,
        }
    }
}

/// Request to restore a backup into an existing, detached volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreInto {
    /// Name of the volume whose content is replaced.
    pub volume: String,
}

/// Request to pin or unpin a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupPin {
    /// Whether it is pinned afterwards.
    pub pinned: bool,
    /// Apply the request to all backups of its instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
}

/// A complete backup, as its remote describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
// The schema `Backup` is the catalogue's backup file.
#[schema(as = VolumeBackup)]
pub struct Backup {
    /// Remote name.
    pub remote: String,
    /// Name of the volume that was backed up, or `_catalogue`.
    pub volume: String,
    /// Backup name.
    pub name: String,
    /// The tenant that owned the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// ID of the volume.
    pub volume_id: String,
    /// ID of the snapshot.
    pub snapshot_id: String,
    /// ID of the cluster that made the backup.
    pub cluster_id: String,
    /// The name of that cluster, if it is known. Tenants do not get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// Bytes of the volume that hold data.
    pub data_bytes: u64,
    /// Bytes that were read from the pool to make this backup.
    pub read_bytes: u64,
    /// Bytes that were uploaded for this backup.
    pub uploaded_bytes: u64,
    /// Logical sector size of the volume in bytes.
    #[serde(default)]
    pub sector_size: u32,
    /// For an encrypted volume: its wrapped key at the time of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// Class of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Number of replicas of the volume.
    pub replicas: u8,
    /// Properties of the volume, which include its Kubernetes claim.
    pub properties: BTreeMap<String, String>,
    /// Name of the schedule that made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// ID of its instant, if a schedule has backed up several volumes together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// No schedule prunes the backup, and nobody can delete it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// When the snapshot was taken.
    pub created: String,
    /// When the backup was completed.
    pub finished: String,
    /// Why the backup's description cannot be read. Only `remote`, `volume`, `name` and `tenant` are set then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The damage that a verification or a restore by this cluster has found, until a verification succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// For a backup in the trash: when the cluster purges it, RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
}

/// The newest good backup that this cluster has made of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastBackup {
    /// Remote name.
    pub remote: String,
    /// Backup name.
    pub name: String,
    /// Time of the data: when the snapshot was taken.
    pub created: String,
}

impl LastBackup {
    /// The backup `name` in `remote`, of a snapshot from the time `created`.
    pub fn new(remote: String, name: String, created: String) -> Self {
        Self {
            remote,
            name,
            created,
        }
    }
}

/// What a backup job does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BackupJobKind {
    /// Uploads a snapshot.
    #[default]
    Backup,
    /// Fills a new volume from a backup, or overwrites an existing one.
    Restore,
    /// Downloads a backup and checks every chunk.
    Verify,
    /// Deletes backups, and the data that no other backup uses.
    Delete,
    /// Fills a new volume from an NBD export. Such a job has no remote and no backup.
    Import,
}

/// State of a backup job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BackupJobState {
    /// The job waits for its snapshot, for a node or for another job.
    #[default]
    Queued,
    /// A node works on the job.
    Running,
    /// The job has succeeded.
    Done,
    /// The job has failed or was cancelled.
    Failed,
}

impl BackupJobState {
    /// Whether the job has ended.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Done | Self::Failed)
    }
}

/// A backup job. It continues when its client, its node or the leader goes away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupJob {
    /// Job ID. Later jobs have IDs that sort later.
    pub id: String,
    /// What the job does.
    pub kind: BackupJobKind,
    /// State of the job.
    pub state: BackupJobState,
    /// Remote name.
    pub remote: String,
    /// The volume name of the backup.
    pub volume: String,
    /// The Kubernetes claim of that volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Backup name. A job that prunes lists several, separated by commas.
    pub name: String,
    /// For a restore: name of the volume that receives the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Whether the restore overwrites an existing volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_place: bool,
    /// For a restore in place: the snapshot of `target` that has its previous content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The tenant that owns the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the schedule that started the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The nodes that work on the job, or the node that finished it.
    pub nodes: Vec<String>,
    /// Progress in bytes, out of `total_bytes`.
    pub done_bytes: u64,
    /// Total bytes to process. 0 while that is unknown.
    pub total_bytes: u64,
    /// While a new volume fills: how fast that goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// Bytes that were read from the pool.
    pub read_bytes: u64,
    /// Bytes that were uploaded.
    pub uploaded_bytes: u64,
    /// Bytes that were downloaded.
    #[serde(default)]
    pub downloaded_bytes: u64,
    /// The backup has read data that no replica of the snapshot can verify, although the volume has checksums.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unverified: bool,
    /// Why the job waits, retries or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When the job was requested.
    pub created: String,
    /// When the job ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished: Option<String>,
}

impl BackupJob {
    /// The `reason` of a job that was cancelled.
    pub const CANCELLED: &str = "the job was cancelled";

    /// The state as people read it.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            BackupJobState::Failed if self.reason.as_deref() == Some(Self::CANCELLED) => "cancelled",
            state => super::word(&state),
        }
    }

    /// What the job reads or writes, as in `db1@monday`.
    pub fn source(&self) -> String {
        match self.kind {
            BackupJobKind::Import => "an NBD export".to_owned(),
            _ => format!("{}@{}", self.volume, self.name),
        }
    }
}

/// How fast a volume fills.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pace {
    /// The mean of the last 20 s.
    pub bytes_per_second: u64,
    /// The time left at that rate. Absent while nothing arrives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
    /// A replica lacks only damaged data, or an error has kept it from any progress for ten minutes. The job keeps trying.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stalled: bool,
}

impl std::fmt::Display for Pace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/s", crate::size::format(self.bytes_per_second))?;
        match self.seconds_left {
            None => Ok(()),
            Some(seconds @ ..120) => write!(f, ", {seconds} s left"),
            Some(seconds @ ..7200) => write!(f, ", {} min left", seconds / 60),
            Some(seconds) => write!(f, ", {} h {} min left", seconds / 3600, seconds / 60 % 60),
        }
    }
}

/// The state of a volume that serves while it fills. It depends on its source meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fill {
    /// The ID of the job.
    pub job: String,
    /// The source, as in `backup db1@monday in remote offsite`.
    pub source: String,
    /// What the slowest replica has, out of `total_bytes`.
    pub done_bytes: u64,
    /// The data in the source. 0 while that is unknown.
    pub total_bytes: u64,
    /// How fast it fills. Absent for a view, and while no node reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// Why data does not arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl Fill {
    /// The part that is done, from 0 to 100.
    pub fn percent(&self) -> u8 {
        let percent = u128::from(self.done_bytes) * 100 / u128::from(self.total_bytes.max(1));
        u8::try_from(percent.min(100)).unwrap_or(100)
    }
}

/// Says how far the fill is, as in `12 % of 2 TiB, 200 MiB/s, 2 h 30 min left`.
impl std::fmt::Display for Fill {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} % of {}",
            self.percent(),
            crate::size::format(self.total_bytes)
        )?;
        self.pace.map_or(Ok(()), |pace| write!(f, ", {pace}"))
    }
}

/// Request to open a backup as a view: a read-only volume with one replica, which downloads only what is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ViewSpec {
    /// Name of the view.
    pub name: String,
    /// The view is deleted once this time has passed and it is detached. Default: a day. At most 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_seconds: Option<u64>,
}

/// Request to create a volume from an NBD export, which must not change until the job has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NbdImport {
    /// `nbd://HOST[:PORT][/EXPORT]`, as the storage nodes reach it.
    pub url: String,
    /// The volume to create. With `size_bytes` 0, it gets the size of the export. Without `sector_size`, it gets the one that
    /// the content needs.
    pub volume: super::VolumeSpec,
}
