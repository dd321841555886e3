//! Creation, progress and deletion of webhooks.

use super::{Apply, ApplyResult, Severity, expect_revision, json};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::sql;
use crate::webhook::{AdvanceWebhook, Outbox, StoredWebhookSpec, webhooks};

/// Maximum number of webhooks. The leader sends to all of them at the same time.
const MAX_WEBHOOKS: usize = 16;

impl Apply<'_> {
    pub(super) async fn create_webhook(&mut self, spec: &StoredWebhookSpec) -> ApplyResult {
        let object = Object::new(Kind::Webhook, &spec.name);
        let all = webhooks(self.conn).await?;
        if let Some(existing) = all.iter().find(|one| one.spec.name == spec.name) {
            if existing.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            let difference = "it has other settings or another secret".to_owned();
            return Err(Rejected::Exists { object, difference }.into());
        }
        if all.len() >= MAX_WEBHOOKS {
            let state = format!("cannot be created: the cluster has the maximum of {MAX_WEBHOOKS} webhooks");
            return Err(Rejected::State { object, state }.into());
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::INSERT_WEBHOOK)
            .bind(&spec.name)
            .bind(json(spec)?)
            .bind(json(&Outbox::default())?)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Webhook {} was created.", spec.name);
        self.event(Severity::Info, "webhook-created", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    async fn require_webhook(&mut self, name: &str, expect: Option<u64>) -> ApplyResult<Object> {
        let object = Object::new(Kind::Webhook, name);
        let all = webhooks(self.conn).await?;
        let Some(found) = all.iter().find(|one| one.spec.name == name) else {
            return Err(Rejected::NotFound { object }.into());
        };
        expect_revision(&object, expect, found.revision)?;
        Ok(object)
    }

    pub(super) async fn advance_webhook(&mut self, args: &AdvanceWebhook) -> ApplyResult {
        let object = self.require_webhook(&args.name, Some(args.expect)).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_OUTBOX)
            .bind(json(&args.outbox)?)
            .bind(integer(self.index))
            .bind(&args.name)
            .execute(&mut *self.conn)
            .await?;
        if args.dropped {
            let message = format!("A message to {object} could not be delivered and was dropped.");
            self.event(Severity::Warning, "webhook-failed", &object, &message)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    pub(super) async fn delete_webhook(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = self.require_webhook(name, expect).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::DELETE_WEBHOOK)
            .bind(name)
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Webhook {name} was deleted.");
        self.event(Severity::Info, "webhook-deleted", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
