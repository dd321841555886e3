//! Handlers for orphaned data in pools and for the file systems that could hold a pool, both as reported by
//! the nodes.

use stor_api::objects::{Mount, Orphan, OrphanRemoval};
use stor_catalogue::node;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::pools::orphans;
use stor_decisions::status;

use crate::extract::{Body, Change, List, ListParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, no_content, paginate};

pub(super) async fn mounts(List(ctx, list): List) -> HandlerResult {
    let observed = load_observations(&ctx, &list).await?;
    let mounts = status::mounts(&observed, list.node.as_deref());
    Ok(paginate(mounts, &list, |mount: &Mount| {
        format!("{} {}", mount.node, mount.path)
    }))
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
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

pub(super) async fn remove(
    Change(ctx, (pool, node), options, _): Change<(String, String)>,
    Body(removal): Body<OrphanRemoval>,
) -> HandlerResult {
    applied(orphans::remove(&ctx, (pool, node), removal.names, options).await?)?;
    Ok(no_content())
}
