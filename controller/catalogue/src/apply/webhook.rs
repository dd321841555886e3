//! Creation, progress and deletion of webhooks.

use super::{Apply, ApplyResult, expect_revision};
use crate::db::Json;
use crate::outcome::{Kind, Object, Outcome};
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
            return Err(object.exists("it has other settings or another secret"));
        }
        if all.len() >= MAX_WEBHOOKS {
            let state = format!("cannot be created: the cluster has the maximum of {MAX_WEBHOOKS} webhooks");
            return Err(object.wrong_state(state));
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(
            sql::INSERT_WEBHOOK,
            (&spec.name, Json(spec), Json(&Outbox::default()), self.index),
        )
        .await?;
        let message = format!("Webhook {} was created.", spec.name);
        self.info("webhook-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    async fn require_webhook(&mut self, name: &str, expect: Option<u64>) -> ApplyResult<Object> {
        let object = Object::new(Kind::Webhook, name);
        let all = webhooks(self.conn).await?;
        let Some(found) = all.iter().find(|one| one.spec.name == name) else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, found.revision)?;
        Ok(object)
    }

    pub(super) async fn advance_webhook(&mut self, args: &AdvanceWebhook) -> ApplyResult {
        let object = self.require_webhook(&args.name, Some(args.expect)).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_OUTBOX, (Json(&args.outbox), self.index, &args.name))
            .await?;
        if args.dropped {
            let message = format!("A message to {object} could not be delivered and was dropped.");
            self.warn("webhook-failed", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(super) async fn delete_webhook(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = self.require_webhook(name, expect).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::DELETE_WEBHOOK, name).await?;
        let message = format!("Webhook {name} was deleted.");
        self.info("webhook-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
