//! Webhooks: HTTP requests that the leader sends when a health check appears or clears.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Secret, Severity};

/// Request to create a webhook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSpec {
    /// Webhook name.
    pub name: String,
    /// The `https://` or `http://` URL that receives the messages. Its path is never shown.
    pub url: Secret,
    /// The signing secret: `whsec_` and 24 to 64 bytes in Base64. It is never shown.
    pub secret: Secret,
    /// The lowest severity of a check that is reported. Default: `warning`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_severity: Option<Severity>,
    /// PEM certificates that the receiver's certificate is verified against, instead of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// The form of the messages.
    #[serde(default, skip_serializing_if = "WebhookFormat::is_standard")]
    pub format: WebhookFormat,
}

/// The form of a webhook's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WebhookFormat {
    /// The fields `type`, `timestamp`, `text` and `data`.
    #[default]
    Standard,
    /// Only the field `text`, because most chat tools refuse the others.
    Text,
    /// An Adaptive Card, for a workflow of Microsoft Teams.
    Teams,
}

impl WebhookFormat {
    /// Whether this is the default format.
    pub fn is_standard(&self) -> bool {
        *self == Self::Standard
    }
}

/// A webhook, without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Webhook {
    /// Webhook name.
    pub name: String,
    /// The scheme, host and port of its URL.
    pub origin: String,
    /// The lowest severity of a check that is reported.
    pub min_severity: Severity,
    /// The form of its messages.
    #[serde(default)]
    pub format: WebhookFormat,
    /// The current leader's latest attempt to deliver a message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_delivery: Option<WebhookDelivery>,
    /// Catalogue revision of its last change.
    pub revision: u64,
}

impl Webhook {
    /// A webhook without a delivery.
    pub fn new(name: String, origin: String, min_severity: Severity, revision: u64) -> Self {
        Self {
            name,
            origin,
            min_severity,
            format: WebhookFormat::Standard,
            last_delivery: None,
            revision,
        }
    }
}

/// The result of an attempt to deliver a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookDelivery {
    /// When the attempt started.
    pub time: String,
    /// Whether the receiver responded with a 2xx status.
    pub delivered: bool,
    /// The receiver's status, or why there was no response.
    pub result: String,
    /// The number of attempts in a row that have failed, including this one.
    #[serde(default)]
    pub failures: u32,
}
