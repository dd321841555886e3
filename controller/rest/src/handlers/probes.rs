//! What a controller answers about itself, leader or not: liveness, readiness, the API's document.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::server::leader_proxy::Front;

/// The process runs.
#[utoipa::path(get, path = "/healthz", operation_id = "controller_alive", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain")))]
pub(crate) async fn alive() -> &'static str {
    "ok\n"
}

/// It hears a leader, so that requests sent here are answered.
#[utoipa::path(get, path = "/readyz", operation_id = "controller_ready", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = 503, body = String, content_type = "text/plain", description = "Why it is not")))]
pub(crate) async fn ready(State(front): State<Arc<Front>>) -> Response {
    if let Some(failure) = front.no_quorum().await {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", failure.title())).into_response();
    }
    if front.cluster.raft.is_led() {
        "ok\n".into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "no leader is heard\n").into_response()
    }
}

/// The document as text: it never changes.
static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| {
    // What is made of constants always can be written.
    serde_json::to_vec(&super::openapi()).unwrap_or_default().into()
});

/// The OpenAPI document.
#[utoipa::path(get, path = "/api/v1/openapi.json", operation_id = "controller_openapi", tag = "controller",
    responses((status = 200, body = Object, description = "This document")))]
pub(crate) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.clone()).into_response()
}

/// The certificate of the cluster's authority, or of both while one takes the other's place: what clients without a token's
/// fingerprint know its controllers by.
#[utoipa::path(get, path = "/ca.pem", operation_id = "controller_authority", tag = "controller",
    responses((status = 200, body = String, content_type = "application/x-pem-file")))]
pub(crate) async fn authority(State(front): State<Arc<Front>>) -> Response {
    let believed = front.cluster.papers.issuing().believed;
    let texts = believed
        .authorities
        .iter()
        .map(|one| stor_pki::certificate_pem(one));
    let text: String = texts.collect();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], text).into_response()
}
