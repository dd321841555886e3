//! The catalogue: the objects that users have requested and the state that the data path depends on. It is
//! stored in SQLite and is identical on every controller.
//!
//! A [`Command`] is the only way to change it. [`apply`] is deterministic: it maps rows and a command to new
//! rows and a [`Reply`], without a clock or random numbers, so replaying the log reproduces the database.
//! Each object has a module with its row, its queries and its commands.
//!
//! State that satellites observe (heartbeats, free space, progress) is not stored here.

pub mod audit;
pub mod command;
mod context;
mod db;
pub mod feature_version;
pub mod log_filter;
mod mutations;
mod objects;
pub mod outcome;
mod rehearsal;
mod state_machine;
#[cfg(test)]
mod tests;
mod time;

// For the test fixture, which other crates compile too.
#[cfg(test)]
extern crate self as stor_catalogue;

use std::sync::LazyLock;
use std::time::SystemTime;

use jiff::Timestamp;
use sqlx::SqliteConnection;
use sqlx::migrate::Migrator;
use stor_raft::Application;

use crate::feature_version::OLDEST;

pub use command::{Action, Command};
pub use db::Loading;
pub use objects::*;
pub use outcome::{Kind, Object, Outcome, Rejected, Reply};
pub use rehearsal::{Rehearsal, rehearse};
pub use state_machine::apply;
pub use time::Time;

/// The schema migrations.
pub static MIGRATOR: LazyLock<Migrator> =
    LazyLock::new(|| stor_raft::migrator(include!(concat!(env!("OUT_DIR"), "/migrations.rs"))));

/// The catalogue as a Raft state machine.
#[derive(Debug)]
pub struct Catalogue;

impl Application for Catalogue {
    type Command = Command;
    type Reply = Reply;

    fn migrator() -> &'static Migrator {
        &MIGRATOR
    }

    async fn apply(
        conn: &mut SqliteConnection,
        index: u64,
        command: &Self::Command,
    ) -> Result<Self::Reply, sqlx::Error> {
        apply(conn, index, command).await
    }

    async fn is_outdated(conn: &mut SqliteConnection) -> Result<bool, sqlx::Error> {
        Ok(cluster::cluster_id(conn).await?.is_none() || cluster::feature_version(conn).await? < OLDEST)
    }

    fn selects_outdated_rules(command: &Command) -> bool {
        matches!(command.action, Action::RaiseFeatureVersion { to } if to < OLDEST)
    }

    async fn convert(conn: &mut SqliteConnection, index: u64, now: SystemTime) -> Result<(), sqlx::Error> {
        let command = Command {
            at: Timestamp::try_from(now).unwrap_or_default().into(),
            principal: None,
            action: Action::RaiseFeatureVersion { to: OLDEST },
        };
        // A raise is never rejected.
        apply(conn, index, &command).await.map(drop)
    }
}
