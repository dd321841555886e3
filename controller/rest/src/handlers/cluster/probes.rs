//! Public endpoints that every controller serves locally: liveness, readiness, the OpenAPI document and the
//! CA certificate.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::server::leader_proxy::LeaderProxy;

/// Check that the controller process is running.
#[utoipa::path(get, path = "/healthz", operation_id = "controller_alive", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain")))]
pub(crate) async fn alive() -> &'static str {
    "ok\n"
}

/// Check that the controller is in contact with a leader and can serve requests.
#[utoipa::path(get, path = "/readyz", operation_id = "controller_ready", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = 503, body = String, content_type = "text/plain", description = "The reason why the controller is not ready")))]
pub(crate) async fn ready(State(proxy): State<Arc<LeaderProxy>>) -> Response {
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

/// Get the OpenAPI document.
#[utoipa::path(get, path = "/api/v1/openapi.json", operation_id = "controller_openapi", tag = "controller",
    responses((status = 200, body = Object, description = "This document")))]
pub(crate) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.clone()).into_response()
}

/// Get the certificate of the cluster CA, or of both CAs during a rotation.
///
/// Clients that have no CA fingerprint from a token use it to verify the controllers.
#[utoipa::path(get, path = "/ca.pem", operation_id = "controller_authority", tag = "controller",
    responses((status = 200, body = String, content_type = "application/x-pem-file")))]
pub(crate) async fn authority(State(proxy): State<Arc<LeaderProxy>>) -> Response {
    let trust_bundle = proxy.cluster.credentials.issuing().trust_bundle;
    let texts = trust_bundle
        .ca_certificates
        .iter()
        .map(|one| stor_pki::certificate_pem(one));
    let text: String = texts.collect();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], text).into_response()
}
