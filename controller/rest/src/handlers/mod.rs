//! The handlers of all API operations, and the route table. Add a new operation to [`leader_routes`].

pub(crate) mod access;
mod backups;
pub(crate) mod cluster;
mod node;
pub(crate) mod openapi;
mod pool;
mod snapshot;
mod volume;

use std::sync::{Arc, LazyLock};

use stor_catalogue::api_token::Role::{Admin, Operator, Viewer};
use utoipa::openapi::OpenApi;

use crate::auth::authorize::Operation;
use crate::auth::authorize::TenantAccess::{NoTenants, OwnObjects};
use crate::routes::{Routes, endpoint};
use crate::server::leader_proxy::LeaderProxy;
use access::{ca_rotation, join_tokens, login, oidc, own_token, sessions, tenants, tokens};
use backups::{backup_trash, mirror_groups, mirrors, remotes, schedules, volume_backups};
use cluster::{
    annotations, backup, cluster_name, controllers, events, io, metrics, probes, recovery, status, webhooks,
};
use node::{engines, node_check, node_cordon, node_drain, nodes};
use pool::{orphans, pool_extend, pool_replace, pools, rebalance};
use snapshot::{clones, rollback, snapshot_diff, snapshot_restore, snapshots};
use volume::{
    attachments, classes, replicas, resync, scrubs, targets, transfers, trash, volume_delete,
    volume_protection, volume_rekey, volume_update, volumes,
};

/// The operations that the leader handles.
pub(crate) static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| leader_routes(None).into_parts().2);

/// Returns the routes that the leader handles, each with its minimum role and the access of tenants.
pub(crate) fn leader_routes(document: Option<OpenApi>) -> Routes<()> {
    Routes::new(document)
        .route_for_joins(endpoint!(nodes::list), Viewer, OwnObjects)
        .route_for_joins(endpoint!(nodes::create), Admin, NoTenants)
        .route_for_joins(endpoint!(nodes::get), Viewer, OwnObjects)
        .route_for_joins(endpoint!(nodes::set), Admin, NoTenants)
        .route(endpoint!(nodes::delete), Admin, OwnObjects)
        .route(endpoint!(nodes::disks), Viewer, NoTenants)
        .route(endpoint!(orphans::mounts), Viewer, NoTenants)
        .route(endpoint!(orphans::list), Viewer, NoTenants)
        .route(endpoint!(orphans::remove), Admin, NoTenants)
        .route(endpoint!(node_check::check), Operator, NoTenants)
        .route(endpoint!(node_check::ok_to_stop), Viewer, NoTenants)
        .route(endpoint!(node_cordon::cordon), Operator, NoTenants)
        .route(endpoint!(node_cordon::uncordon), Operator, NoTenants)
        .route(endpoint!(node_drain::drain), Operator, NoTenants)
        .route(endpoint!(node_drain::lost), Admin, NoTenants)
        .route(endpoint!(node_drain::undrain), Operator, NoTenants)
        .route(endpoint!(pools::list), Viewer, OwnObjects)
        .route(endpoint!(pools::create), Admin, NoTenants)
        .route(endpoint!(pools::get), Viewer, OwnObjects)
        .route(endpoint!(pools::set), Admin, NoTenants)
        .route(endpoint!(pools::delete), Admin, NoTenants)
        .route(endpoint!(pools::clear_errors), Operator, NoTenants)
        .route(endpoint!(pool_extend::extend), Admin, NoTenants)
        .route(endpoint!(pool_replace::replace), Admin, NoTenants)
        .route(endpoint!(rebalance::get), Viewer, NoTenants)
        .route(endpoint!(rebalance::start), Operator, NoTenants)
        .route(endpoint!(rebalance::cancel), Operator, NoTenants)
        .route(endpoint!(classes::list), Viewer, OwnObjects)
        .route(endpoint!(classes::create), Operator, NoTenants)
        .route(endpoint!(classes::get), Viewer, OwnObjects)
        .route(endpoint!(classes::set), Operator, NoTenants)
        .route(endpoint!(classes::set_ceiling), Admin, NoTenants)
        .route(endpoint!(classes::delete), Operator, NoTenants)
        .route(endpoint!(volumes::list), Viewer, OwnObjects)
        .route(endpoint!(volumes::create), Operator, OwnObjects)
        .route(endpoint!(volumes::get), Viewer, OwnObjects)
        .route(endpoint!(volume_delete::delete), Operator, OwnObjects)
        .route(endpoint!(volume_update::change), Operator, OwnObjects)
        .route(endpoint!(volume_update::cancel_resize), Operator, OwnObjects)
        .route(endpoint!(volume_update::set_replica_count), Operator, OwnObjects)
        .route(endpoint!(volume_update::set_checksums), Operator, OwnObjects)
        .route(endpoint!(volume_rekey::rekey), Operator, OwnObjects)
        .route(endpoint!(scrubs::start), Operator, OwnObjects)
        .route(endpoint!(scrubs::accept), Operator, OwnObjects)
        .route(endpoint!(scrubs::cancel), Operator, OwnObjects)
        .route(endpoint!(scrubs::acknowledge), Operator, OwnObjects)
        .route(endpoint!(volume_delete::retire), Operator, OwnObjects)
        .route(endpoint!(trash::list), Viewer, OwnObjects)
        .route(endpoint!(trash::get), Viewer, OwnObjects)
        .route(endpoint!(trash::undelete), Operator, OwnObjects)
        .route(endpoint!(trash::purge), Operator, OwnObjects)
        .route(endpoint!(volume_update::rename), Operator, OwnObjects)
        .route(endpoint!(volume_protection::protect), Operator, OwnObjects)
        .route(endpoint!(volume_protection::unprotect), Operator, OwnObjects)
        .route(
            endpoint!(volume_protection::accept_no_backups),
            Operator,
            OwnObjects,
        )
        .route(endpoint!(volume_delete::tombstones), Viewer, NoTenants)
        .route(endpoint!(volumes::replicas_of), Viewer, OwnObjects)
        .route(endpoint!(replicas::create), Operator, NoTenants)
        .route(endpoint!(replicas::delete), Operator, NoTenants)
        .route(endpoint!(resync::start), Operator, NoTenants)
        .route(endpoint!(volumes::replicas), Viewer, OwnObjects)
        .route(endpoint!(io::get), Viewer, OwnObjects)
        .route(endpoint!(metrics::of_volumes), Viewer, OwnObjects)
        .route(endpoint!(snapshots::list), Viewer, OwnObjects)
        .route(endpoint!(snapshots::create), Operator, OwnObjects)
        .route(endpoint!(snapshots::get), Viewer, OwnObjects)
        .route(endpoint!(snapshots::delete), Operator, OwnObjects)
        .route(endpoint!(snapshot_restore::restore), Operator, OwnObjects)
        .route(endpoint!(snapshot_diff::blocks), Viewer, OwnObjects)
        .route(endpoint!(schedules::list), Viewer, NoTenants)
        .route(endpoint!(schedules::create), Operator, NoTenants)
        .route(endpoint!(schedules::get), Viewer, NoTenants)
        .route(endpoint!(schedules::set), Operator, NoTenants)
        .route(endpoint!(schedules::run), Operator, NoTenants)
        .route(endpoint!(schedules::delete), Operator, NoTenants)
        .route(endpoint!(remotes::list), Viewer, OwnObjects)
        .route(endpoint!(remotes::create), Admin, NoTenants)
        .route(endpoint!(remotes::get), Viewer, OwnObjects)
        .route(endpoint!(remotes::set), Admin, NoTenants)
        .route(endpoint!(remotes::hand_over), Admin, NoTenants)
        .route(endpoint!(remotes::delete), Admin, NoTenants)
        .route(endpoint!(volume_backups::list), Viewer, OwnObjects)
        .route(endpoint!(volume_backups::create), Operator, OwnObjects)
        .route(endpoint!(volume_backups::get), Viewer, OwnObjects)
        .route(endpoint!(volume_backups::delete), Operator, OwnObjects)
        .route(endpoint!(volume_backups::verify), Operator, OwnObjects)
        .route(endpoint!(volume_backups::restore), Operator, OwnObjects)
        .route(endpoint!(volume_backups::restore_into), Operator, OwnObjects)
        .route(endpoint!(backup_trash::list), Viewer, OwnObjects)
        .route(endpoint!(backup_trash::undelete), Operator, OwnObjects)
        .route(endpoint!(backup_trash::purge), Operator, OwnObjects)
        .route(endpoint!(volume_backups::jobs), Viewer, OwnObjects)
        .route(endpoint!(volume_backups::job), Viewer, OwnObjects)
        .route(endpoint!(volume_backups::cancel), Operator, OwnObjects)
        .route(endpoint!(clones::create), Operator, OwnObjects)
        .route(endpoint!(transfers::import), Operator, OwnObjects)
        .route(endpoint!(transfers::export), Operator, OwnObjects)
        .route(endpoint!(transfers::end), Operator, OwnObjects)
        .route(endpoint!(transfers::renew), Operator, OwnObjects)
        .route(endpoint!(transfers::read), Operator, OwnObjects)
        .route(endpoint!(transfers::write), Operator, OwnObjects)
        .route(endpoint!(transfers::finish), Operator, OwnObjects)
        .route(endpoint!(rollback::begin), Operator, OwnObjects)
        .route(endpoint!(rollback::undo), Operator, OwnObjects)
        .route(endpoint!(recovery::adopt), Admin, NoTenants)
        .route(endpoint!(recovery::resume_access), Admin, NoTenants)
        .route(endpoint!(recovery::catalogue), Viewer, NoTenants)
        .route(endpoint!(attachments::list), Viewer, OwnObjects)
        .route(endpoint!(attachments::list_of), Viewer, OwnObjects)
        .route(endpoint!(attachments::create), Operator, OwnObjects)
        .route(endpoint!(attachments::get), Viewer, OwnObjects)
        .route(endpoint!(attachments::delete), Operator, OwnObjects)
        .route(endpoint!(mirrors::list), Viewer, NoTenants)
        .route(endpoint!(mirrors::create), Operator, NoTenants)
        .route(endpoint!(mirrors::get), Viewer, NoTenants)
        .route(endpoint!(mirrors::delete), Operator, NoTenants)
        .route(endpoint!(mirrors::demote), Operator, NoTenants)
        .route(endpoint!(mirrors::promote), Operator, NoTenants)
        .route(endpoint!(mirrors::rejoin), Operator, NoTenants)
        .route(endpoint!(mirror_groups::list), Viewer, NoTenants)
        .route(endpoint!(mirror_groups::create), Operator, NoTenants)
        .route(endpoint!(mirror_groups::delete), Operator, NoTenants)
        .route(endpoint!(mirror_groups::drill), Operator, NoTenants)
        .route(endpoint!(targets::list), Viewer, NoTenants)
        .route(endpoint!(targets::create), Admin, NoTenants)
        .route(endpoint!(targets::get), Viewer, NoTenants)
        .route(endpoint!(targets::set), Admin, NoTenants)
        .route(endpoint!(targets::delete), Admin, NoTenants)
        .route(endpoint!(targets::secrets), Admin, NoTenants)
        .route(endpoint!(targets::move_to), Operator, NoTenants)
        .route(endpoint!(engines::list), Viewer, NoTenants)
        .route(endpoint!(engines::rollout), Viewer, NoTenants)
        .route(endpoint!(engines::upgrade), Operator, NoTenants)
        .route(endpoint!(engines::rollback), Operator, NoTenants)
        .route_for_joins(endpoint!(controllers::list), Viewer, NoTenants)
        .route(endpoint!(controllers::get), Viewer, NoTenants)
        .route(endpoint!(controllers::delete), Admin, NoTenants)
        .route(endpoint!(controllers::transfer_leader), Operator, NoTenants)
        .route(endpoint!(ca_rotation::get), Viewer, NoTenants)
        .route(endpoint!(ca_rotation::succeed), Admin, NoTenants)
        .route(endpoint!(ca_rotation::drop_former), Admin, NoTenants)
        .route(endpoint!(ca_rotation::renew_token), Viewer, OwnObjects)
        .route_for_joins(endpoint!(own_token::get), Viewer, OwnObjects)
        .route_for_joins(endpoint!(join_tokens::create), Admin, NoTenants)
        .route(endpoint!(tenants::list), Viewer, NoTenants)
        .route(endpoint!(tenants::create), Admin, NoTenants)
        .route(endpoint!(tenants::get), Viewer, OwnObjects)
        .route(endpoint!(tenants::set), Admin, NoTenants)
        .route(endpoint!(tenants::set_ceiling), Admin, NoTenants)
        .route(endpoint!(tenants::delete), Admin, NoTenants)
        .route(endpoint!(tenants::join_token), Admin, NoTenants)
        .route(endpoint!(oidc::get), Admin, NoTenants)
        .route(endpoint!(oidc::set), Admin, NoTenants)
        .route(endpoint!(oidc::client), Admin, NoTenants)
        .route(endpoint!(oidc::change_mappings), Admin, NoTenants)
        .route(endpoint!(oidc::delete), Admin, NoTenants)
        .route(endpoint!(sessions::list), Admin, NoTenants)
        .route(endpoint!(sessions::delete), Admin, NoTenants)
        .route(endpoint!(sessions::open), Viewer, OwnObjects)
        .route(endpoint!(sessions::close), Viewer, OwnObjects)
        .route(endpoint!(tokens::list), Admin, NoTenants)
        .route(endpoint!(tokens::create), Admin, NoTenants)
        .route(endpoint!(tokens::delete), Admin, NoTenants)
        .route(endpoint!(tokens::audit), Admin, NoTenants)
        .route(endpoint!(annotations::list), Viewer, OwnObjects)
        .route(endpoint!(annotations::get), Viewer, OwnObjects)
        .route(endpoint!(annotations::set), Operator, OwnObjects)
        .route(endpoint!(annotations::delete), Operator, OwnObjects)
        .route(endpoint!(status::status), Viewer, OwnObjects)
        .route(endpoint!(cluster_name::rename), Admin, NoTenants)
        .route(endpoint!(io::history), Viewer, NoTenants)
        .route(endpoint!(webhooks::list), Admin, NoTenants)
        .route(endpoint!(webhooks::create), Admin, NoTenants)
        .route(endpoint!(webhooks::send_test), Admin, NoTenants)
        .route(endpoint!(webhooks::delete), Admin, NoTenants)
        .route(endpoint!(status::differences), Viewer, NoTenants)
        .route(endpoint!(events::events), Viewer, NoTenants)
}

/// Returns the routes that every controller handles locally. Their handlers check the role themselves.
pub(crate) fn local_routes(document: Option<OpenApi>) -> Routes<Arc<LeaderProxy>> {
    Routes::new(document)
        .public(endpoint!(probes::alive))
        .public(endpoint!(probes::ready))
        .public(endpoint!(metrics::of_controller))
        .public(endpoint!(probes::openapi))
        .public(endpoint!(probes::authority))
        .public(endpoint!(login::methods))
        .public(endpoint!(login::step))
        .route(endpoint!(backup::download), Admin, NoTenants)
}
