//! The actions on webhooks.

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{OneOf, Pem, Secret, Text};
use super::field::{optional, required};

const ON_WEBHOOKS: Action = Action {
    page: "/ui/webhooks",
    ..DEFAULTS
};

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "webhook-create",
        label: "Create webhook",
        title: "Create a webhook",
        description: "The leader sends a signed message when a health check appears or clears.",
        operation: "webhooks_create",
        command: "webhook create {name} URL",
        fields: &[
            required("name", "Name", Text, "", "on-call"),
            required("url", "URL", Secret, "", "https://HOST/PATH"),
            optional(
                "format",
                "Format",
                OneOf(&["standard", "text", "teams"]),
                "--format",
                "standard by default; text for most chat tools",
            ),
            optional(
                "min_severity",
                "Lowest severity",
                OneOf(&["info", "warning", "error"]),
                "--min-severity",
                "warning by default",
            ),
            optional("secret", "Signing secret", Secret, "--secret-file", "generated"),
            optional(
                "ca_certificates",
                "CA certificates of the receiver",
                Pem,
                "--receiver-ca-file",
                "the system's",
            ),
        ],
        then: Then::ShowWebhookSecret,
        ..ON_WEBHOOKS
    },
    Action {
        id: "webhook-test",
        label: "Test",
        title: "Test the webhook {webhook}",
        description: "The leader sends one test message.",
        operation: "webhooks_test",
        command: "webhook test {webhook}",
        then: Then::CheckDelivery,
        ..ON_WEBHOOKS
    },
    Action {
        id: "webhook-delete",
        label: "Delete",
        title: "Delete the webhook {webhook}",
        description: "Its receiver gets no more messages. The cluster forgets its URL and its secret.",
        operation: "webhooks_delete",
        command: "webhook delete {webhook}",
        confirm: Some("{webhook}"),
        ..ON_WEBHOOKS
    },
];
