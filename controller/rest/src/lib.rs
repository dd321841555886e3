//! The REST API.
//!
//! ```text
//! any controller:  front ──► leads? ──► router() ──► handlers ──► catalogue, observations
//!                    │ no
//!                    └──► leader, over the peer connection
//! ```
//!
//! Every controller answers every request: what [`Front`] takes is handled here when this controller leads and
//! handed to the leader otherwise, again and again until there is an outcome or the deadline is over. Every
//! request may be repeated, which is what makes that safe.

mod auth;
mod extract;
mod handlers;
mod limits;
mod problem;
mod response;
mod runtime;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::http::Uri;
use axum::middleware::from_fn_with_state;
use axum::routing::any;
use stor_cluster::cluster::Cluster;
use tokio::runtime::Handle;

pub use extract::{MAX_BODY, body};
pub use handlers::backup::sweep;
pub use handlers::openapi;
pub use runtime::Threads;
pub use server::leader_proxy::Front;
pub use server::listener::{Entrance, listen, local};

use auth::authorize;
use handlers::{documented, own};
use problem::{no_such_path, not_taken};
use server::{identify, leader_proxy};

/// What the leader answers.
const BELOW: &str = "/api/v1/{*rest}";

/// The API of a controller. Its requests run on `threads`.
pub fn front(cluster: Arc<Cluster>, threads: Handle) -> Front {
    Front::new(Arc::clone(&cluster), router(cluster), threads)
}

/// Handles requests on the leader.
fn router(cluster: Arc<Cluster>) -> Router {
    let (router, document) = documented().split_for_parts();
    let gate = authorize::Gate::new(cluster, &document);
    router
        .route_layer(from_fn_with_state(gate, authorize::check))
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(not_taken)
}

/// What a controller serves on its API address.
pub fn app(front: Arc<Front>) -> Router {
    entrances()
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(not_taken)
        .layer(from_fn_with_state(Arc::clone(&front), identify::identify))
        .with_state(front)
}

fn entrances() -> Router<Arc<Front>> {
    let (own, _) = own().split_for_parts();
    own.route(BELOW, any(leader_proxy::take))
}
