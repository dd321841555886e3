//! Snapshot schedules.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The volume property that adds a volume to the schedule with the given name, whatever that schedule's target is.
pub const SCHEDULE_PROPERTY: &str = "stor/schedule";
/// The property of a copy that has inherited its class, with the name of its source. Under any other name, the volume
/// is left out of the schedules of that class.
pub const COPY_OF_PROPERTY: &str = "stor/copy-of";

/// Request to create a schedule. It needs exactly one of `volume`, `class`, `selector` and `catalogue`, and at
/// least one retention rule. A snapshot or backup is kept if any rule selects it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    /// Schedule name, of at most 49 characters.
    pub name: String,
    /// When to run: minute, hour, day of the month, month and weekday, in `time_zone`.
    pub cron: String,
    /// Cover the volume with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Cover the volumes of this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Cover the volumes that have all of these properties.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selector: BTreeMap<String, String>,
    /// Back up the catalogue instead of volumes. Needs an administrator, and a `remote` with a passphrase.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalogue: bool,
    /// Back each snapshot up to this remote. The retention rules then apply to the backups, and the cluster keeps
    /// only the snapshot of the latest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
    /// Freeze the mounted file system of each volume for its snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
    /// Number of newest snapshots to keep of each volume.
    #[serde(default)]
    pub keep: u16,
    /// Number of days for which the newest snapshot is kept.
    #[serde(default)]
    pub keep_daily: u16,
    /// Number of weeks, from Monday to Sunday, for which the newest snapshot is kept.
    #[serde(default)]
    pub keep_weekly: u16,
    /// Number of months for which the newest snapshot is kept.
    #[serde(default)]
    pub keep_monthly: u16,
    /// IANA name of the time zone, such as `Europe/Vienna`. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Take the snapshots of all volumes at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Verify the backups of every Nth run. 0 means never. Default: the number of runs in a month.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every: Option<u16>,
    /// Read and upload all data in every Nth run. 0 means never.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub full_every: u16,
    /// Start no runs, except those that are requested.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
}

impl ScheduleSpec {
    /// A request that has no volumes and no retention rules yet.
    pub fn new(name: impl Into<String>, cron: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            cron: cron.into(),
            ..Self::default()
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u16) -> bool {
    *count == 0
}

/// Request to change a schedule. Absent fields keep their values. The schedule keeps its snapshots and backups, and
/// applies the new retention rules to them after its next run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleChange {
    /// When to run: minute, hour, day of the month, month and weekday.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// IANA name of the time zone, or `UTC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Cover this volume instead of the current target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Cover the volumes of this class instead of the current target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Cover the volumes with all of these properties instead of the current target.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selector: BTreeMap<String, String>,
    /// Freeze the mounted file system of each volume for its snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<bool>,
    /// Take the snapshots of all volumes at one instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<bool>,
    /// Number of newest snapshots to keep of each volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u16>,
    /// Number of days for which the newest snapshot is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u16>,
    /// Number of weeks for which the newest snapshot is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u16>,
    /// Number of months for which the newest snapshot is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_monthly: Option<u16>,
    /// Verify the backups of every Nth run. 0 means never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every: Option<u16>,
    /// Read and upload all data in every Nth run. 0 means never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_every: Option<u16>,
    /// Start no runs, except those that are requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
}

/// A run of a schedule that was started on request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleRun {
    /// Schedule name.
    pub schedule: String,
    /// Time of the run, as in the schedule's `last_run` and in its failures.
    pub run: String,
    /// Name of the run's snapshots and backups.
    pub name: String,
    /// The volumes that matched at the start, or `_catalogue`.
    pub volumes: Vec<String>,
    /// The remote that receives the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
}

/// A snapshot schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Schedule {
    /// Schedule name.
    pub name: String,
    /// When it runs: minute, hour, day of the month, month and weekday, in `time_zone`.
    pub cron: String,
    /// The volumes that it covers.
    pub target: ScheduleTarget,
    /// The remote that receives the backups. Absent if the schedule only takes snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
    /// Freeze the mounted file system of each volume for its snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
    /// Number of newest snapshots that are kept of each volume.
    pub keep: u16,
    /// Number of days for which the newest snapshot is kept.
    pub keep_daily: u16,
    /// Number of weeks for which the newest snapshot is kept.
    pub keep_weekly: u16,
    /// Number of months for which the newest snapshot is kept.
    pub keep_monthly: u16,
    /// IANA name of the time zone, such as `Europe/Vienna`. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Take the snapshots of all volumes at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Verify the backups of every Nth run. 0 means never.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub verify_every: u16,
    /// Read and upload all data in every Nth run. 0 means never.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub full_every: u16,
    /// Start no runs, except those that are requested.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// State of the runs.
    pub state: ScheduleState,
    /// Planned time of the latest run. Absent before the first run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<String>,
    /// Planned time of the next run. It is in the past while that run is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_run: Option<String>,
    /// Description of the runs that were skipped or are overdue, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<String>,
    /// Number of volumes that match now.
    pub volumes: u64,
    /// Number of ready snapshots that the schedule owns.
    pub snapshots: u64,
    /// Number of volumes whose latest scheduled snapshot failed.
    pub failed_volumes: u64,
    /// The first 20 of those volumes, by name.
    pub failures: Vec<ScheduleFailure>,
    /// Creation time.
    pub created: String,
    /// The retention comes from a restored catalogue. Nothing is pruned until a change gives one of its rules.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retention_unconfirmed: bool,
    /// Revision, for `If-Match`. Runs do not change it.
    pub revision: u64,
}

impl Schedule {
    /// The retention rules as text, such as `last 3, 7 daily`.
    pub fn describe_retention(&self) -> String {
        let periods = [
            (self.keep_daily, "daily"),
            (self.keep_weekly, "weekly"),
            (self.keep_monthly, "monthly"),
        ];
        let periods = periods
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, period)| format!("{count} {period}"));
        let last = (self.keep > 0).then(|| format!("last {}", self.keep));
        last.into_iter().chain(periods).collect::<Vec<_>>().join(", ")
    }
}

/// The volumes of a schedule. Exactly one field is present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleTarget {
    /// The volume with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// The volumes of this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// The volumes that have all of these properties.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selector: BTreeMap<String, String>,
    /// The catalogue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalogue: bool,
}

impl fmt::Display for ScheduleTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.volume, &self.class) {
            (Some(volume), _) => write!(f, "volume {volume}"),
            (None, Some(class)) => write!(f, "class {class}"),
            (None, None) if self.catalogue => f.write_str("catalogue"),
            (None, None) => {
                let terms: Vec<_> = self
                    .selector
                    .iter()
                    .map(|(key, value)| format!("{key}={value}"))
                    .collect();
                f.write_str(&terms.join(","))
            }
        }
    }
}

/// State of a schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ScheduleState {
    /// The schedule waits for its next run.
    #[default]
    Ready,
    /// A run is requesting its snapshots.
    Running,
    /// A run was skipped or is overdue.
    Missed,
    /// The latest snapshot of at least one volume failed.
    Failed,
    /// The schedule is paused.
    Paused,
    /// No volume matches.
    Empty,
}

/// A volume whose latest scheduled snapshot failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleFailure {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Planned time of the run.
    pub run: String,
    /// Why the snapshot failed.
    pub reason: String,
}

impl ScheduleFailure {
    /// The failure of `volume` in the run that was planned for the time `run`.
    pub fn new(volume: String, run: String, reason: String) -> Self {
        Self {
            volume,
            claim: None,
            run,
            reason,
        }
    }
}
