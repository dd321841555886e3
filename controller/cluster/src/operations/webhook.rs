//! Validation of webhooks, and the delivery of a message with a Standard Webhooks signature.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use ring::hmac;
use serde_json::{Value, json};
use stor_api::name;
use stor_api::objects::{Secret, Severity, WebhookDelivery, WebhookFormat, WebhookSpec};
use stor_backup::http_client;
use stor_catalogue::webhook::{Message, StoredWebhookSpec};
use stor_host::root_cause;
use stor_input::text::printable;
use uuid::Uuid;

use crate::cluster::{Cluster, now};

/// The time limit of one attempt. A client that requests a test tries the next controller after 10 s.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_URL_BYTES: usize = 2048;
const MAX_CA_BYTES: usize = 64 << 10;

/// Returns the stored form of a request. No error repeats the URL or the secret.
pub fn validate(spec: WebhookSpec) -> Result<StoredWebhookSpec, String> {
    if name::check(name::Kind::Class, &spec.name).is_err() {
        return Err(format!("invalid webhook name: use {}", name::NAME_FORM));
    }
    key(&spec.secret)?;
    let ca = spec.ca_certificates.as_deref();
    if spec.url.0.len() > MAX_URL_BYTES || ca.is_some_and(|pem| pem.len() > MAX_CA_BYTES) {
        return Err(format!(
            "the URL may have {MAX_URL_BYTES} bytes, and the CA certificates {MAX_CA_BYTES}"
        ));
    }
    let request = http_client(ca, DELIVERY_TIMEOUT)?.post(&spec.url.0).build().ok();
    let request = request
        .filter(|request| matches!(request.url().scheme(), "http" | "https"))
        .ok_or("invalid URL: expected https://HOST/PATH or http://HOST/PATH")?;
    Ok(StoredWebhookSpec {
        origin: request.url().origin().ascii_serialization(),
        name: spec.name,
        url: spec.url,
        secret: spec.secret,
        min_severity: spec.min_severity.unwrap_or(Severity::Warning),
        ca_certificates: spec.ca_certificates,
        format: spec.format,
    })
}

/// Advises another format if the receiver is a service that is known to need it. Teams accepts a message before it
/// reads it, so no delivery would show the mistake.
pub fn format_advice(spec: &StoredWebhookSpec) -> Option<String> {
    let known = [
        (".logic.azure.com", "Microsoft Teams", "teams"),
        (".api.powerplatform.com", "Microsoft Teams", "teams"),
        ("/chat.googleapis.com", "Google Chat", "text"),
    ];
    let (_, service, format) = known.into_iter().find(|(end, ..)| spec.origin.ends_with(end))?;
    (json!(spec.format) != format)
        .then(|| format!("{service} shows only messages of a webhook with `--format {format}`"))
}

fn key(secret: &Secret) -> Result<hmac::Key, &'static str> {
    let bytes = secret
        .0
        .strip_prefix("whsec_")
        .and_then(|text| STANDARD.decode(text).ok());
    bytes
        .filter(|bytes| (24..=64).contains(&bytes.len()))
        .map(|bytes| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
        .ok_or("invalid secret: expected whsec_ followed by 24 to 64 bytes in Base64")
}

/// The `webhook-signature` header for a message that is sent at the given Unix time.
pub fn signature(secret: &Secret, Message { id, body }: &Message, time: i64) -> Result<String, &'static str> {
    let tag = hmac::sign(&key(secret)?, format!("{id}.{time}.{body}").as_bytes());
    Ok(format!("v1,{}", STANDARD.encode(tag)))
}

/// Builds a message. `lines` are for people, and may quote what a tenant has written.
pub fn message(format: WebhookFormat, kind: &str, lines: &[String], data: &Value) -> Message {
    let text: Vec<_> = lines.iter().map(|line| without_markup(line)).collect();
    let text = text.join("\n");
    let body = match format {
        WebhookFormat::Text => json!({ "text": text }),
        WebhookFormat::Teams => adaptive_card(lines),
        WebhookFormat::Standard => json!({ "type": kind, "timestamp": now(), "text": text, "data": data }),
    };
    Message {
        id: format!("msg_{}", Uuid::now_v7().simple()),
        body: body.to_string(),
    }
}

/// Keeps chat tools from reading a mention or a disguised link in a line.
fn without_markup(line: &str) -> String {
    let mut text = String::new();
    for part in printable(line).split_inclusive('@') {
        // `db@daily` stays as it is, so that it can be copied into a command.
        let is_in_name = text
            .strip_suffix('@')
            .map(|before| before.ends_with(char::is_alphanumeric));
        let is_broadcast = ["everyone", "here"].iter().any(|word| part.starts_with(word));
        if is_in_name.is_some_and(|is_in_name| !is_in_name || is_broadcast) {
            text.push('\u{200b}');
        }
        text.push_str(part);
    }
    text.replace('<', "&lt;").replace("](", "] (")
}

/// Unlike a text block, a text run has no Markdown.
fn adaptive_card(lines: &[String]) -> Value {
    let block = |line| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] });
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": lines.iter().map(block).collect::<Value>(),
    });
    json!({
        "type": "message",
        "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "content": card }],
    })
}

/// Makes one attempt and records its result. Cancel-safe, but the message may still arrive.
pub fn deliver<'a>(
    cluster: &'a Cluster,
    spec: &'a StoredWebhookSpec,
    message: &'a Message,
) -> BoxFuture<'a, WebhookDelivery> {
    Box::pin(async move {
        let mut delivery = WebhookDelivery {
            time: now().to_string(),
            ..WebhookDelivery::default()
        };
        (delivery.delivered, delivery.result) =
            post(spec, message).await.unwrap_or_else(|reason| (false, reason));
        let mut deliveries = cluster.webhook_deliveries();
        if !delivery.delivered {
            let earlier = deliveries.get(&spec.name).map_or(0, |last| last.failures);
            delivery.failures = earlier.saturating_add(1);
        }
        deliveries.insert(spec.name.clone(), delivery.clone());
        delivery
    })
}

/// Never reads the body of the response, so that a webhook cannot fetch data from the controller's network.
async fn post(spec: &StoredWebhookSpec, message: &Message) -> Result<(bool, String), String> {
    let ca = spec.ca_certificates.clone();
    // This reads the system's certificates from disk.
    let client = tokio::task::spawn_blocking(move || http_client(ca.as_deref(), DELIVERY_TIMEOUT));
    let client = client.await.map_err(|error| error.to_string())??;
    let time = jiff::Timestamp::now().as_second();
    let request = client
        .post(&spec.url.0)
        .header("content-type", "application/json")
        .header("webhook-id", &message.id)
        .header("webhook-timestamp", time)
        .header("webhook-signature", signature(&spec.secret, message, time)?)
        .body(message.body.clone());
    let response = request
        .send()
        .await
        .map_err(|error| root_cause(&error.without_url()))?;
    Ok((
        response.status().is_success(),
        format!("HTTP {}", response.status()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_no_mention_and_no_disguised_link() {
        for (line, expected) in [
            ("@channel and (@all)", "@\u{200b}channel and (@\u{200b}all)"),
            ("a@everyone <!here>", "a@\u{200b}everyone &lt;!here>"),
            ("[docs](https://a.example)", "[docs] (https://a.example)"),
            ("snapshot db@daily", "snapshot db@daily"),
        ] {
            assert_eq!(without_markup(line), expected);
        }
        assert!(!without_markup("a\n# b").contains('\n'));
    }

    #[test]
    fn known_receiver_gets_advice_until_the_format_fits() {
        let advice = |url: &str, format: &str| {
            let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
            let spec = json!({"name": "a", "url": url, "secret": secret, "format": format});
            format_advice(&validate(serde_json::from_value(spec).unwrap()).unwrap())
        };
        let teams = "https://prod-1.westeurope.logic.azure.com:443/workflows/1";
        assert!(advice(teams, "text").unwrap().contains("--format teams"));
        assert_eq!(advice(teams, "teams"), None);
        assert_eq!(advice("https://chat.example.com/hooks/1", "standard"), None);
    }

    #[test]
    fn signature_matches_the_reference_libraries() {
        let message = Message {
            id: "msg_p5jXN8AQM9LWM0D4loKWxJek".into(),
            body: r#"{"test": 2432232314}"#.into(),
        };
        let secret = Secret("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw".into());
        assert_eq!(
            signature(&secret, &message, 1_614_265_330).as_deref(),
            Ok("v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=")
        );
    }
}
