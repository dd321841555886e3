//! The handlers of all API operations, and the route table. Add a new operation to [`leader_routes`].

mod annotation_value;
mod annotations;
mod attachments;
pub(crate) mod backup;
mod ca_rotation;
mod classes;
mod clones;
mod controllers;
mod engines;
mod events;
mod io;
mod join_tokens;
mod metrics;
mod node_check;
mod node_cordon;
mod node_drain;
mod nodes;
pub(crate) mod openapi;
mod orphans;
mod own_token;
mod pool_backing;
mod pool_replace;
mod pools;
mod probes;
mod rebalance;
mod recovery;
mod remotes;
mod replicas;
mod resync;
mod rollback;
mod schedules;
mod scrubs;
mod snapshot_diff;
mod snapshot_restore;
mod snapshots;
mod status;
mod tenants;
mod tokens;
mod transfers;
mod volume_backups;
mod volume_delete;
mod volume_items;
mod volume_protection;
mod volume_rekey;
mod volume_update;
mod volumes;

use std::sync::Arc;

use stor_api::objects::Plan;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::server::leader_proxy::LeaderProxy;

#[derive(OpenApi)]
#[openapi(
    components(schemas(Plan)),
    info(
        title = "Stor",
        description = "Replicated block storage. Sizes are in bytes, and times are RFC 3339 in UTC. Create requests \
             are idempotent by name, and every request is safe to retry. Errors are returned as \
             application/problem+json. With `?watch=1`, any GET streams a new response whenever the result \
             changes (server-sent events)."
    )
)]
struct Document;

/// Returns the routes that the leader handles, with their OpenAPI document.
pub(crate) fn leader_routes() -> OpenApiRouter {
    OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(nodes::list, nodes::create))
        .routes(routes!(nodes::get, nodes::set, nodes::delete))
        .routes(routes!(nodes::disks))
        .routes(routes!(orphans::mounts))
        .routes(routes!(orphans::list))
        .routes(routes!(orphans::remove))
        .routes(routes!(node_check::check))
        .routes(routes!(node_check::ok_to_stop))
        .routes(routes!(node_cordon::cordon))
        .routes(routes!(node_cordon::uncordon))
        .routes(routes!(node_drain::drain))
        .routes(routes!(node_drain::lost))
        .routes(routes!(node_drain::undrain))
        .routes(routes!(pools::list, pools::create))
        .routes(routes!(pools::get, pools::set, pools::delete))
        .routes(routes!(pool_replace::replace))
        .routes(routes!(rebalance::get, rebalance::start, rebalance::cancel))
        .routes(routes!(classes::list, classes::create))
        .routes(routes!(classes::get, classes::set, classes::delete))
        .routes(routes!(volumes::list, volumes::create))
        .routes(routes!(
            volumes::get,
            volume_delete::delete,
            volume_update::change
        ))
        .routes(routes!(volume_update::cancel_resize))
        .routes(routes!(volume_update::set_replica_count))
        .routes(routes!(volume_rekey::rekey))
        .routes(routes!(scrubs::start, scrubs::cancel))
        .routes(routes!(scrubs::acknowledge))
        .routes(routes!(volume_delete::retire))
        .routes(routes!(volume_protection::protect))
        .routes(routes!(volume_protection::unprotect))
        .routes(routes!(volume_delete::tombstones))
        .routes(routes!(volumes::replicas_of, replicas::create))
        .routes(routes!(replicas::delete))
        .routes(routes!(resync::start))
        .routes(routes!(volumes::replicas))
        .routes(routes!(io::get))
        .routes(routes!(metrics::of_volumes))
        .routes(routes!(snapshots::list, snapshots::create))
        .routes(routes!(snapshots::get, snapshots::delete))
        .routes(routes!(snapshot_restore::restore))
        .routes(routes!(snapshot_diff::blocks))
        .routes(routes!(schedules::list, schedules::create))
        .routes(routes!(schedules::get, schedules::delete))
        .routes(routes!(remotes::list, remotes::create))
        .routes(routes!(remotes::get, remotes::set, remotes::delete))
        .routes(routes!(volume_backups::list, volume_backups::create))
        .routes(routes!(volume_backups::get, volume_backups::delete))
        .routes(routes!(volume_backups::verify))
        .routes(routes!(volume_backups::restore))
        .routes(routes!(volume_backups::jobs))
        .routes(routes!(volume_backups::job, volume_backups::cancel))
        .routes(routes!(clones::create))
        .routes(routes!(transfers::import))
        .routes(routes!(transfers::export))
        .routes(routes!(transfers::end))
        .routes(routes!(transfers::renew))
        .routes(routes!(transfers::read, transfers::write))
        .routes(routes!(transfers::finish))
        .routes(routes!(rollback::begin, rollback::undo))
        .routes(routes!(recovery::adopt))
        .routes(routes!(recovery::catalogue))
        .routes(routes!(attachments::list))
        .routes(routes!(attachments::list_of, attachments::create))
        .routes(routes!(attachments::get, attachments::delete))
        .routes(routes!(engines::list))
        .routes(routes!(engines::rollout))
        .routes(routes!(engines::upgrade))
        .routes(routes!(engines::rollback))
        .routes(routes!(controllers::list))
        .routes(routes!(controllers::get, controllers::delete))
        .routes(routes!(controllers::transfer_leader))
        .routes(routes!(ca_rotation::get))
        .routes(routes!(ca_rotation::succeed))
        .routes(routes!(ca_rotation::drop_former))
        .routes(routes!(ca_rotation::renew_token))
        .routes(routes!(own_token::get))
        .routes(routes!(join_tokens::create))
        .routes(routes!(tenants::list, tenants::create))
        .routes(routes!(tenants::get, tenants::set, tenants::delete))
        .routes(routes!(tenants::join_token))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::delete))
        .routes(routes!(tokens::audit))
        .routes(routes!(annotations::list))
        .routes(routes!(annotations::get, annotations::set, annotations::delete))
        .routes(routes!(status::status))
        .routes(routes!(status::differences))
        .routes(routes!(events::events))
}

/// Returns the routes that every controller handles locally, with their OpenAPI document.
pub(crate) fn local_routes() -> OpenApiRouter<Arc<LeaderProxy>> {
    OpenApiRouter::new()
        .routes(routes!(probes::alive))
        .routes(routes!(probes::ready))
        .routes(routes!(metrics::of_controller))
        .routes(routes!(probes::openapi))
        .routes(routes!(probes::authority))
        .routes(routes!(backup::download))
}
