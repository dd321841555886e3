//! The REST API.
//!
//! ```text
//! any controller:  proxy ──► leader? ──► router() ──► handlers ──► catalogue, observations
//!                    │ no
//!                    └──► leader, over the peer connection
//! ```
//!
//! Every controller accepts every request. The [`LeaderProxy`] handles a request locally if this controller
//! is the leader, and forwards it to the leader otherwise. It retries until the outcome is known or the
//! deadline expires. This is safe because every request is idempotent.

mod auth;
mod backup_coverage;
mod changes;
mod extract;
mod handlers;
pub mod in_process;
mod limits;
mod metrics;
mod problem;
mod response;
mod routes;
mod runtime;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::http::Uri;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{any, post};
use stor_cluster::cluster::Cluster;
use tokio::runtime::Handle;

pub use extract::{MAX_BODY, body};
pub use handlers::openapi::openapi;
pub use runtime::ApiRuntime;
pub use server::leader_proxy::LeaderProxy;
pub use server::listener::{ApiListener, ConnectionSecurity, listen, listen_local};

use auth::authorize;
use auth::denials::{self, DenialLog};
use handlers::{leader_routes, local_routes};
use problem::{method_not_allowed, no_such_path};
use server::{identify, leader_proxy};

/// Route pattern of the requests that the leader handles.
const LEADER_PATHS: &str = "/api/v1/{*rest}";

/// Creates the leader proxy of a controller. Forwarded requests run on `runtime`.
pub fn new_leader_proxy(cluster: Arc<Cluster>, runtime: Handle) -> LeaderProxy {
    let denials = DenialLog::start(Arc::clone(&cluster), &runtime);
    let router = router(Arc::clone(&cluster), denials.clone());
    LeaderProxy::new(cluster, router, denials, runtime)
}

/// Builds the router that handles requests on the leader.
fn router(cluster: Arc<Cluster>, denials: DenialLog) -> Router {
    let authorizer = authorize::Authorizer::new(Arc::clone(&cluster), denials, &handlers::OPERATIONS);
    routes::router(leader_routes())
        .route_layer(from_fn(changes::supervise))
        .route_layer(from_fn_with_state(authorizer, authorize::check))
        .route(
            handlers::cluster::backup::PEER_PATH,
            post(handlers::cluster::backup::record_download).with_state(Arc::clone(&cluster)),
        )
        .route(
            handlers::access::login::PEER_PATH,
            post(handlers::access::login::record).with_state(Arc::clone(&cluster)),
        )
        .route(
            handlers::access::login::REFUSALS_PATH,
            post(handlers::access::login::record_refusal).with_state(Arc::clone(&cluster)),
        )
        .route(denials::PEER_PATH, post(denials::receive).with_state(cluster))
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(method_not_allowed)
}

/// Builds the router that a controller serves on its API address.
pub fn app(proxy: Arc<LeaderProxy>) -> Router {
    entry_routes()
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(method_not_allowed)
        .layer(from_fn_with_state(
            Arc::clone(&proxy),
            identify::identify::<in_process::AllowSourceNetwork>,
        ))
        .with_state(proxy)
}

fn entry_routes() -> Router<Arc<LeaderProxy>> {
    routes::router(local_routes()).route(LEADER_PATHS, any(leader_proxy::proxy_request))
}
