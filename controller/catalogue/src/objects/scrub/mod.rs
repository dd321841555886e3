//! Stored scrub state. The catalogue keeps the running or most recent scrub of each volume.
//!
//! ```text
//!            all replicas were compared: complete      too many mismatches: too-much
//!   running ---------------------------------------------------------------------->
//!            ended by a user: cancelled                timed out: overdue
//! ```

mod run;

use serde::{Deserialize, Serialize};
use sqlx::Row;
use sqlx::sqlite::SqliteRow;
use stor_replication::ids::{ReplicaId, ScrubRun};
use stor_replication::scrub::{ScrubEnd, ScrubTask};

use crate::Time;
use crate::db::{Result, optional, words};
pub(crate) use run::*;

/// The life cycle phase of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubPhase {
    /// An engine is running the scrub, or will run it.
    Running,
    /// The entire volume was compared.
    Complete,
    /// The scrub was aborted at the mismatch limit.
    TooManyMismatches,
    /// A user cancelled the scrub.
    Cancelled,
    /// The scrub timed out.
    Overdue,
}

words!(ScrubPhase {
    Running = "running", Complete = "complete", TooManyMismatches = "too-much", Cancelled = "cancelled", Overdue = "overdue"
});

impl ScrubPhase {
    /// The final phase for the end that an engine reported.
    pub fn from_end(end: ScrubEnd) -> Self {
        match end {
            ScrubEnd::Complete => Self::Complete,
            ScrubEnd::TooManyMismatches => Self::TooManyMismatches,
        }
    }
}

/// The settings, progress and findings of a volume's running or most recent scrub.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrub {
    /// Run number, which increases with each scrub of the volume.
    pub run: u64,
    /// Life cycle phase.
    pub phase: ScrubPhase,
    /// Whether the scrub was started by the schedule and not by a user.
    pub scheduled: bool,
    /// Repair mismatches where the correct data is known.
    pub repair: bool,
    /// The replica that is authoritative where the correct data is not known.
    pub prefer: Option<ReplicaId>,
    /// Read rate limit of each replica, in bytes per second.
    pub rate: u64,
    /// The offset up to which the volume has been scrubbed.
    pub cursor: u64,
    /// Number of reports received from the engine.
    pub reports: u32,
    /// Number of mismatched or unreadable extents.
    pub found: u32,
    /// Number of found extents that are repaired without a majority to confirm the source.
    pub resolved_without_quorum: u32,
    /// Number of repaired extents.
    pub repaired: u32,
    /// Number of extents that were not repaired.
    pub remaining: u32,
    /// Number of found extents that a replica cannot read while all other replicas agree.
    pub unreadable: u32,
    /// Number of mismatched extents known when the scrub started. `None` if that was not recorded.
    pub inherited: Option<u32>,
    /// Start time.
    pub started: Time,
    /// End time.
    pub ended: Option<Time>,
    /// The last time that a scrub of the volume completed.
    pub completed: Option<Time>,
    /// Number of findings since the last acknowledgement, or since the last scrub that completed without
    /// findings.
    pub open: u64,
    /// Number of open findings that were not repaired, or were repaired without a majority.
    pub open_bad: u64,
    /// Accept the content of lost sectors.
    pub accept: bool,
    /// Number of found extents that are repaired from their only copy that matches its checksums.
    pub last_copy: u32,
    /// Number of snapshot replicas that were repaired since the scrub started.
    pub repaired_snapshots: u32,
    /// Number of snapshot replicas that it could not check completely.
    pub unverified_snapshots: u32,
    /// The run of the snapshot checks that began with it, or 0.
    pub snapshot_run: u64,
}

impl Scrub {
    /// Whether an engine is running the scrub, or will run it.
    pub fn is_running(&self) -> bool {
        self.phase == ScrubPhase::Running
    }

    /// Number of extents in which readable replicas may differ. Mismatches left by an earlier scrub count
    /// until this scrub has compared the entire volume.
    pub fn mismatches(&self) -> u32 {
        let Some(inherited) = self.inherited else {
            return self.remaining;
        };
        let mismatched = self.found.saturating_sub(self.unreadable);
        if self.phase == ScrubPhase::Complete {
            return mismatched.min(self.remaining);
        }
        // An extent is reported as not repaired later than it is reported as found, so count every extent
        // that is not repaired yet.
        mismatched
            .min(self.found.saturating_sub(self.repaired))
            .max(inherited)
    }

    /// The request for the volume's engine, while the scrub is running.
    pub fn request(&self) -> Option<ScrubTask> {
        self.is_running().then_some(ScrubTask {
            run: ScrubRun(self.run),
            from: self.cursor,
            reports: self.reports,
            found: self.found,
            rate: self.rate,
            repair: self.repair,
            prefer: self.prefer,
            accept: self.accept,
        })
    }

    /// Decodes the scrub columns of a volume row that was joined with the scrubs table.
    pub(crate) fn from_joined_row(row: &SqliteRow) -> Result<Option<Self>> {
        let Some(phase) = optional(row, "scrub_phase", ScrubPhase::from_word)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            run: row.try_get("run")?,
            phase,
            scheduled: row.try_get("scheduled")?,
            repair: row.try_get("mend")?,
            prefer: row.try_get::<Option<u32>, _>("prefer")?.map(ReplicaId),
            rate: row.try_get("rate")?,
            cursor: row.try_get("cursor")?,
            reports: row.try_get("reports")?,
            found: row.try_get("found")?,
            resolved_without_quorum: row.try_get("chosen")?,
            repaired: row.try_get("mended")?,
            remaining: row.try_get("remaining")?,
            unreadable: row.try_get("unreadable")?,
            inherited: row.try_get("inherited")?,
            started: row.try_get("begun")?,
            ended: row.try_get("ended")?,
            completed: row.try_get("completed")?,
            open: row.try_get("open")?,
            open_bad: row.try_get("open_bad")?,
            accept: row.try_get("accept")?,
            last_copy: row.try_get("last_copy")?,
            repaired_snapshots: row.try_get("repaired_snapshots")?,
            unverified_snapshots: row.try_get("unverified_snapshots")?,
            snapshot_run: row.try_get("snapshot_run")?,
        }))
    }
}

/// The arguments of [`crate::Action::StartScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartScrub {
    /// Volume name.
    pub volume: String,
    /// Whether the scrub was started by the schedule and not by a user.
    pub scheduled: bool,
    /// Repair mismatches where the correct data is known.
    #[serde(rename = "mend")]
    pub repair: bool,
    /// The node whose replica is authoritative where the correct data is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer: Option<String>,
    /// Read rate limit of each replica, in bytes per second.
    pub rate: u64,
}

impl StartScrub {
    /// A repairing scrub that no user has asked for.
    pub fn automatic(volume: &str, rate: u64) -> Self {
        Self {
            volume: volume.to_owned(),
            scheduled: true,
            repair: true,
            prefer: None,
            rate,
        }
    }
}

/// The arguments of [`crate::Action::EndScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndScrub {
    /// Volume name.
    pub volume: String,
    /// The scrub run to end. `None` ends any running scrub.
    pub run: Option<u64>,
    /// `true` if the scrub timed out, `false` if a user cancelled it.
    pub overdue: bool,
}

/// Formats a number of extents for a message.
pub(crate) fn format_extents(count: u64) -> String {
    match count {
        1 => "1 extent".to_owned(),
        count => format!("{count} extents"),
    }
}
