//! Public endpoints that every controller serves locally: liveness, readiness, the OpenAPI document and the
//! CA certificate.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::server::leader_proxy::LeaderProxy;

pub(in crate::handlers) async fn alive() -> &'static str {
    "ok\n"
}

pub(in crate::handlers) async fn ready(State(proxy): State<Arc<LeaderProxy>>) -> Response {
    let problem = match proxy.no_quorum().await {
        Some(failure) => failure.title().to_owned(),
        None if proxy.cluster.raft.has_live_leader() => return "ok\n".into_response(),
        None => "no contact with a leader".to_owned(),
    };
    let refusals = proxy
        .cluster
        .refused_controllers()
        .map(|(who, refusal)| format!("{who}: {}; {}\n", refusal.reason, refusal.unconfirmed_remedy()));
    let lines: String = [problem + "\n"].into_iter().chain(refusals).collect();
    (StatusCode::SERVICE_UNAVAILABLE, lines).into_response()
}

/// The serialized OpenAPI document, which never changes.
static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| {
    // The document is built from constants, so serializing it cannot fail.
    serde_json::to_vec(&crate::handlers::openapi::openapi())
        .unwrap_or_default()
        .into()
});

pub(in crate::handlers) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.clone()).into_response()
}

pub(in crate::handlers) async fn authority(State(proxy): State<Arc<LeaderProxy>>) -> Response {
    let trust_bundle = proxy.cluster.credentials.issuing().trust_bundle;
    let texts = trust_bundle
        .ca_certificates
        .iter()
        .map(|one| stor_pki::certificate_pem(one));
    let text: String = texts.collect();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], text).into_response()
}
