//! Handlers for orphaned data in pools and for the file systems that could hold a pool, both as reported by
//! the nodes.

use axum::Extension;
use stor_api::objects::{Mount, Orphan, OrphanRemoval, Page};
use stor_api::problem::Problem;
use stor_catalogue::node;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::pools::orphans;
use stor_decisions::status;

use crate::extract::{Body, ListParams, MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, finish, no_content, paginate};

/// List the mounted file systems of the online nodes.
#[utoipa::path(get, path = "/api/v1/mounts", operation_id = "nodes_mounts", tag = "nodes", params(ListParams),
    responses((status = 200, body = Page<Mount>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn mounts(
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
pub(in crate::handlers) async fn list(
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
pub(in crate::handlers) async fn remove(
    Extension(ctx): Extension<Context>,
    PathParams((pool, node)): PathParams<(String, String)>,
    Params(options): Params<MutationOptions>,
    Body(removal): Body<OrphanRemoval>,
) -> HandlerResult {
    let done = orphans::remove(&ctx, (pool, node), removal.names, options.into()).await?;
    finish(done, async |_| Ok(no_content())).await
}
