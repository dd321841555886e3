//! The catalogue: the objects that users have requested and the state that the data path depends on. It is
//! stored in SQLite and is identical on every controller.
//!
//! A [`Command`] is the only way to change it. [`apply`] is deterministic: it maps rows and a command to new
//! rows and a [`Reply`], without a clock or random numbers, so replaying the log reproduces the database.
//! Queries are in [`load`].
//!
//! State that satellites observe (heartbeats, free space, progress) is not stored here.

#![expect(
    clippy::disallowed_fields,
    reason = "this crate records what the verdicts are made from"
)]

pub mod annotation;
pub mod api_token;
mod apply;
pub mod audit;
pub mod backup;
pub mod ca;
pub mod checksums;
pub mod command;
mod db;
pub mod engine_rollout;
pub mod feature_version;
pub mod last_backup;
pub mod load;
pub mod log_filter;
pub mod login;
pub mod mirror;
mod mutations;
pub mod outcome;
pub mod row;
pub mod schedule;
pub mod scrub;
pub mod snapshot;
pub mod source_network;
mod sql;
pub mod target;
pub mod tenant;
#[cfg(test)]
mod tests;
pub mod transfer;
pub mod webhook;

// For the test fixture, which other crates compile too.
#[cfg(test)]
extern crate self as stor_catalogue;

use std::sync::LazyLock;

use sqlx::SqliteConnection;
use sqlx::migrate::Migrator;
use stor_raft::Application;

pub use apply::{apply, check, is_newer_view};
pub use command::{Action, Command};
pub use db::Loading;
pub use outcome::{Kind, Object, Outcome, Rejected, Reply};

/// The schema migrations.
pub static MIGRATOR: LazyLock<Migrator> =
    LazyLock::new(|| stor_raft::migrator(include!(concat!(env!("OUT_DIR"), "/migrations.rs"))));

/// Maximum number of stored events. The oldest are deleted first.
pub const MAX_EVENTS: u64 = 10_000;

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
}
