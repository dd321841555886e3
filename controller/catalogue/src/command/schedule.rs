//! Command types for snapshot schedules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

/// The settings of a schedule. They are stored as one JSON object, so a new setting needs no migration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredScheduleSpec {
    /// A cron expression of five fields, in UTC.
    pub cron: String,
    /// The volumes that each run covers.
    pub target: Target,
    /// The snapshots to keep of each volume.
    pub retention: Retention,
    /// The remote to which the snapshots are backed up. `retention` then applies to the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
}

/// The volumes of a schedule. Each run evaluates the target again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The volume with this name.
    Volume(String),
    /// The volumes of this class.
    Class(String),
    /// The volumes that have all of these properties.
    Selector(BTreeMap<String, String>),
    /// The catalogue instead of volumes.
    Catalogue,
}

/// Retention rules. A snapshot is kept if any rule selects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Retention {
    /// Number of newest snapshots.
    pub last: u16,
    /// Number of days whose newest snapshot is kept.
    pub daily: u16,
    /// Number of ISO weeks whose newest snapshot is kept.
    pub weekly: u16,
    /// Number of months whose newest snapshot is kept.
    pub monthly: u16,
}

/// One run of a schedule. Times are Unix seconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScheduleRun {
    /// The time that the cron expression gave. It identifies the run.
    pub planned: i64,
    /// The name of the run's snapshots.
    pub snapshot_name: String,
    /// The planned time of the first run that was skipped since the previous run, if any.
    pub missed_since: Option<i64>,
}

/// The next volumes of a run; see [`super::Action::ContinueScheduleRun`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunBatch {
    /// Schedule ID.
    pub schedule: Uuid,
    /// The planned time of the run.
    pub planned: i64,
    /// The run's cursor as read by the proposer. A batch that is repeated or late is rejected.
    pub after: String,
    /// Volume names in ascending order, each with the ID for its snapshot.
    pub volumes: Vec<(String, SnapshotId)>,
    /// Whether the run ends with this batch.
    pub is_last: bool,
}
