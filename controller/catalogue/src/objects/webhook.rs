//! Webhooks and their outboxes.
//!
//! A message is stored before it is sent, together with the checks that it reports. A new leader therefore neither
//! reports a check again nor misses that one has cleared.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{Row, SqliteConnection};
use stor_api::objects::{Secret, Severity, WebhookDelivery, WebhookFormat};

use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, json, malformed, query, statements};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of webhooks. The leader sends to all of them at the same time.
const MAX_WEBHOOKS: usize = 16;

statements! {
    WEBHOOKS = "SELECT spec, outbox, revision FROM webhooks ORDER BY name";
    INSERT_WEBHOOK = "INSERT INTO webhooks VALUES (?, ?, ?, ?)";
    SET_OUTBOX = "UPDATE webhooks SET outbox = ?, revision = ? WHERE name = ?";
    DELETE_WEBHOOK = "DELETE FROM webhooks WHERE name = ?";
}

/// The settings of a webhook.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredWebhookSpec {
    /// Webhook name.
    pub name: String,
    /// The receiver. The path of a chat tool's URL is a credential.
    pub url: Secret,
    /// The part of the URL that may be shown.
    pub origin: String,
    /// The signing secret.
    pub secret: Secret,
    /// The lowest severity that is reported.
    pub min_severity: Severity,
    /// The PEM certificates to trust instead of the system's.
    pub ca_certificates: Option<String>,
    /// The form of its messages.
    #[serde(default, skip_serializing_if = "WebhookFormat::is_standard")]
    pub format: WebhookFormat,
}

/// What a receiver was told about the checks with one code.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reported {
    /// The highest severity.
    pub severity: Severity,
    /// The affected objects. Empty if there are too many to list.
    pub objects: BTreeSet<String>,
}

/// A message to a receiver.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The ID, by which the receiver detects a repetition.
    pub id: String,
    /// The JSON text.
    pub body: String,
}

/// The progress of a webhook.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Outbox {
    /// The failing checks by code, as of the newest message.
    pub reported: BTreeMap<String, Reported>,
    /// The same as of the newest delivered message.
    pub delivered: BTreeMap<String, Reported>,
    /// The newest message, until it is delivered or dropped.
    pub pending: Option<Message>,
    /// The attempt with which the receiver began to count as failing, until one succeeds. A new leader starts from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<WebhookDelivery>,
}

impl Outbox {
    /// The outbox after the last attempt. What still holds of a dropped message becomes part of the next one.
    #[must_use]
    pub fn finished(&self, is_delivered: bool) -> Self {
        let known = if is_delivered {
            &self.reported
        } else {
            &self.delivered
        };
        Self {
            reported: known.clone(),
            delivered: known.clone(),
            pending: None,
            failure: self.failure.clone().filter(|_| !is_delivered),
        }
    }
}

/// The arguments of [`crate::Action::AdvanceWebhook`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdvanceWebhook {
    /// Webhook name.
    pub name: String,
    /// The expected revision.
    pub expect: u64,
    /// The new outbox.
    pub outbox: Outbox,
    /// Whether the pending message was dropped after its last attempt.
    pub dropped: bool,
}

/// A webhook.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Webhook {
    /// Its settings.
    pub spec: StoredWebhookSpec,
    /// Its progress.
    pub outbox: Outbox,
    /// Index of the last log entry that changed it.
    pub revision: u64,
}

/// Loads all webhooks, ordered by name.
pub fn webhooks(conn: &mut SqliteConnection) -> Loading<'_, Vec<Webhook>> {
    let decode = |row: &SqliteRow| {
        Ok(Webhook {
            // The usual error would put the secrets into the log.
            spec: json(row, "spec").map_err(|_| malformed("spec", "[redacted]"))?,
            outbox: json(row, "outbox")?,
            revision: row.try_get("revision")?,
        })
    };
    Box::pin(async move { query(WEBHOOKS, ()).rows(conn).await?.iter().map(decode).collect() })
}

impl Apply<'_> {
    pub(crate) async fn create_webhook(&mut self, spec: &StoredWebhookSpec) -> ApplyResult {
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
        let values = (&spec.name, Json(spec), Json(&Outbox::default()), self.index);
        self.run(INSERT_WEBHOOK, values).await?;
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

    pub(crate) async fn advance_webhook(&mut self, args: &AdvanceWebhook) -> ApplyResult {
        let object = self.require_webhook(&args.name, Some(args.expect)).await?;
        self.run(SET_OUTBOX, (Json(&args.outbox), self.index, &args.name))
            .await?;
        if args.dropped {
            let message = format!("A message to {object} could not be delivered and was dropped.");
            self.warn("webhook-failed", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn delete_webhook(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = self.require_webhook(name, expect).await?;
        self.run(DELETE_WEBHOOK, name).await?;
        let message = format!("Webhook {name} was deleted.");
        self.info("webhook-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
