//! The health check for webhooks whose messages do not arrive.

use stor_api::objects::{Check, Severity, WebhookDelivery};

use super::check::check;

/// A single failure is left to the first retry.
const MIN_FAILURES: u32 = 2;

pub(super) fn checks(deliveries: &[(String, WebhookDelivery)]) -> impl Iterator<Item = Check> {
    let failing = deliveries
        .iter()
        .filter(|(_, last)| last.failures >= MIN_FAILURES);
    failing.map(|(name, last)| {
        check(
            "WEBHOOK_FAILING",
            Severity::Warning,
            format!(
                "the messages of webhook {name} are not delivered: {}",
                last.result
            ),
            format!("webhook/{name}"),
            &format!("repair the receiver, then run: storctl webhook test {name}"),
        )
    })
}
