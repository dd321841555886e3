//! The interface that a user of this crate implements: commands, replies, tables, and how a command changes
//! the tables.

use std::fmt::Debug;
use std::future::Future;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{SqlSafeStr as _, SqliteConnection};

/// A state machine stored in SQLite.
///
/// Commands are stored and sent as JSON, so a field that is added later needs `#[serde(default)]`, and a
/// released variant must keep its name. Table names that start with `stor_raft_` or `_sqlx_` are reserved.
pub trait Application: Send + Sync + 'static {
    /// The replicated command. It must carry every input that its effect depends on: timestamps, ids and
    /// expected revisions.
    type Command: Serialize + DeserializeOwned + Clone + Debug + Send + Sync + 'static;
    /// The result that is returned to the proposer. A rejection of the command is also a reply.
    type Reply: Serialize + DeserializeOwned + Clone + Debug + Send + Sync + 'static;

    /// Migrations of the application's tables.
    fn migrator() -> &'static Migrator;

    /// Applies one committed command inside the open transaction.
    ///
    /// Must be deterministic and read only the command and the database. An error means that storage failed,
    /// and it stops the node. To reject a command, return a reply and leave the database unchanged. The
    /// transaction is shared with other commands, so do not commit it or roll it back.
    fn apply(
        conn: &mut SqliteConnection,
        index: u64,
        command: &Self::Command,
    ) -> impl Future<Output = Result<Self::Reply, sqlx::Error>> + Send;

    /// Whether the database is not known to have reached the apply rules of this release. It may have the schema of
    /// any release. Such a database is converted, or replaced with another member's, before Raft starts.
    fn is_outdated(_conn: &mut SqliteConnection) -> impl Future<Output = Result<bool, sqlx::Error>> + Send {
        async { Ok(false) }
    }

    /// Whether the entries after this command need apply rules that this release no longer has.
    fn selects_outdated_rules(_command: &Self::Command) -> bool {
        false
    }

    /// Brings a migrated database, which ends at the entry `index`, to the oldest apply rules of this release. The
    /// other members copy the result, so it may depend on `now`. A database that is not outdated must stay as it is.
    fn convert(
        _conn: &mut SqliteConnection,
        _index: u64,
        _now: SystemTime,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send {
        async { Ok(()) }
    }
}

/// Builds a migrator from `(version, description, SQL)` steps. Each step runs in a transaction.
pub fn migrator(steps: &[(i64, &'static str, &'static str)]) -> Migrator {
    let migration = |&(version, description, sql): &(i64, &'static str, &'static str)| {
        Migration::new(
            version,
            description.into(),
            MigrationType::Simple,
            sql.into_sql_str(),
            false,
        )
    };
    Migrator::with_migrations(steps.iter().map(migration).collect())
}
