//! Writes the audit log entry of a command.

use super::Apply;
use crate::audit::{DENIED_REQUEST, MAX_AUDIT_ENTRIES, MAX_DENIAL_ENTRIES, Summary, stored_text};
use crate::command::{Action, By, Note};
use crate::db::query;
use crate::feature_version::DENIAL_RETENTION;
use crate::outcome::{Outcome, Reply};
use crate::sql;

/// Maximum number of logins and logouts in the log. A viewer could otherwise displace all changes.
const MAX_LOGIN_ENTRIES: u32 = 2000;

impl Apply<'_> {
    /// Records a requested change and its outcome. Commands that changed nothing and rejected commands of
    /// tenants are not recorded, because a client that repeats them could push all other entries out of the
    /// log.
    pub(super) async fn audit(
        &mut self,
        principal: &By,
        action: &Action,
        reply: &Reply,
    ) -> Result<(), sqlx::Error> {
        let tenant_rejected = reply.is_err() && principal.tenant.is_some();
        if tenant_rejected || matches!(reply, Ok(Outcome::Unchanged)) {
            return Ok(());
        }
        let summary = Summary::of(action);
        let change = summary.change(self.conn).await?;
        query(
            sql::ADD_AUDIT,
            (
                self.at,
                stored_text(&principal.actor),
                stored_text(&principal.origin),
                stored_text(&principal.request),
                change,
                summary.outcome(reply),
            ),
        )
        .execute(self.conn)
        .await?;
        self.trim_audit(action).await
    }

    /// Removes the oldest entries. Denied requests and logins have their own limits.
    async fn trim_audit(&mut self, action: &Action) -> Result<(), sqlx::Error> {
        if matches!(action, Action::Note(Note { name, .. }) if name == DENIED_REQUEST)
            && self.feature_version >= DENIAL_RETENTION
        {
            query(sql::TRIM_AUDIT_OF_CHANGE, (DENIED_REQUEST, MAX_DENIAL_ENTRIES))
                .execute(self.conn)
                .await?;
        }
        if matches!(action, Action::LogIn(_) | Action::EndSession { .. }) {
            query(sql::logins::TRIM_AUDITED_LOGINS, MAX_LOGIN_ENTRIES)
                .execute(self.conn)
                .await?;
        }
        let (statement, limit) = if self.feature_version >= DENIAL_RETENTION {
            (sql::TRIM_AUDIT_TO_COUNT, MAX_AUDIT_ENTRIES + MAX_DENIAL_ENTRIES)
        } else {
            (sql::TRIM_AUDIT, MAX_AUDIT_ENTRIES)
        };
        query(statement, limit).execute(self.conn).await?;
        Ok(())
    }
}
