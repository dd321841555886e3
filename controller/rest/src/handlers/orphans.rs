//! Handlers for orphaned data in pools and for the file systems that could hold a pool, both as reported by
//! the nodes.

use axum::Extension;
use stor_api::objects::{Mount, Orphan, OrphanRemoval, Page};
use stor_api::problem::Problem;
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, VolumePhase};
use stor_catalogue::{node, pool, recovery};
use stor_cluster::cluster::Context;
use stor_cluster::removal_guard::{self, about_replicas};
use stor_decisions::status;
use stor_proto::satellite::{RemoveOrphans, from_controller};
use tokio::sync::MutexGuard;
use uuid::Uuid;

use crate::extract::{Body, ListParams, MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content, paginate, plan_with_loss};

/// Maximum number of orphan names in one request.
const MAX_NAMES: usize = 10_000;

/// List the mounted file systems of the online nodes.
#[utoipa::path(get, path = "/api/v1/mounts", operation_id = "nodes_mounts", tag = "nodes", params(ListParams),
    responses((status = 200, body = Page<Mount>), (status = "default", body = Problem)))]
pub(super) async fn mounts(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let observed = load_observations(&ctx, &list).await?;
    let mounts = status::mounts(&observed, list.node.as_deref());
    Ok(paginate(mounts, &list, |mount: &Mount| {
        format!("{} {}", mount.node, mount.path)
    }))
}

/// List orphans: data in the pools of online nodes that belongs to no replica or snapshot.
#[utoipa::path(get, path = "/api/v1/orphans", operation_id = "pools_orphans", tag = "pools", params(ListParams),
    responses((status = 200, body = Page<Orphan>), (status = "default", body = Problem)))]
pub(super) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let observed = load_observations(&ctx, &list).await?;
    let orphans = status::orphans(&observed, list.node.as_deref());
    let key = |orphan: &Orphan| format!("{} {} {}", orphan.node, orphan.pool, orphan.name);
    Ok(paginate(orphans, &list, key))
}

async fn load_observations(
    ctx: &Context,
    list: &ListParams,
) -> Result<stor_decisions::observed::Observations, Failure> {
    let mut view = ctx.read_view().await?;
    if let Some(node) = &list.node
        && node::node(view.rows(), node).await?.is_none()
    {
        return Err(Failure::not_found(Kind::Node, node));
    }
    Ok(view.end())
}

/// Remove orphans from a pool.
///
/// The node checks each entry again and keeps it if it is not an orphan. The removal has finished when the
/// orphan is no longer listed.
#[utoipa::path(post, path = "/api/v1/pools/{pool}/nodes/{node}/remove-orphans", operation_id = "pools_remove_orphans",
    tag = "pools", params(("pool" = String, Path), ("node" = String, Path), MutationOptions), request_body = OrphanRemoval,
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn remove(
    Extension(ctx): Extension<Context>,
    PathParams((pool, node)): PathParams<(String, String)>,
    Params(options): Params<MutationOptions>,
    Body(removal): Body<OrphanRemoval>,
) -> HandlerResult {
    if removal.names.is_empty() || removal.names.len() > MAX_NAMES {
        return Err(Failure::invalid(format!(
            "specify 1 to {MAX_NAMES} orphan names to remove"
        )));
    }
    let mut view = ctx.read_view().await?;
    if pool::pool(view.rows(), &pool, &node).await?.is_none() {
        return Err(Failure::not_found(Kind::Pool, format!("{pool} on {node}")));
    }
    let revision = node::node(view.rows(), &node).await?.map_or(0, |row| row.desired);
    let history = recovery::timeline(view.rows()).await?;
    drop(view);
    let offline = || {
        Failure::conflict("offline", format!("node {node} is not connected"))
            .remedy("start its satellite, then retry")
    };
    if !ctx.cluster().sessions.is_open(&node) {
        return Err(offline());
    }
    let _turn = reject_last_copies(&ctx, &removal.names, options).await?;
    if options.dry_run {
        let steps = removal
            .names
            .iter()
            .map(|name| format!("remove {name} from pool {pool} on {node}"));
        let loss = format!(
            "The data of {} will be deleted for good.",
            removal.names.join(", ")
        );
        return Ok(plan_with_loss(steps.collect(), Some(loss)));
    }
    let change = format!("remove {} from pool {pool} on {node}", removal.names.join(", "));
    ctx.audit(&change).await?;
    let message = RemoveOrphans {
        pool,
        names: removal.names,
        revision,
        timeline: history.map(|history| history.id.to_string()).unwrap_or_default(),
    };
    if ctx
        .cluster()
        .sessions
        .send(&node, from_controller::Kind::RemoveOrphans(message))
    {
        return Ok(no_content());
    }
    ctx.audit_failure(&change, "the node is not connected").await;
    Err(offline())
}

/// Rejects the removal of orphans whose volume still exists and has no usable replica. They may be all that is left
/// of it, as on a disk that was replaced and has returned.
async fn reject_last_copies<'a>(
    ctx: &'a Context,
    names: &[String],
    options: MutationOptions,
) -> Result<MutexGuard<'a, ()>, Failure> {
    // File pools name an orphan `VOLUME-ID/FILE`, and thin pools `stor.VOLUME-ID.SUFFIX`.
    let volume_id = |name: &String| name.split(['/', '.']).find_map(|part| Uuid::parse_str(part).ok());
    let ids: Vec<String> = names
        .iter()
        .filter_map(volume_id)
        .map(|id| id.to_string())
        .collect();
    let mut volumes = volume::volumes(ctx.read_view().await?.rows(), &ids).await?;
    volumes.retain(|volume| volume.phase == VolumePhase::Available && (volume.protected || !options.force));
    let questions = volumes.iter().flat_map(|volume| about_replicas(volume, &[]));
    let (evidence, turn) = removal_guard::acquire(ctx.cluster(), questions.collect()).await;
    let Some(volume) = volumes
        .iter()
        .find(|volume| evidence.usable_replicas(volume).is_empty())
    else {
        return Ok(turn);
    };
    let name = &volume.name;
    Err(Failure::conflict(
        "state",
        format!("the orphans may hold the last data of volume {name}"),
    )
    .because("None of its replicas is in sync and readable.")
    .remedy(format!(
        "recover or delete the volume first: storctl volume describe {name}"
    )))
}
