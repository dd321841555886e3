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
mod log_filter;
pub(crate) mod login;
mod metrics;
mod mirrors;
mod node_check;
mod node_cordon;
mod node_drain;
mod nodes;
mod oidc;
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
mod schedule_spec;
mod schedules;
mod scrubs;
mod sessions;
mod snapshot_diff;
mod snapshot_restore;
mod snapshots;
mod status;
mod targets;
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
mod webhooks;

use std::sync::Arc;

use stor_catalogue::api_token::Role::{Admin, Operator, Viewer};
use utoipa::openapi::OpenApi;
use utoipa_axum::routes;

use crate::auth::authorize::TenantAccess::{NoTenants, OwnObjects};
use crate::routes::Routes;
use crate::server::leader_proxy::LeaderProxy;

/// Returns the routes that the leader handles, each with its minimum role and the access of tenants.
pub(crate) fn leader_routes(document: Option<OpenApi>) -> Routes<()> {
    Routes::new(document)
        .route(routes!(nodes::list), Viewer, OwnObjects)
        .route(routes!(nodes::create), Admin, NoTenants)
        .route(routes!(nodes::get), Viewer, OwnObjects)
        .route(routes!(nodes::set), Admin, NoTenants)
        .route(routes!(nodes::delete), Admin, OwnObjects)
        .route(routes!(nodes::disks), Viewer, NoTenants)
        .route(routes!(orphans::mounts), Viewer, NoTenants)
        .route(routes!(orphans::list), Viewer, NoTenants)
        .route(routes!(orphans::remove), Admin, NoTenants)
        .route(routes!(node_check::check), Operator, NoTenants)
        .route(routes!(node_check::ok_to_stop), Viewer, NoTenants)
        .route(routes!(node_cordon::cordon), Operator, NoTenants)
        .route(routes!(node_cordon::uncordon), Operator, NoTenants)
        .route(routes!(node_drain::drain), Operator, NoTenants)
        .route(routes!(node_drain::lost), Admin, NoTenants)
        .route(routes!(node_drain::undrain), Operator, NoTenants)
        .route(routes!(pools::list), Viewer, OwnObjects)
        .route(routes!(pools::create), Admin, NoTenants)
        .route(routes!(pools::get), Viewer, OwnObjects)
        .route(routes!(pools::set), Admin, NoTenants)
        .route(routes!(pools::delete), Admin, NoTenants)
        .route(routes!(pools::clear_errors), Operator, NoTenants)
        .route(routes!(pool_replace::replace), Admin, NoTenants)
        .route(routes!(rebalance::get), Viewer, NoTenants)
        .route(routes!(rebalance::start), Operator, NoTenants)
        .route(routes!(rebalance::cancel), Operator, NoTenants)
        .route(routes!(classes::list), Viewer, OwnObjects)
        .route(routes!(classes::create), Operator, NoTenants)
        .route(routes!(classes::get), Viewer, OwnObjects)
        .route(routes!(classes::set), Operator, NoTenants)
        .route(routes!(classes::set_ceiling), Admin, NoTenants)
        .route(routes!(classes::delete), Operator, NoTenants)
        .route(routes!(volumes::list), Viewer, OwnObjects)
        .route(routes!(volumes::create), Operator, OwnObjects)
        .route(routes!(volumes::get), Viewer, OwnObjects)
        .route(routes!(volume_delete::delete), Operator, OwnObjects)
        .route(routes!(volume_update::change), Operator, OwnObjects)
        .route(routes!(volume_update::cancel_resize), Operator, OwnObjects)
        .route(routes!(volume_update::set_replica_count), Operator, OwnObjects)
        .route(routes!(volume_update::set_checksums), Operator, OwnObjects)
        .route(routes!(volume_rekey::rekey), Operator, OwnObjects)
        .route(routes!(scrubs::start), Operator, OwnObjects)
        .route(routes!(scrubs::accept), Operator, OwnObjects)
        .route(routes!(scrubs::cancel), Operator, OwnObjects)
        .route(routes!(scrubs::acknowledge), Operator, OwnObjects)
        .route(routes!(volume_delete::retire), Operator, OwnObjects)
        .route(routes!(volume_protection::protect), Operator, OwnObjects)
        .route(routes!(volume_protection::unprotect), Operator, OwnObjects)
        .route(routes!(volume_delete::tombstones), Viewer, NoTenants)
        .route(routes!(volumes::replicas_of), Viewer, OwnObjects)
        .route(routes!(replicas::create), Operator, NoTenants)
        .route(routes!(replicas::delete), Operator, NoTenants)
        .route(routes!(resync::start), Operator, NoTenants)
        .route(routes!(volumes::replicas), Viewer, OwnObjects)
        .route(routes!(io::get), Viewer, OwnObjects)
        .route(routes!(metrics::of_volumes), Viewer, OwnObjects)
        .route(routes!(snapshots::list), Viewer, OwnObjects)
        .route(routes!(snapshots::create), Operator, OwnObjects)
        .route(routes!(snapshots::get), Viewer, OwnObjects)
        .route(routes!(snapshots::delete), Operator, OwnObjects)
        .route(routes!(snapshot_restore::restore), Operator, OwnObjects)
        .route(routes!(snapshot_diff::blocks), Viewer, OwnObjects)
        .route(routes!(schedules::list), Viewer, NoTenants)
        .route(routes!(schedules::create), Operator, NoTenants)
        .route(routes!(schedules::get), Viewer, NoTenants)
        .route(routes!(schedules::set), Operator, NoTenants)
        .route(routes!(schedules::run), Operator, NoTenants)
        .route(routes!(schedules::delete), Operator, NoTenants)
        .route(routes!(remotes::list), Viewer, OwnObjects)
        .route(routes!(remotes::create), Admin, NoTenants)
        .route(routes!(remotes::get), Viewer, OwnObjects)
        .route(routes!(remotes::set), Admin, NoTenants)
        .route(routes!(remotes::delete), Admin, NoTenants)
        .route(routes!(volume_backups::list), Viewer, OwnObjects)
        .route(routes!(volume_backups::create), Operator, OwnObjects)
        .route(routes!(volume_backups::get), Viewer, OwnObjects)
        .route(routes!(volume_backups::delete), Operator, OwnObjects)
        .route(routes!(volume_backups::verify), Operator, OwnObjects)
        .route(routes!(volume_backups::restore), Operator, OwnObjects)
        .route(routes!(volume_backups::restore_into), Operator, OwnObjects)
        .route(routes!(volume_backups::jobs), Viewer, OwnObjects)
        .route(routes!(volume_backups::job), Viewer, OwnObjects)
        .route(routes!(volume_backups::cancel), Operator, OwnObjects)
        .route(routes!(clones::create), Operator, OwnObjects)
        .route(routes!(transfers::import), Operator, OwnObjects)
        .route(routes!(transfers::export), Operator, OwnObjects)
        .route(routes!(transfers::end), Operator, OwnObjects)
        .route(routes!(transfers::renew), Operator, OwnObjects)
        .route(routes!(transfers::read), Operator, OwnObjects)
        .route(routes!(transfers::write), Operator, OwnObjects)
        .route(routes!(transfers::finish), Operator, OwnObjects)
        .route(routes!(rollback::begin), Operator, OwnObjects)
        .route(routes!(rollback::undo), Operator, OwnObjects)
        .route(routes!(recovery::adopt), Admin, NoTenants)
        .route(routes!(recovery::catalogue), Viewer, NoTenants)
        .route(routes!(attachments::list), Viewer, OwnObjects)
        .route(routes!(attachments::list_of), Viewer, OwnObjects)
        .route(routes!(attachments::create), Operator, OwnObjects)
        .route(routes!(attachments::get), Viewer, OwnObjects)
        .route(routes!(attachments::delete), Operator, OwnObjects)
        .route(routes!(mirrors::list), Viewer, NoTenants)
        .route(routes!(mirrors::create), Operator, NoTenants)
        .route(routes!(mirrors::get), Viewer, NoTenants)
        .route(routes!(mirrors::delete), Operator, NoTenants)
        .route(routes!(mirrors::demote), Operator, NoTenants)
        .route(routes!(mirrors::promote), Operator, NoTenants)
        .route(routes!(mirrors::rejoin), Operator, NoTenants)
        .route(routes!(targets::list), Viewer, NoTenants)
        .route(routes!(targets::create), Admin, NoTenants)
        .route(routes!(targets::get), Viewer, NoTenants)
        .route(routes!(targets::set), Admin, NoTenants)
        .route(routes!(targets::delete), Admin, NoTenants)
        .route(routes!(targets::secrets), Admin, NoTenants)
        .route(routes!(targets::move_to), Operator, NoTenants)
        .route(routes!(engines::list), Viewer, NoTenants)
        .route(routes!(engines::rollout), Viewer, NoTenants)
        .route(routes!(engines::upgrade), Operator, NoTenants)
        .route(routes!(engines::rollback), Operator, NoTenants)
        .route(routes!(controllers::list), Viewer, NoTenants)
        .route(routes!(controllers::get), Viewer, NoTenants)
        .route(routes!(controllers::delete), Admin, NoTenants)
        .route(routes!(controllers::transfer_leader), Operator, NoTenants)
        .route(routes!(ca_rotation::get), Viewer, NoTenants)
        .route(routes!(ca_rotation::succeed), Admin, NoTenants)
        .route(routes!(ca_rotation::drop_former), Admin, NoTenants)
        .route(routes!(ca_rotation::renew_token), Viewer, OwnObjects)
        .route(routes!(own_token::get), Viewer, OwnObjects)
        .route(routes!(join_tokens::create), Admin, NoTenants)
        .route(routes!(tenants::list), Viewer, NoTenants)
        .route(routes!(tenants::create), Admin, NoTenants)
        .route(routes!(tenants::get), Viewer, OwnObjects)
        .route(routes!(tenants::set), Admin, NoTenants)
        .route(routes!(tenants::set_ceiling), Admin, NoTenants)
        .route(routes!(tenants::delete), Admin, NoTenants)
        .route(routes!(tenants::join_token), Admin, NoTenants)
        .route(routes!(oidc::get), Admin, NoTenants)
        .route(routes!(oidc::set), Admin, NoTenants)
        .route(routes!(oidc::delete), Admin, NoTenants)
        .route(routes!(sessions::list), Admin, NoTenants)
        .route(routes!(sessions::delete), Admin, NoTenants)
        .route(routes!(sessions::open), Viewer, OwnObjects)
        .route(routes!(sessions::close), Viewer, OwnObjects)
        .route(routes!(tokens::list), Admin, NoTenants)
        .route(routes!(tokens::create), Admin, NoTenants)
        .route(routes!(tokens::delete), Admin, NoTenants)
        .route(routes!(tokens::audit), Admin, NoTenants)
        .route(routes!(annotations::list), Viewer, OwnObjects)
        .route(routes!(annotations::get), Viewer, OwnObjects)
        .route(routes!(annotations::set), Operator, OwnObjects)
        .route(routes!(annotations::delete), Operator, OwnObjects)
        .route(routes!(status::status), Viewer, OwnObjects)
        .route(routes!(io::history), Viewer, NoTenants)
        .route(routes!(webhooks::list), Admin, NoTenants)
        .route(routes!(webhooks::create), Admin, NoTenants)
        .route(routes!(webhooks::send_test), Admin, NoTenants)
        .route(routes!(webhooks::delete), Admin, NoTenants)
        .route(routes!(status::differences), Viewer, NoTenants)
        .route(routes!(events::events), Viewer, NoTenants)
}

/// Returns the routes that every controller handles locally. Their handlers check the role themselves.
pub(crate) fn local_routes(document: Option<OpenApi>) -> Routes<Arc<LeaderProxy>> {
    Routes::new(document)
        .public(routes!(probes::alive))
        .public(routes!(probes::ready))
        .public(routes!(metrics::of_controller))
        .public(routes!(probes::openapi))
        .public(routes!(probes::authority))
        .public(routes!(login::methods, login::step))
        .route(routes!(backup::download), Admin, NoTenants)
}
