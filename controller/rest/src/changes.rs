//! What holds for every request that changes something, whatever its handler does.
//!
//! A request that names the consequences that its user has seen is refused if it would now have another. A request that
//! has committed a change never reports that nothing was done.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use stor_api::objects::{CONFIRMED_HEADER, Plan};
use stor_cluster::cluster::Context;
use stor_cluster::operations::ensure_confirmed;
use stor_raft::MAX_RESPONSE_BODY_BYTES;

use crate::extract::MAX_BODY;
use crate::problem::Failure;

/// Middleware for authorized requests.
pub(crate) async fn supervise(request: Request, next: Next) -> Response {
    let (mut parts, mut body) = request.into_parts();
    let ctx = parts.extensions.get::<Context>().cloned();
    let confirmed = parts
        .headers
        .get(CONFIRMED_HEADER)
        .filter(|_| !parts.method.is_safe());
    if let Some(confirmed) = confirmed.map(|value| value.to_str().unwrap_or_default().to_owned()) {
        let Ok(bytes) = to_bytes(body, MAX_BODY).await else {
            return Failure::too_large().into_response();
        };
        let planned = dry_run(parts.clone(), bytes.clone().into(), next.clone()).await;
        if let Some(refusal) = refusal(planned, &confirmed).await {
            return refusal;
        }
        // The catalogue may have changed since that dry run, so the driver compares the draft that it commits.
        if let Some(ctx) = parts.extensions.get_mut::<Context>() {
            ctx.confirm(&confirmed);
        }
        body = bytes.into();
    }
    let response = next.run(Request::from_parts(parts, body)).await;
    // 503 promises that nothing was changed, and a repetition with `If-Match` would fail on the change's own revision.
    if response.status() == StatusCode::SERVICE_UNAVAILABLE && ctx.is_some_and(|ctx| ctx.has_committed()) {
        let detail = "The change was applied, but the leader was lost before it could return the result.";
        return Failure::outcome_unknown(detail).into_response();
    }
    response
}

async fn dry_run(mut parts: Parts, body: Body, next: Next) -> Response {
    let pairs = parts.uri.query().unwrap_or_default().split('&');
    let mut query: Vec<_> = pairs
        .filter(|pair| !pair.is_empty() && pair.split('=').next() != Some("dry_run"))
        .collect();
    query.push("dry_run=true");
    let Ok(uri) = format!("{}?{}", parts.uri.path(), query.join("&")).parse() else {
        return Failure::internal().into_response();
    };
    parts.uri = uri;
    next.run(Request::from_parts(parts, body)).await
}

/// The response that ends the request, given that of its dry run and the list of confirmed IDs.
async fn refusal(planned: Response, confirmed: &str) -> Option<Response> {
    // The request itself is refused in the same way, and only that reaches the audit log.
    if planned.status().is_client_error() {
        return None;
    }
    if !planned.status().is_success() {
        return Some(planned);
    }
    let bytes = to_bytes(planned.into_body(), MAX_RESPONSE_BODY_BYTES).await;
    let plan = bytes
        .ok()
        .and_then(|bytes| serde_json::from_slice::<Plan>(&bytes).ok());
    let Some(plan) = plan else {
        return Some(Failure::internal().into_response());
    };
    let refused = ensure_confirmed(&plan, confirmed).err();
    refused.map(|error| Failure::from(error).into_response())
}
