//! The catalogue's state machine. Applying a command loads the affected rows, validates the command and
//! writes the result. Every rejection happens before the first write.

use futures_util::future::BoxFuture;
use sqlx::SqliteConnection;

use crate::command::{Action, Command};
use crate::context::{Apply, ApplyError, ApplyResult, unsupported_version};
use crate::feature_version::{GRANTED_ACCESS, NEWEST, OLDEST};
use crate::objects::{cluster, revocation};
use crate::outcome::{Outcome, Reply};

/// Applies the command of log entry `index` inside the caller's transaction. An `Err` is a database error,
/// and the caller must not commit.
pub fn apply<'a>(
    conn: &'a mut SqliteConnection,
    index: u64,
    command: &'a Command,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let version = supported_version(conn, &command.action).await?;
        let mut apply = Apply {
            conn,
            feature_version: version,
            index,
            at: &command.at,
            tenant: command
                .principal
                .as_ref()
                .and_then(|principal| principal.tenant.as_deref()),
            principal: command.principal.as_ref(),
        };
        apply.audited(&command.action).await
    })
}

impl Apply<'_> {
    async fn audited(&mut self, action: &Action) -> Result<Reply, sqlx::Error> {
        let reply = reply(with_revocations(self, action).await)?;
        if let Some(principal) = self.principal
            && !matches!(action, Action::Together { .. })
        {
            self.audit(principal, action, &reply).await?;
        }
        Ok(reply)
    }

    pub(crate) async fn together(&mut self, actions: &[Action]) -> ApplyResult {
        self.begin_trial().await?;
        for action in actions {
            if let Err(rejected) = self.audited(action).await? {
                self.end_trial(false).await?;
                if let Some(principal) = self.principal {
                    self.audit(principal, action, &Err(rejected.clone())).await?;
                }
                return Err(rejected.into());
            }
        }
        self.end_trial(true).await?;
        Ok(Outcome::Changed)
    }
}

/// Whether the command can end a grant, or make one again. A new token has a new ID.
fn changes_grants(action: &Action) -> bool {
    matches!(
        action,
        Action::DeleteApiToken(_)
            | Action::DeleteTenant(_)
            | Action::SetOidc { .. }
            | Action::CreateRemote(_)
            | Action::ChangeRemote(_)
            | Action::HandOverBackups(_)
            | Action::DeleteRemote(_)
            | Action::ChangeSnapshotGrants(_)
            | Action::GiveVolume(_)
            | Action::CreateTarget(_)
            | Action::ChangeTarget(_)
            | Action::DeleteTarget(_)
            | Action::CreateWebhook(_)
            | Action::DeleteWebhook { .. }
    )
}

/// Applies an action, and records the access that it has revoked.
async fn with_revocations(apply: &mut Apply<'_>, action: &Action) -> ApplyResult {
    if apply.feature_version < GRANTED_ACCESS || !changes_grants(action) {
        return apply.action(action).await;
    }
    let before = revocation::grants(apply.conn).await?;
    let outcome = apply.action(action).await?;
    apply.record_revocations(&before).await?;
    Ok(outcome)
}

/// Loads the cluster feature version. Fails if this controller lacks its rules for `action`.
async fn supported_version(conn: &mut SqliteConnection, action: &Action) -> Result<u32, sqlx::Error> {
    let version = cluster::feature_version(conn).await?;
    // Every cluster starts at version 0, and gets its first real one from these.
    let is_setup = matches!(
        action,
        Action::InitCluster { .. } | Action::RaiseFeatureVersion { .. }
    );
    if version <= NEWEST && (version >= OLDEST || is_setup) {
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
