//! The current or last engine rollout: an upgrade or a rollback of the engines of attached volumes.
//!
//! The catalogue records which engines are changed, in which order, and how far each has come. The leader decides
//! on each step, so a new leader continues from these rows.

mod commands;
mod steps;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::VolumeId;

use crate::Time;
use crate::db::{Loading, Result, json, malformed, query, statements, uuid};
pub use commands::*;

statements! {
    ENGINE_ROLLOUT = "SELECT rollout FROM engine_rollout";
    ENGINE_CHANGES = "SELECT c.*, COALESCE(v.name, c.volume) AS name FROM engine_changes c \
        LEFT JOIN volumes v ON v.id = c.volume ORDER BY position";
    ENGINE_CHANGES_ON = "SELECT volume, serial FROM engine_changes WHERE state = 'changing' AND node = ?";
}

/// An engine upgrade or rollback. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rollout {
    /// Index of the log entry that started it.
    pub id: u64,
    /// Index of the log entry that last changed it or one of its engines.
    pub revision: u64,
    /// It was requested as a rollback.
    pub is_rollback: bool,
    /// The requested settings.
    pub settings: RolloutSettings,
    /// How far it has come.
    pub phase: RolloutPhase,
    /// Why an upgrade was aborted.
    pub reason: String,
    /// When it started.
    pub started: Time,
    /// When it ended.
    pub ended: Option<Time>,
}

/// The phase of a [`Rollout`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutPhase {
    /// The first engines are upgraded.
    Canary,
    /// The canaries are watched.
    Soak,
    /// The other engines are upgraded.
    Upgrading,
    /// The engines are rolled back, on request or because the upgrade was aborted.
    RollingBack,
    /// The upgrade has ended.
    Upgraded,
    /// The rollback has ended.
    RolledBack,
}

impl RolloutPhase {
    /// Whether the rollout has not ended.
    pub fn is_running(self) -> bool {
        !matches!(self, Self::Upgraded | Self::RolledBack)
    }

    /// Whether the target is the previous build of each engine.
    pub fn goes_back(self) -> bool {
        matches!(self, Self::RollingBack | Self::RolledBack)
    }
}

/// The change of one engine in a [`Rollout`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EngineChange {
    /// The position in the order of the rollout.
    pub position: u32,
    /// The volume, which may have been deleted.
    pub volume: VolumeId,
    /// The name of the volume, or its ID if it was deleted.
    pub name: String,
    /// The node on which the volume was attached when the rollout started.
    pub node: String,
    /// How far the change has come.
    pub state: ChangeState,
    /// Index of the log entry that started the change. The satellite reports it with the outcome.
    pub serial: u64,
    /// The epoch of the new engine, or 0.
    pub epoch: u64,
    /// Why the change was skipped or has failed.
    pub reason: String,
}

impl FromRow<'_, SqliteRow> for EngineChange {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            position: row.try_get("position")?,
            volume: VolumeId(uuid(row, "volume")?),
            name: row.try_get("name")?,
            node: row.try_get("node")?,
            state: match row.try_get("state")? {
                "pending" => ChangeState::Pending,
                "changing" => ChangeState::Changing,
                "done" => ChangeState::Done,
                "skipped" => ChangeState::Skipped,
                "failed" => ChangeState::Failed,
                other => return Err(malformed("state", other)),
            },
            serial: row.try_get("serial")?,
            epoch: row.try_get("epoch")?,
            reason: row.try_get("reason")?,
        })
    }
}

/// The state of an [`EngineChange`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeState {
    /// Not started.
    Pending,
    /// In the desired state of the node.
    Changing,
    /// An engine of the target build has taken over.
    Done,
    /// The engine was left as it is.
    Skipped,
    /// The engine could not be rolled back.
    Failed,
}

/// Loads the current or last rollout.
pub fn rollout(conn: &mut SqliteConnection) -> Loading<'_, Option<Rollout>> {
    Box::pin(async move {
        let row = query(ENGINE_ROLLOUT, ()).optional_row(conn).await?;
        row.map(|row| json(&row, "rollout")).transpose()
    })
}

/// Loads the engines of that rollout, in order.
pub fn changes(conn: &mut SqliteConnection) -> Loading<'_, Vec<EngineChange>> {
    query(ENGINE_CHANGES, ()).all(conn)
}

/// Loads the volume ID and the serial of each change in progress on a node.
pub fn changing_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<(String, u64)>> {
    query(ENGINE_CHANGES_ON, node).all(conn)
}
