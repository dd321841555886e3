//! Writes the audit log entry of a command.

use super::Apply;
use crate::audit::{AUDIT_KEPT, Summary};
use crate::command::Action;
use crate::command::By;
use crate::outcome::{Outcome, Reply};
use crate::query::integer;
use crate::sql;

impl Apply<'_> {
    /// Notes a change that somebody asked for, and what became of it. Not what was so already, nor what a tenant was refused: whoever asks for that
    /// again and again would push everything else out.
    pub(super) async fn audit(&mut self, by: &By, action: &Action, reply: &Reply) -> Result<(), sqlx::Error> {
        let refused = reply.is_err() && by.tenant.is_some();
        if refused || matches!(reply, Ok(Outcome::Unchanged)) {
            return Ok(());
        }
        let summary = Summary::of(action);
        let change = summary.change(self.conn).await?;
        sqlx::query(sql::ADD_AUDIT)
            .bind(self.at)
            .bind(&by.who)
            .bind(&by.origin)
            .bind(&by.request)
            .bind(change)
            .bind(summary.outcome(reply))
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::TRIM_AUDIT)
            .bind(integer(AUDIT_KEPT))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }
}
