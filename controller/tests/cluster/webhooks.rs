//! Tests of webhooks, with a receiver on loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use serde_json::{Value, from_value, json};
use stor_api::calls;
use stor_api::objects::{NodeKind, Secret, WebhookSpec};
use stor_catalogue::webhook::Message;
use stor_cluster::operations::webhook::signature;
use stor_controller::server;
use stor_controller::settings::Settings;
use stor_raft::Timing;
use tokio::sync::mpsc;

use crate::controllers::{Controller, TEST_TIMEOUT, cluster, node};

const SECRET: &str = "whsec_hiddenhiddenhiddenhiddenhiddenAA";

pub(crate) struct Receiver {
    origin: String,
    status: Arc<AtomicU16>,
    requests: mpsc::Receiver<(HeaderMap, String)>,
}

impl Receiver {
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::channel(1000);
        let status = Arc::new(AtomicU16::new(200));
        let shared = Arc::clone(&status);
        let router = axum::Router::new().fallback(move |headers: HeaderMap, body: String| {
            let status = StatusCode::from_u16(shared.load(Ordering::SeqCst)).unwrap();
            sender.try_send((headers, body)).unwrap();
            std::future::ready((status, [("location", "/moved")]))
        });
        tokio::spawn(axum::serve(listener, router).into_future());
        Self {
            origin,
            status,
            requests,
        }
    }

    pub(crate) fn spec(&self, name: &str) -> WebhookSpec {
        let url = format!("{}/hidden?hidden", self.origin.replace("//", "//user:hidden@"));
        from_value(json!({ "name": name, "url": url, "secret": SECRET, "min_severity": "info" })).unwrap()
    }

    /// Waits for a message and verifies its signature. Returns its ID and body.
    async fn next(&mut self) -> (String, Value) {
        let received = tokio::time::timeout(TEST_TIMEOUT, self.requests.recv()).await;
        let (headers, body) = received.unwrap().unwrap();
        let header = |name: &str| headers[name].to_str().unwrap().to_owned();
        let message = Message {
            id: header("webhook-id"),
            body,
        };
        let time = header("webhook-timestamp").parse().unwrap();
        assert_eq!(
            signature(&Secret(SECRET.into()), &message, time),
            Ok(header("webhook-signature"))
        );
        (message.id, serde_json::from_str(&message.body).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn test_message_is_signed_and_secrets_stay_hidden() {
    let (_root, mut controllers) = cluster(1).await;
    let (client, mut receiver) = (controllers[0].client(), Receiver::start().await);
    let mut shown = Vec::new();
    for _ in 0..2 {
        let created = client.send(calls::create_webhook(&receiver.spec("chat"))).await;
        assert_eq!(created.unwrap().origin, receiver.origin);
    }
    for (field, value, expected) in [
        ("url", "hidden", "invalid URL"),
        ("secret", "whsec_hiddenAA", "invalid secret"),
        ("name", "Chat", "invalid webhook name"),
        ("ca_certificates", "text", "PEM"),
        ("min_severity", "error", "already exists"),
    ] {
        let mut spec = json!(receiver.spec("chat"));
        spec[field] = json!(value);
        let error = client
            .send(calls::create_webhook(&from_value(spec).unwrap()))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        shown.push(format!("{error:?}"));
    }
    client.send(calls::test_webhook("chat").dry_run()).await.unwrap();
    client.send(calls::rename_cluster("berlin")).await.unwrap();
    for status in [204, 307, 500] {
        receiver.status.store(status, Ordering::SeqCst);
        let delivery = client.send(calls::test_webhook("chat")).await.unwrap();
        assert_eq!(delivery.delivered, status == 204, "{delivery:?}");
        let (_, message) = receiver.next().await;
        assert_eq!(message["type"], "test");
        assert_eq!(message["text"], "Stor cluster berlin: test of webhook chat");
        assert!(receiver.requests.is_empty(), "{status}");
        assert_eq!(client.webhooks().await.unwrap()[0].last_delivery, Some(delivery));
    }
    // The receiver does not speak TLS.
    let mut broken = receiver.spec("broken");
    broken.url.0 = broken.url.0.replace("http:", "https:");
    client.send(calls::create_webhook(&broken)).await.unwrap();
    assert!(
        !client
            .send(calls::test_webhook("broken"))
            .await
            .unwrap()
            .delivered
    );
    for path in ["/api/v1/webhooks", "/api/v1/audit", "/api/v1/events"] {
        shown.push(controllers[0].get(path).await.text().await.unwrap());
    }
    assert!(!shown.concat().contains("hidden"), "{shown:?}");
    client.send(calls::delete_webhook("chat")).await.unwrap();
    client.send(calls::test_webhook("chat")).await.unwrap_err();
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chat_formats_have_no_other_field_and_failures_are_a_health_check() {
    let (_root, mut controllers) = cluster(1).await;
    let (client, mut receiver) = (controllers[0].client(), Receiver::start().await);
    let card = "/attachments/0/content/body/0/inlines/0/text";
    for (format, fields, text) in [
        ("text", &["text"][..], "/text"),
        ("teams", &["attachments", "type"], card),
    ] {
        let mut spec = receiver.spec(format);
        spec.format = from_value(json!(format)).unwrap();
        assert_eq!(
            client.send(calls::create_webhook(&spec)).await.unwrap().format,
            spec.format
        );
        client.send(calls::test_webhook(format)).await.unwrap();
        let (_, body) = receiver.next().await;
        let mut found: Vec<_> = body.as_object().unwrap().keys().collect();
        found.sort();
        assert_eq!(found, fields);
        let text = body.pointer(text).unwrap().as_str().unwrap();
        assert!(text.contains("test of webhook"), "{body}");
    }
    for (status, expected) in [(500, vec![]), (500, vec!["webhook/text"]), (200, vec![])] {
        receiver.status.store(status, Ordering::SeqCst);
        client.send(calls::test_webhook("text")).await.unwrap();
        let checks = client.status().await.unwrap().checks.into_iter();
        let failing = checks.filter(|check| check.code == "WEBHOOK_FAILING");
        assert_eq!(
            failing.flat_map(|check| check.objects).collect::<Vec<_>>(),
            expected
        );
    }
    controllers.remove(0).running.stop().await;
}

/// Restarts the controller with a short delay. Like any new leader, it knows only the catalogue.
async fn restart(Controller { running, dir, peer }: Controller) -> Controller {
    running.stop().await;
    let mut settings = Settings::load(&dir).unwrap();
    settings.policy.timeouts.webhook_delay = Duration::from_millis(200);
    let running = server::start(&dir, &settings, Timing::default()).await.unwrap();
    Controller { running, dir, peer }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_resumes_the_delivery_and_reports_the_cleared_check() {
    let (_root, mut controllers) = cluster(1).await;
    let controller = restart(controllers.remove(0)).await;
    let (client, mut receiver) = (controller.client(), Receiver::start().await);
    receiver.status.store(503, Ordering::SeqCst);
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    client
        .send(calls::create_webhook(&receiver.spec("chat")))
        .await
        .unwrap();
    let first = receiver.next().await;
    let text = first.1["text"].as_str().unwrap();
    assert!(
        text.contains("NODE_NEW appeared: node s1 has never connected"),
        "{text}"
    );
    assert_eq!(receiver.next().await, first);

    client.send(calls::delete_node("s1", false)).await.unwrap();
    let controller = restart(controller).await;
    while receiver.requests.try_recv().is_ok() {}
    assert_eq!(receiver.next().await, first);
    receiver.status.store(200, Ordering::SeqCst);
    let mut next = receiver.next().await;
    while next == first {
        next = receiver.next().await;
    }
    let cleared = json!([{
        "code": "NODE_NEW", "state": "cleared", "severity": "info", "objects": ["node/s1"],
        "message": "", "remedy": "",
    }]);
    assert_eq!(next.1["data"]["checks"], cleared);
    controller.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_reports_a_receiver_as_failing_until_a_delivery() {
    let (_root, mut controllers) = cluster(1).await;
    let controller = restart(controllers.remove(0)).await;
    let client = controller.client();
    let (broken, mut working) = (Receiver::start().await, Receiver::start().await);
    broken.status.store(500, Ordering::SeqCst);
    // No check is an error, so only the tests reach this receiver.
    let mut quiet = broken.spec("broken");
    quiet.min_severity = Some(stor_api::objects::Severity::Error);
    for spec in [quiet, working.spec("working")] {
        client.send(calls::create_webhook(&spec)).await.unwrap();
    }
    // Returns what the working receiver is told about the other, until a message names `code`.
    let mut states_until = async |code: &str| {
        let mut states = Vec::new();
        loop {
            let body = working.next().await.1;
            let checks = body["data"]["checks"].as_array().unwrap();
            let about_webhooks = checks.iter().filter(|check| check["code"] == "WEBHOOK_FAILING");
            states.extend(about_webhooks.map(|check| check["state"].clone()));
            if checks.iter().any(|check| check["code"] == code) {
                return states;
            }
        }
    };
    for _ in 0..2 {
        client.send(calls::test_webhook("broken")).await.unwrap();
    }
    assert_eq!(states_until("WEBHOOK_FAILING").await, ["appeared"]);

    let controller = restart(controller).await;
    let client = controller.client();
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    assert!(!states_until("NODE_NEW").await.contains(&json!("cleared")));

    broken.status.store(200, Ordering::SeqCst);
    client.send(calls::test_webhook("broken")).await.unwrap();
    assert_eq!(states_until("WEBHOOK_FAILING").await, ["cleared"]);
    controller.running.stop().await;
}
