//! Webhooks and their outboxes.
//!
//! A message is stored before it is sent, together with the checks that it reports. A new leader therefore neither
//! reports a check again nor misses that one has cleared.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{Row, SqliteConnection};
use stor_api::objects::{Secret, Severity};

use crate::db::{Loading, json, malformed, query};
use crate::sql;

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
    Box::pin(async move {
        query(sql::WEBHOOKS, ())
            .rows(conn)
            .await?
            .iter()
            .map(decode)
            .collect()
    })
}
