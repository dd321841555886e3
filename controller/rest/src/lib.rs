//! The REST API.
//!
//! ```text
//! any controller:  front ──► leads? ──► router() ──► handlers ──► catalogue, observations
//!                    │ no
//!                    └──► leader, over the peer connection
//! ```
//!
//! Every controller answers every request: what [`front`] takes is handled here when this controller leads and
//! handed to the leader otherwise, again and again until there is an outcome or the deadline is over. Every
//! request may be repeated, which is what makes that safe.

mod runtime;
pub(crate) mod server;
pub(crate) mod limits;
pub(crate) mod handlers;
mod response;
pub(crate) mod auth;
mod extract;
mod metrics;
mod problem;
#[cfg(test)]
mod tests;

pub(crate) use handlers::clones::{NotDrafted, draft_clone};

use std::sync::Arc;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::any;
use utoipa::OpenApi;
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{Operation, PathItem};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use stor_api::objects::Plan;
use stor_api::problem::{CONTENT_TYPE, Problem};

use stor_cluster::cluster::Cluster;
pub use handlers::backup::sweep;
pub use server::listener::{Entrance, listen, local};
pub use server::leader_proxy::Front;
use problem::Failure;

/// Largest body of a request, bytes.
pub const MAX_BODY: usize = 1 << 20;
/// What proves who asks, as the document names it; with the role that is needed.
const TOKEN: &str = "token";
/// What the leader answers.
const BELOW: &str = "/api/v1/{*rest}";

#[derive(OpenApi)]
#[openapi(
    components(schemas(Plan)),
    info(
        title = "Stor",
        description = "Replicated block storage. Sizes are bytes, times RFC 3339 in UTC. Creates are idempotent by \
        name, every request may be repeated. Failures are application/problem+json. `?watch=1` on any GET \
        streams the answer whenever it changes (server-sent events)."
    )
)]
struct Document;

/// The handlers of everything that the leader answers, and their OpenAPI document.
fn documented() -> OpenApiRouter<Arc<Cluster>> {
    OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(handlers::nodes::list, handlers::nodes::create))
        .routes(routes!(handlers::nodes::get, handlers::nodes::set, handlers::nodes::delete))
        .routes(routes!(handlers::nodes::disks))
        .routes(routes!(handlers::orphans::mounts))
        .routes(routes!(handlers::orphans::list))
        .routes(routes!(handlers::orphans::remove))
        .routes(routes!(handlers::node_drain::drain))
        .routes(routes!(handlers::node_drain::lost))
        .routes(routes!(handlers::node_drain::undrain))
        .routes(routes!(handlers::pools::list, handlers::pools::create))
        .routes(routes!(handlers::pools::get, handlers::pools::set, handlers::pools::delete))
        .routes(routes!(handlers::classes::list, handlers::classes::create))
        .routes(routes!(handlers::classes::get, handlers::classes::delete))
        .routes(routes!(handlers::volumes::list, handlers::volumes::create))
        .routes(routes!(handlers::volumes::get, handlers::volume_delete::delete, handlers::volume_update::change))
        .routes(routes!(handlers::scrubs::start, handlers::scrubs::cancel))
        .routes(routes!(handlers::scrubs::acknowledge))
        .routes(routes!(handlers::volume_delete::retire))
        .routes(routes!(handlers::volume_delete::tombstones))
        .routes(routes!(handlers::volumes::replicas_of, handlers::replicas::create))
        .routes(routes!(handlers::replicas::delete))
        .routes(routes!(handlers::volumes::replicas))
        .routes(routes!(metrics::of_volumes))
        .routes(routes!(handlers::snapshots::list, handlers::snapshots::create))
        .routes(routes!(handlers::snapshots::get, handlers::snapshots::delete))
        .routes(routes!(handlers::snapshot_restore::restore))
        .routes(routes!(handlers::snapshot_diff::blocks))
        .routes(routes!(handlers::clones::create))
        .routes(routes!(handlers::rollback::begin, handlers::rollback::undo))
        .routes(routes!(handlers::recovery::adopt))
        .routes(routes!(handlers::recovery::catalogue))
        .routes(routes!(handlers::attachments::list))
        .routes(routes!(handlers::attachments::list_of, handlers::attachments::create))
        .routes(routes!(handlers::attachments::get, handlers::attachments::delete))
        .routes(routes!(handlers::controllers::list))
        .routes(routes!(handlers::controllers::get, handlers::controllers::delete))
        .routes(routes!(handlers::controllers::transfer_leader))
        .routes(routes!(handlers::ca_rotation::get))
        .routes(routes!(handlers::ca_rotation::succeed))
        .routes(routes!(handlers::ca_rotation::drop_former))
        .routes(routes!(handlers::ca_rotation::renew_token))
        .routes(routes!(handlers::join_tokens::create))
        .routes(routes!(handlers::tenants::list, handlers::tenants::create))
        .routes(routes!(handlers::tenants::get, handlers::tenants::set, handlers::tenants::delete))
        .routes(routes!(handlers::tenants::join_token))
        .routes(routes!(handlers::tokens::list, handlers::tokens::create))
        .routes(routes!(handlers::tokens::delete))
        .routes(routes!(handlers::tokens::audit))
        .routes(routes!(handlers::controllers::status))
        .routes(routes!(handlers::controllers::differences))
        .routes(routes!(handlers::controllers::events))
}

/// The handlers of what a controller answers by itself, and their OpenAPI document.
fn own() -> OpenApiRouter<Arc<Front>> {
    OpenApiRouter::new()
        .routes(routes!(handlers::probes::alive))
        .routes(routes!(handlers::probes::ready))
        .routes(routes!(metrics::of_controller))
        .routes(routes!(handlers::probes::openapi))
        .routes(routes!(handlers::probes::authority))
        .routes(routes!(handlers::backup::download))
}

/// The OpenAPI document: of everything that is served on the API's address.
pub fn openapi() -> utoipa::openapi::OpenApi {
    let mut document = documented().into_openapi();
    document.merge(own().into_openapi());
    for path in document.paths.paths.values_mut() {
        let operations = [&mut path.get, &mut path.post, &mut path.patch, &mut path.delete];
        for operation in operations.into_iter().flatten() {
            fail_by_problem(operation);
            let name = operation.operation_id.as_deref().unwrap_or_default();
            operation.security = auth::authorize::told(name).map(|roles| vec![SecurityRequirement::new(TOKEN, roles)]);
        }
    }
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components = document.components.get_or_insert_default();
    components
        .security_schemes
        .insert(TOKEN.to_owned(), RefOr::T(bearer));
    document
}

/// What can be done at a path.
fn operations(path: &PathItem) -> impl Iterator<Item = (Method, &Operation)> {
    let all = [
        (Method::GET, &path.get),
        (Method::POST, &path.post),
        (Method::PATCH, &path.patch),
        (Method::DELETE, &path.delete),
    ];
    all.into_iter()
        .filter_map(|(method, operation)| Some((method, operation.as_ref()?)))
}

/// Failures have a content type of their own, which the attributes of the handlers need not repeat.
fn fail_by_problem(operation: &mut Operation) {
    if let Some(RefOr::T(failed)) = operation.responses.responses.get_mut("default")
        && let Some(content) = failed.content.shift_remove("application/json")
    {
        failed.content.insert(CONTENT_TYPE.to_owned(), content);
    }
}

/// What a handler is given of the body of a request.
pub fn body<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Box<Problem>> {
    extract::read(bytes).map_err(|failure| Box::new(failure.into_problem()))
}

/// Handles requests on the leader.
fn router(cluster: Arc<Cluster>) -> Router {
    let (router, document) = documented().split_for_parts();
    let gate = auth::authorize::Gate::new(Arc::clone(&cluster), &document);
    router
        .route_layer(from_fn_with_state(gate, auth::authorize::check))
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(not_taken)
        .with_state(cluster)
}

async fn not_taken(method: Method, uri: Uri) -> Failure {
    Failure::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method-not-allowed",
        format!("{} does not take {method}", shortened(uri.path())),
    )
}

fn no_such_path(uri: &Uri) -> Failure {
    Failure::new(
        StatusCode::NOT_FOUND,
        "no-such-path",
        format!("there is nothing at {}", shortened(uri.path())),
    )
    .remedy("the paths are listed in /api/v1/openapi.json")
}

/// As much of a path as a message needs.
fn shortened(path: &str) -> String {
    path.chars().take(200).collect()
}

/// What a controller serves on its API address.
pub fn app(front: Arc<Front>) -> Router {
    entrances()
        .fallback(async |uri: Uri| no_such_path(&uri))
        .method_not_allowed_fallback(not_taken)
        .layer(from_fn_with_state(Arc::clone(&front), auth::authorize::identify))
        .with_state(front)
}

fn entrances() -> Router<Arc<Front>> {
    let (own, _) = own().split_for_parts();
    own.route(BELOW, any(server::leader_proxy::take))
}
