//! The middleware that authenticates every request before its body is read.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use stor_pki::AccessToken;

use super::leader_proxy::Front;
use crate::auth::authenticate::{Peer, caller, is_open, wrong};
use crate::auth::token_cache::Unverified;
use crate::problem::Failure;

/// Finds out who makes a request, before anything of it is read but its head.
pub(crate) async fn identify(State(front): State<Arc<Front>>, mut request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let response = if is_open(request.uri().path()) {
        next.run(request).await
    } else {
        let me = &front.cluster.raft.me().name;
        match caller(me, |token| verify(&front, token), peer, request.headers()).await {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                next.run(request).await
            }
            Err(response) => response,
        }
    };
    front.answers.count(response.status());
    response
}

async fn verify(front: &Front, token: AccessToken) -> Result<String, Response> {
    let catch_up = async { Box::pin(front.catch_up()).await.is_ok() };
    match front.door.recognise(&front.cluster, &token, catch_up).await {
        Ok(id) => Ok(id),
        Err(Unverified::Wrong) => Err(wrong()),
        Err(Unverified::NoLeader) => {
            let why = front.no_quorum().await.unwrap_or_else(Failure::no_leader);
            Err(why.into_response())
        }
    }
}
