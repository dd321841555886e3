//! Stored block targets and their queries.
//!
//! A target has no gateway of its own: that is the node on which its volume is attached. The volume's epoch
//! therefore fences an earlier gateway.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};

use crate::command::StoredTargetSpec;
use crate::db::{Loading, Result, json, malformed, query};
use crate::row::{Attachment, Volume};
use crate::{load, sql};

/// A target. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    /// Its settings.
    pub spec: StoredTargetSpec,
    /// Life cycle phase.
    pub phase: TargetPhase,
    /// The destination of a planned move, until the volume is attached again.
    pub moving_to: Option<String>,
    /// Creation time.
    pub created: String,
    /// Index of the last entry that changed its settings.
    pub revision: u64,
}

/// The life cycle phase of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetPhase {
    /// Its address has never been published, and may belong to another machine.
    Creating,
    /// It owns its address.
    Published,
    /// Its volume is being detached.
    Deleting,
}

impl FromRow<'_, SqliteRow> for Target {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        // The usual error would quote the secrets.
        json(row, "target").map_err(|_| malformed("target", "[redacted]"))
    }
}

/// The gateway of an exported volume, and its attachment.
pub fn gateway(volume: &Volume) -> Option<(&str, &Attachment)> {
    let node = volume.row.owner.as_deref()?;
    Some((node, volume.user_attachment(node)?))
}

/// Loads all targets, ordered by name.
pub fn targets(conn: &mut SqliteConnection) -> Loading<'_, Vec<Target>> {
    query(sql::TARGETS, ()).all(conn)
}

/// Loads a target by name.
pub fn target<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Target>> {
    query(sql::TARGET, name).optional(conn)
}

/// Loads all targets with their volumes, ordered by name.
pub fn with_volumes(conn: &mut SqliteConnection) -> Loading<'_, Vec<(Target, Volume)>> {
    Box::pin(async move {
        let targets = targets(conn).await?;
        let ids: Vec<_> = targets.iter().map(|one| one.spec.volume.to_string()).collect();
        let volumes = load::volumes(conn, &ids).await?;
        let pair = |target: Target| {
            let volume = volumes.iter().find(|one| one.row.volume == target.spec.volume)?;
            Some((target, volume.clone()))
        };
        Ok(targets.into_iter().filter_map(pair).collect())
    })
}
