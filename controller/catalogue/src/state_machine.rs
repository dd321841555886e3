//! The catalogue's state machine. Applying a command loads the affected rows, validates the command and
//! writes the result. Every rejection happens before the first write, so [`check`] (a dry run) can stop where
//! writing would begin.

use futures_util::future::BoxFuture;
use sqlx::SqliteConnection;

use crate::Time;
use crate::command::{Action, Command};
use crate::context::{Apply, ApplyError, ApplyResult, unsupported_version};
use crate::feature_version::NEWEST;
use crate::objects::cluster;
use crate::outcome::Reply;

/// Applies the command of log entry `index` inside the caller's transaction. An `Err` is a database error,
/// and the caller must not commit.
pub fn apply<'a>(
    conn: &'a mut SqliteConnection,
    index: u64,
    command: &'a Command,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let version = supported_version(conn).await?;
        let mut apply = Apply {
            conn,
            feature_version: version,
            index,
            at: &command.at,
            dry_run: false,
            tenant: command
                .principal
                .as_ref()
                .and_then(|principal| principal.tenant.as_deref()),
            actor: command.principal.as_ref().map(|principal| &*principal.actor),
        };
        let reply = reply(apply.action(&command.action).await)?;
        if let Some(principal) = &command.principal {
            apply.audit(principal, &command.action, &reply).await?;
        }
        Ok(reply)
    })
}

/// Returns the reply that [`apply`] would give now, without writing anything. With `tenant`, only that
/// tenant's objects are visible.
pub fn check<'a>(
    conn: &'a mut SqliteConnection,
    action: &'a Action,
    tenant: Option<&'a str>,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let version = supported_version(conn).await?;
        let mut apply = Apply {
            conn,
            feature_version: version,
            index: 0,
            at: &Time::default(),
            dry_run: true,
            tenant,
            actor: None,
        };
        reply(apply.action(action).await)
    })
}

/// Loads the cluster feature version. Fails if this controller does not support it.
async fn supported_version(conn: &mut SqliteConnection) -> Result<u32, sqlx::Error> {
    let version = cluster::feature_version(conn).await?;
    if version <= NEWEST {
        Ok(version)
    } else {
        Err(unsupported_version(version))
    }
}

fn reply(result: ApplyResult) -> Result<Reply, sqlx::Error> {
    match result {
        Ok(outcome) => Ok(Ok(outcome)),
        Err(ApplyError::Rejected(rejected)) => Ok(Err(*rejected)),
        Err(ApplyError::Database(error)) => Err(error),
    }
}
