//! Handlers for nodes and their disks.

use std::collections::BTreeMap;

use axum::Extension;
use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{CANDIDATE_PROPERTY, Disk, Node, NodeChange, NodeKind, NodeSpec};
use stor_catalogue::Action;
use stor_catalogue::node::{self, ChangeNode, DeleteNode, StoredNodeSpec};
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::reconcile::status as summary;
use stor_decisions::status;

use crate::auth::authorize::Authorized;
use crate::extract::{Body, Change, List, Mutation, Named};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, created, no_content, object, page, paginate};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    if view.tenant().is_some() {
        let mut rows = node::nodes(view.rows()).await?;
        rows.retain(|row| view.may_see(row.tenant.as_ref()));
        let nodes = rows
            .iter()
            .map(|row| status::node(row, &view.observations))
            .collect();
        return Ok(paginate(nodes, &list, |node: &Node| node.name.clone()));
    }
    let rows = node::nodes_page(view.rows(), &list.after, list.limit() + 1).await?;
    let nodes = summary::nodes(ctx.cluster(), &mut view, &rows).await?;
    Ok(page(nodes, &list, |node: &Node| node.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show_node(&ctx, &name, StatusCode::OK).await
}

pub(in crate::handlers) async fn show_node(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = node::node(view.rows(), name)
        .await?
        .filter(|row| view.may_see(row.tenant.as_ref()))
        .ok_or_else(|| Failure::not_found(Kind::Node, name))?;
    let nodes = summary::nodes(ctx.cluster(), &mut view, std::slice::from_ref(&row)).await?;
    Ok(object(status, row.revision, &nodes.first()))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Extension(caller): Extension<Authorized>,
    Body(spec): Body<NodeSpec>,
) -> HandlerResult {
    let is_plain = spec.tenant.is_none() && spec.properties.is_empty();
    caller.limit_join(is_plain, "give a node a tenant or properties")?;
    let has_prefix =
        stor_catalogue::tenant::has_foreign_prefix(ctx.read_view().await?.rows(), "", &spec.name).await?;
    caller.limit_join(!has_prefix, "give a node the prefix of a tenant")?;
    name::check(name::Kind::Node, &spec.name).map_err(Failure::invalid)?;
    let properties = node_properties(&spec.properties)?;
    let node_spec = StoredNodeSpec {
        name: spec.name.clone(),
        address: node_host(&spec.address)?,
        kind: match spec.kind {
            NodeKind::Storage => node::NodeKind::Storage,
            NodeKind::Diskless => node::NodeKind::Diskless,
        },
        properties: properties
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .collect(),
        tenant: spec.tenant,
    };
    let step = format!("register node {} at {}", node_spec.name, node_spec.address);
    let outcome = change(&ctx, options, Action::RegisterNode(node_spec), step).await?;
    show_node(&ctx, &spec.name, created(&outcome)).await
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

pub(super) async fn set(
    Change(ctx, name, options, expect): Change,
    Extension(caller): Extension<Authorized>,
    Body(update): Body<NodeChange>,
) -> HandlerResult {
    let is_candidacy =
        update.address.is_none() && update.properties.keys().all(|key| key == CANDIDATE_PROPERTY);
    caller.limit_join(is_candidacy, "change a node")?;
    let properties = node_properties(&update.properties)?;
    let address = update.address.as_deref().map(node_host).transpose()?;
    let count = properties.len();
    let mut step = format!("set {count} properties of node {name}");
    if let Some(address) = &address {
        step = match count {
            0 => format!("set the address of node {name} to {address}"),
            _ => format!("{step}, and its address to {address}"),
        };
    }
    let action = Action::ChangeNode(ChangeNode {
        name: name.clone(),
        expect,
        properties,
        address,
    });
    change(&ctx, options, action, step).await?;
    show_node(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let step = format!("delete node {name}");
    // Force applies only to offline nodes. An online node can finish its cleanup and report the result.
    let force = options.force && !ctx.read_view().await?.end().online(&name);
    change(
        &ctx,
        options,
        Action::DeleteNode(DeleteNode {
            name: name.clone(),
            expect,
            force,
        }),
        step,
    )
    .await?;
    ctx.cluster().sessions.close(&name);
    ctx.cluster().observed.forget(&name);
    Ok(no_content())
}

pub(super) async fn disks(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    if let Some(node) = &list.node
        && node::node(view.rows(), node).await?.is_none()
    {
        return Err(Failure::not_found(Kind::Node, node));
    }
    let (cluster, pools) = crate::handlers::pool::pool_disks::catalogue_pools(&mut view).await?;
    let owners = status::DiskOwners {
        cluster: &cluster,
        pools: &pools,
        observed: &view.observations,
    };
    let disks = owners.disks(list.node.as_deref());
    Ok(paginate(disks, &list, |disk: &Disk| {
        format!("{} {}", disk.node, disk.path)
    }))
}
