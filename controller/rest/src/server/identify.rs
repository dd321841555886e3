//! The middleware that authenticates every request before its body is read.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use stor_pki::AccessToken;

use super::leader_proxy::LeaderProxy;
use crate::auth::authenticate::{Peer, caller, invalid_token_response, is_public, origin};
use crate::auth::denials::request_line;
use crate::auth::token_cache::VerifyError;
use crate::problem::{Denied, Failure};

/// Authenticates a request from its headers, before its body is read. Records the requests that this
/// controller denies without the leader.
pub(crate) async fn identify(
    State(proxy): State<Arc<LeaderProxy>>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response = if is_public(request.uri().path()) {
        next.run(request).await
    } else {
        let controller_name = &proxy.cluster.raft.me().name;
        match caller(
            controller_name,
            |token| verify(&proxy, token),
            peer,
            request.headers(),
        )
        .await
        {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                next.run(request).await
            }
            Err(response) => response,
        }
    };
    // Forwarding drops extensions, so a denial that the leader has recorded is not recorded again.
    if let Some(denied) = response.extensions().get::<Denied>() {
        proxy
            .denials
            .record(denied, origin(peer), request_line(&method, &uri));
    }
    proxy.response_counts.count(response.status());
    response
}

async fn verify(proxy: &LeaderProxy, token: AccessToken) -> Result<String, Response> {
    let catch_up = async { Box::pin(proxy.catch_up()).await.is_ok() };
    match proxy.token_cache.verify(&proxy.cluster, &token, catch_up).await {
        Ok(id) => Ok(id),
        Err(VerifyError::Invalid) => Err(invalid_token_response()),
        Err(VerifyError::NoLeader) => {
            let failure = proxy.no_quorum().await.unwrap_or_else(Failure::no_leader);
            Err(failure.into_response())
        }
    }
}
