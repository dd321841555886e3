//! Writes the audit log entry of a command.

use super::Apply;
use crate::audit::{MAX_AUDIT_ENTRIES, Summary};
use crate::command::Action;
use crate::command::By;
use crate::outcome::{Outcome, Reply};
use crate::query::integer;
use crate::sql;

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
        sqlx::query(sql::ADD_AUDIT)
            .bind(self.at)
            .bind(&principal.actor)
            .bind(&principal.origin)
            .bind(&principal.request)
            .bind(change)
            .bind(summary.outcome(reply))
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::TRIM_AUDIT)
            .bind(integer(MAX_AUDIT_ENTRIES))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }
}
