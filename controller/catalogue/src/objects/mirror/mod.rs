//! Stored mirrors and their queries. `docs/dev/mirrors.md` describes the life cycle.

mod commands;
mod configuration;
mod drill;
mod group;
mod life_cycle;
mod schedules;
mod step;
mod switch;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};
use stor_backup::lineage::{Group, Lineage, Marker};
use stor_backup::{Description, Record};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use crate::Time;
use crate::db::{Loading, Result, json, query, statements};
use crate::objects::volume::{self, Volume};
pub use commands::*;
pub use configuration::{Configuration, PublishedSchedule, VolumeSettings};
pub use drill::CloneStandbys;
pub use group::{DeleteMirrorGroup, MirrorGroup, StandbyTemplate, groups};
pub use schedules::Planner;

/// Maximum number of mirrors, and of volumes in one switch. The leader examines all mirrors every second.
pub const MAX_MIRRORS: usize = 1000;

statements! {
    MIRROR = "SELECT mirror FROM mirrors WHERE volume = ?";
    MIRRORS = "SELECT mirror FROM mirrors m CROSS JOIN volumes v ON v.id = m.volume WHERE remote IS NOT NULL \
        AND v.trash ->> 'since' IS NULL ORDER BY v.name";
}

/// A mirror. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Mirror {
    /// ID of the volume, which is the same in all clusters.
    pub volume: Uuid,
    /// Remote name.
    pub remote: String,
    /// The volume's name in the other cluster.
    pub source: String,
    /// The age of the data, in seconds, from which the standby is behind.
    pub max_age: Option<u64>,
    /// Whether users write to the volume.
    pub is_primary: bool,
    /// The row remains only to give the volume's backups their lineage.
    pub is_deleted: bool,
    /// The standby becomes the primary once it has applied the final backup.
    pub wants_promotion: bool,
    /// Index of the entry that last changed the role.
    pub since: u64,
    /// The lineage of this cluster's backups. Its marker is one that has yet to be uploaded. It is aside if the
    /// volume may have been written without a promotion.
    pub lineage: Lineage,
    /// The snapshot for that marker.
    pub marker_snapshot: Option<SnapshotId>,
    /// The volumes that were demoted together.
    pub marker_group: Option<Group>,
    /// The unfinished job that uploads the marker or updates the standby.
    pub job: Option<Uuid>,
    /// The content from which a promotion continues, or has continued.
    pub applied: Option<Point>,
    /// Newer content, whose snapshot or whose group is not complete yet.
    pub staged: Option<Point>,
    /// Snapshots to delete once nothing reads them.
    pub obsolete: Vec<SnapshotId>,
    /// Name of the snapshot that the last rejoin has kept.
    pub diverged: Option<String>,
    /// What the leader last found in the remote.
    pub findings: RemoteFindings,
    /// Why the last step has failed.
    pub error: Option<String>,
    /// Creation time.
    pub created: Time,
    /// Index of the last entry that changed the mirror.
    pub revision: u64,
}

impl Mirror {
    /// Whether users must not write to the volume.
    pub fn is_standby(&self) -> bool {
        !self.is_primary && !self.is_deleted
    }

    /// Whether the volume takes the backups of another cluster.
    pub fn follows(&self) -> bool {
        self.is_standby() && self.lineage.marker.is_none() && !self.lineage.is_aside
    }

    /// Whether the final backup of a demotion is due.
    pub fn is_demoting(&self) -> bool {
        matches!(self.lineage.marker, Some(Marker::Demoted { .. }))
    }

    /// The applied backup, unless a rejoin has given it up.
    pub fn followed(&self) -> Option<&Description> {
        let point = self.applied.as_ref().filter(|point| !point.is_diverged)?;
        Some(&point.record.description)
    }

    /// The final backup of this cluster's demotion, while no cluster is known to have continued from it.
    pub fn handover(&self) -> Option<&Description> {
        let is_own = self.follows()
            && self.staged.is_none()
            && self.job.is_none()
            && self.applied.as_ref()?.record.manifest.is_empty();
        self.followed()
            .filter(|own| is_own && self.findings.generation <= own.lineage.generation())
    }

    /// Whether this cluster has the volume's newest data: it is the primary, or has just been.
    pub fn has_newest_data(&self) -> bool {
        !self.is_standby() || !self.follows() || self.handover().is_some()
    }

    /// Describes the next backup of this cluster, as far as the rules of lineage depend on it.
    pub fn own_tip(&self, cluster_id: Uuid) -> Description {
        Description {
            cluster_id,
            lineage: self.lineage.clone(),
            ..Description::default()
        }
    }

    /// Replaces the applied content, and gives up the snapshot of the previous one.
    pub(crate) fn set_applied(&mut self, point: Option<Point>) {
        let previous = std::mem::replace(&mut self.applied, point);
        self.obsolete.extend(
            previous
                .filter(|point| !point.is_diverged)
                .map(|point| point.snapshot),
        );
    }
}

impl FromRow<'_, SqliteRow> for Mirror {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        json(row, "mirror")
    }
}

/// A backup and the local snapshot with its content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Point {
    /// The backup. Of a marker from this cluster, only the description is known.
    pub record: Record,
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// Snapshot name.
    pub name: String,
    /// A rejoin has given this content up, so only a user deletes the snapshot.
    pub is_diverged: bool,
}

/// Loads the mirror of a volume, even if it is deleted.
pub fn of(conn: &mut SqliteConnection, volume: VolumeId) -> Loading<'_, Option<Mirror>> {
    query(MIRROR, volume).optional(conn)
}

/// Loads the mirrors that are not deleted, with their volumes, ordered by name.
pub fn with_volumes(conn: &mut SqliteConnection) -> Loading<'_, Vec<(Mirror, Volume)>> {
    Box::pin(async move {
        let mirrors: Vec<Mirror> = query(MIRRORS, ()).all(conn).await?;
        let ids: Vec<_> = mirrors.iter().map(|one| one.volume.to_string()).collect();
        Ok(mirrors
            .into_iter()
            .zip(volume::volumes(conn, &ids).await?)
            .collect())
    })
}
