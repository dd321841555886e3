//! Nodes and their disks.

use std::collections::BTreeMap;

use axum::Extension;
use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{Disk, Node, NodeKind, NodeSpec, NodeUpdate, Page};
use stor_api::problem::Problem;
use stor_catalogue::command::{self, NodeWish};
use stor_catalogue::feature_version::FAULT_RECOVERY;
use stor_catalogue::{Action, load};
use stor_cluster::cluster::Context;
use stor_cluster::status;

use crate::extract::{At, Body, IfMatch, List, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, created, cut, done, object, page};

/// All nodes, by name.
#[utoipa::path(get, path = "/api/v1/nodes", operation_id = "nodes_list", tag = "nodes", params(List),
    responses((status = 200, body = Page<Node>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    if look.tenant().is_some() {
        let mut rows = load::nodes(look.rows()).await?;
        rows.retain(|row| look.may_see(row.tenant.as_ref()));
        let nodes = rows.iter().map(|row| status::node(row, &look.seen)).collect();
        return Ok(cut(nodes, &list, |node: &Node| node.name.clone()));
    }
    let rows = load::nodes_page(look.rows(), &list.after, list.limit() + 1).await?;
    let nodes = rows.iter().map(|row| status::node(row, &look.seen)).collect();
    Ok(page(nodes, &list, |node: &Node| node.name.clone()))
}

/// One node.
#[utoipa::path(get, path = "/api/v1/nodes/{node}", operation_id = "nodes_get", tag = "nodes", params(("node" = String, Path)),
    responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    _: Params<Nothing>,
) -> Answer {
    show_node(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn show_node(ctx: &Context, name: &str, status: StatusCode) -> Answer {
    let mut look = ctx.look().await?;
    let row = load::node(look.rows(), name)
        .await?
        .filter(|row| look.may_see(row.tenant.as_ref()))
        .ok_or_else(|| Failure::not_found(format!("node {name}")))?;
    Ok(object(status, row.revision, &status::node(&row, &look.seen)))
}

/// Register a node.
#[utoipa::path(post, path = "/api/v1/nodes", operation_id = "nodes_create", tag = "nodes", params(Manner), request_body = NodeSpec,
    responses((status = 201, body = Node), (status = 200, body = Node, description = "It was registered already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<NodeSpec>,
) -> Answer {
    name::check(name::Kind::Node, &spec.name).map_err(Failure::invalid)?;
    let properties = node_properties(&spec.properties)?;
    let wish = NodeWish {
        name: spec.name.clone(),
        address: node_host(&spec.address)?,
        kind: match spec.kind {
            NodeKind::Storage => command::NodeKind::Storage,
            NodeKind::Diskless => command::NodeKind::Diskless,
        },
        properties: properties
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .collect(),
        tenant: spec.tenant,
    };
    let step = format!("register node {} at {}", wish.name, wish.address);
    change(&ctx, manner, Action::RegisterNode(wish), step, |outcome| {
        show_node(&ctx, &spec.name, created(&outcome))
    })
    .await
}

/// The host of a node's address. A port is dropped, because the satellite reports the one it listens on.
fn node_host(address: &str) -> Result<String, Failure> {
    let (host, _) = stor_input::address::host_and_port(address).map_err(|error| {
        Failure::invalid(error).remedy("give the host name or IP address at which the other nodes reach it")
    })?;
    Ok(host.to_owned())
}

/// The properties of a node as placement must see them: trimmed, and with lists split.
fn node_properties(given: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Failure> {
    let properties = stor_input::property::normalize(given).map_err(Failure::invalid)?;
    name::check_properties(&properties).map_err(Failure::invalid)?;
    Ok(properties)
}

/// Change a node's address or properties.
#[utoipa::path(patch, path = "/api/v1/nodes/{node}", operation_id = "nodes_set", tag = "nodes", params(("node" = String, Path), Manner),
    request_body = NodeUpdate, responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(super) async fn set(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
    Body(wanted): Body<NodeUpdate>,
) -> Answer {
    let properties = node_properties(&wanted.properties)?;
    let address = wanted.address.as_deref().map(node_host).transpose()?;
    let count = properties.len();
    let mut step = format!("set {count} properties of node {name}");
    if let Some(address) = &address {
        if load::level(ctx.look().await?.rows()).await? < FAULT_RECOVERY {
            let title = "the address of a node can't be changed while a controller runs an older version";
            return Err(Failure::conflict("state", title).remedy("upgrade all controllers first"));
        }
        step = match count {
            0 => format!("set the address of node {name} to {address}"),
            _ => format!("{step}, and its address to {address}"),
        };
    }
    let action = Action::ChangeNode {
        name: name.clone(),
        expect,
        properties,
        address,
    };
    change(&ctx, manner, action, step, |_| {
        show_node(&ctx, &name, StatusCode::OK)
    })
    .await
}

/// Forget a node that holds nothing; with `force` also its pools without replicas, and what it still has to remove of
/// deleted volumes.
#[utoipa::path(delete, path = "/api/v1/nodes/{node}", operation_id = "nodes_delete", tag = "nodes", params(("node" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let step = format!("forget node {name}");
    // Force is for nodes that are gone. One that is there can do its work, and be asked about.
    let force = manner.force && !ctx.look().await?.end().online(&name);
    change(
        &ctx,
        manner,
        Action::DeleteNode {
            name: name.clone(),
            expect,
            force,
        },
        step,
        |_| async {
            ctx.cluster().sessions.close(&name);
            ctx.cluster().observed.forget(&name);
            Ok(done())
        },
    )
    .await
}

/// Block devices of the nodes that are online.
#[utoipa::path(get, path = "/api/v1/disks", operation_id = "nodes_disks", tag = "nodes", params(List),
    responses((status = 200, body = Page<Disk>), (status = "default", body = Problem)))]
pub(super) async fn disks(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    if let Some(node) = &list.node
        && load::node(look.rows(), node).await?.is_none()
    {
        return Err(Failure::not_found(format!("node {node}")));
    }
    let disks = status::disks(&look.seen, list.node.as_deref());
    Ok(cut(disks, &list, |disk: &Disk| {
        format!("{} {}", disk.node, disk.path)
    }))
}
