//! The middleware that authenticates every request before its body is read.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;

use super::leader_proxy::LeaderProxy;
use crate::auth::authenticate::{
    Caller, Credential, Peer, challenge, credential, invalid_token, is_public, origin, unmapped_address,
};
use crate::auth::denials::request_line;
use crate::auth::token_cache::VerifyError;
use crate::problem::{Denied, Failure};

/// Authenticates a request from its headers, before its body is read. Records the requests that this
/// controller denies without the leader. Only a request with the extension `Marker` may be authenticated by
/// its source network.
pub(crate) async fn identify<Marker: Send + Sync + 'static>(
    State(proxy): State<Arc<LeaderProxy>>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response = if is_public(request.uri().path()) {
        next.run(request).await
    } else {
        let may_use_address = request.extensions().get::<Marker>().is_some();
        let caller = match credential(&request, may_use_address) {
            Ok(credential) => verify(&proxy, &credential, peer).await,
            Err(failure) => Err(failure),
        };
        match caller {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                next.run(request).await
            }
            Err(failure) => challenge(failure),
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

async fn verify(proxy: &LeaderProxy, credential: &Credential, peer: Option<Peer>) -> Result<Caller, Failure> {
    let catch_up = async { Box::pin(proxy.catch_up()).await.is_ok() };
    match proxy
        .token_cache
        .verify(&proxy.cluster, credential, catch_up)
        .await
    {
        Ok(()) => Ok(Caller::verified(&proxy.cluster.raft.me().name, credential, peer)),
        Err(VerifyError::Invalid) => Err(match credential {
            Credential::Address(address) => unmapped_address(*address),
            Credential::Token(_) | Credential::Console(_) | Credential::LocalSocket => invalid_token(),
        }),
        Err(VerifyError::NoLeader) => Err(proxy.no_quorum().await.unwrap_or_else(Failure::no_leader)),
    }
}
