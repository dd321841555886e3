//! The health check for webhooks whose messages do not arrive.

use stor_api::objects::{Check, Severity, WebhookDelivery};

use super::check::check;
use crate::webhook::is_failing;

pub(super) fn checks(deliveries: &[(String, WebhookDelivery)]) -> impl Iterator<Item = Check> {
    let failing = deliveries.iter().filter(|(_, last)| is_failing(last));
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
