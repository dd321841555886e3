//! Applying commands to a database without Raft, for application tests and tools.

use sqlx::{Connection, SqliteConnection};

use crate::{Application, applied_state};

/// An error preparing a database or replaying commands.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The tables could not be created.
    #[error("cannot prepare the database: {0}")]
    Migrate(#[from] sqlx::migrate::MigrateError),
    /// A command failed. The database is unchanged.
    #[error("cannot apply the command at index {index}: {source}")]
    Apply {
        /// The log index of the command.
        index: u64,
        /// The underlying error.
        source: sqlx::Error,
    },
    /// A database operation failed.
    #[error("database error: {0}")]
    Database(#[from] sqlx::Error),
}

/// Creates the tables of the application and of this crate in an empty database.
///
/// Not cancel-safe: always await it to completion.
pub async fn prepare<A: Application>(conn: &mut SqliteConnection) -> Result<(), ReplayError> {
    A::migrator().run_direct(None, conn, false).await?;
    applied_state::create(conn).await?;
    Ok(())
}

/// Applies commands in one transaction, as the state machine does. The first command gets the index `first`.
///
/// Not cancel-safe: always await it to completion.
pub async fn replay<A: Application>(
    conn: &mut SqliteConnection,
    first: u64,
    commands: &[A::Command],
) -> Result<Vec<A::Reply>, ReplayError> {
    let mut transaction = conn.begin_with("BEGIN IMMEDIATE").await?;
    let mut replies = Vec::with_capacity(commands.len());
    for (index, command) in (first..).zip(commands) {
        let reply = A::apply(&mut transaction, index, command).await;
        replies.push(reply.map_err(|source| ReplayError::Apply { index, source })?);
    }
    transaction.commit().await?;
    Ok(replies)
}

/// Replaces the contents of a prepared database with those of the database at `path`, as a member does when
/// it installs a snapshot.
///
/// Not cancel-safe: always await it to completion.
pub async fn install_copy(conn: &mut SqliteConnection, path: &std::path::Path) -> Result<(), ReplayError> {
    Ok(crate::snapshot::install::install(conn, path).await?)
}
