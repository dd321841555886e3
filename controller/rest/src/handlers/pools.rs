//! Pools: one object for each pool on each node.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{Page, Pool, PoolChange, PoolSpec};
use stor_api::problem::Problem;
use stor_catalogue::command::{PoolKind, PoolWish};
use stor_catalogue::{Action, load, row};
use stor_cluster::cluster::{Context, Look};
use stor_cluster::status;

use super::pool_backing;
use super::tenants::need_tenant;
use crate::extract::{At, Body, IfMatch, List, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, created, cut, done, object};

/// Thin volumes are promised more than there is; this much, unless another limit is given.
const OVERPROVISION_MILLI: u64 = 20_000;
/// No limit above this: it would be none.
const MOST_OVERPROVISION: f64 = 1_000.0;

/// Pools, by name and node.
#[utoipa::path(get, path = "/api/v1/pools", operation_id = "pools_list", tag = "pools", params(List),
    responses((status = 200, body = Page<Pool>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let mut rows = load::pools(look.rows()).await?;
    let own = own_pools(&mut look).await?;
    rows.retain(|row| own.is_empty() || own.contains(&row.wish.name));
    let nodes = load::nodes(look.rows()).await?;
    let mut pools: Vec<Pool> = rows
        .iter()
        .filter(|row| list.node.as_ref().is_none_or(|node| *node == row.wish.node))
        .map(|row| shown(row, &nodes, &look))
        .collect();
    pools.sort_by_key(key);
    Ok(cut(pools, &list, key))
}

/// To tenants without what others have in it, and of what it is made.
fn shown(row: &row::Pool, nodes: &[row::Node], look: &Look) -> Pool {
    let mut pool = status::pool(row, &look.seen);
    if let Some(node) = nodes.iter().find(|node| node.name == pool.node) {
        pool.node_properties.clone_from(&node.properties);
    }
    if look.tenant().is_some() {
        pool.dir.clear();
        pool.devices.clear();
        (pool.promised_bytes, pool.replicas) = (0, 0);
    }
    pool
}

/// The pools that whoever asks may use; empty: all.
async fn own_pools(look: &mut Look) -> Result<Vec<String>, Failure> {
    match look.tenant().map(str::to_owned) {
        Some(tenant) => Ok(need_tenant(look, &tenant).await?.wish.pools),
        None => Ok(Vec::new()),
    }
}

fn key(pool: &Pool) -> String {
    format!("{} {}", pool.name, pool.node)
}

/// A pool on one node.
#[utoipa::path(get, path = "/api/v1/pools/{pool}/nodes/{node}", operation_id = "pools_get", tag = "pools",
    params(("pool" = String, Path), ("node" = String, Path)),
    responses((status = 200, body = Pool), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At((name, node)): At<(String, String)>,
    _: Params<Nothing>,
) -> Answer {
    show_pool(&ctx, &name, &node, StatusCode::OK).await
}

pub(super) async fn show_pool(ctx: &Context, name: &str, node: &str, status: StatusCode) -> Answer {
    let mut look = ctx.look().await?;
    let own = own_pools(&mut look).await?;
    let row = load::pool(look.rows(), name, node)
        .await?
        .filter(|row| own.is_empty() || own.contains(&row.wish.name))
        .ok_or_else(|| Failure::not_found(format!("pool {name} on {node}")))?;
    let of = load::node(look.rows(), node).await?;
    Ok(object(status, row.revision, &shown(&row, of.as_slice(), &look)))
}

/// Make a pool on a node.
#[utoipa::path(post, path = "/api/v1/pools", operation_id = "pools_create", tag = "pools", params(Manner), request_body = PoolSpec,
    responses((status = 201, body = Pool), (status = 200, body = Pool, description = "It was there already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<PoolSpec>,
) -> Answer {
    name::check(name::Kind::Pool, &spec.name).map_err(Failure::invalid)?;
    name::check_tags(&spec.tags).map_err(Failure::invalid)?;
    let place = pool_backing::place(&ctx, &spec, pool_backing::Disks::AsRecorded).await?;
    let wish = PoolWish {
        name: spec.name,
        node: spec.node,
        kind: place.kind,
        dir: place.dir,
        devices: place.devices,
        adopt: spec.adopt,
        tags: sorted(spec.tags),
        overprovision_milli: if spec.overprovision == 0.0 {
            OVERPROVISION_MILLI
        } else {
            thousandths(spec.overprovision)?
        },
    };
    let (name, node) = (wish.name.clone(), wish.node.clone());
    let step = pool_backing::step(&wish);
    change(&ctx, manner, Action::CreatePool(wish), step, |outcome| {
        show_pool(&ctx, &name, &node, created(&outcome))
    })
    .await
}

fn sorted(mut tags: Vec<String>) -> Vec<String> {
    tags.sort();
    tags
}

/// The limit as it is stored.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the range is checked before"
)]
fn thousandths(limit: f64) -> Result<u64, Failure> {
    if !(1.0..=MOST_OVERPROVISION).contains(&limit) {
        return Err(Failure::invalid(format!(
            "{limit} is not an over-provisioning limit; allowed are 1 to {MOST_OVERPROVISION}"
        )));
    }
    Ok((limit * 1000.0).round() as u64)
}

/// Change a pool on a node.
#[utoipa::path(patch, path = "/api/v1/pools/{pool}/nodes/{node}", operation_id = "pools_set", tag = "pools",
    params(("pool" = String, Path), ("node" = String, Path), Manner), request_body = PoolChange,
    responses((status = 200, body = Pool), (status = "default", body = Problem)))]
pub(super) async fn set(
    Extension(ctx): Extension<Context>,
    At((name, node)): At<(String, String)>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
    Body(wanted): Body<PoolChange>,
) -> Answer {
    if let Some(tags) = &wanted.tags {
        name::check_tags(tags).map_err(Failure::invalid)?;
    }
    let action = Action::ChangePool {
        name: name.clone(),
        node: node.clone(),
        expect,
        tags: wanted.tags.map(sorted),
        overprovision_milli: wanted.overprovision.map(thousandths).transpose()?,
    };
    change(
        &ctx,
        manner,
        action,
        format!("change pool {name} on node {node}"),
        |_| show_pool(&ctx, &name, &node, StatusCode::OK),
    )
    .await
}

/// Take an empty pool away from a node; its directory stays, a thin pool that Stor made is removed. With `force` also when the node still has to remove
/// something there of deleted volumes, or it holds what belongs to nothing, or others' volumes are on its disks: that is left behind, and a thin pool with it.
#[utoipa::path(delete, path = "/api/v1/pools/{pool}/nodes/{node}", operation_id = "pools_delete", tag = "pools",
    params(("pool" = String, Path), ("node" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At((name, node)): At<(String, String)>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = load::pool(look.rows(), &name, &node).await?;
    let left = match row.map_or(PoolKind::File, |row| row.wish.kind) {
        PoolKind::File => "its directory stays",
        PoolKind::LvmThin => "the node gives its thin pool back",
    };
    let step = format!("take pool {name} away from node {node}; {left}");
    let seen = look.end();
    let report = seen.node(&node).and_then(|heard| heard.pools.get(&name));
    if let Some(report) = report.filter(|_| !manner.force)
        && let Some(first) = report.orphans.first()
    {
        let holds = format!(
            "pool {name} on {node} holds {} that belong to nothing, such as {}",
            report.orphans.len(),
            first.name
        );
        return Err(Failure::conflict("in-use", holds).remedy(
            "`storctl pool check` lists them, `storctl pool check --remove` removes them; then delete the pool",
        ));
    }
    if let Some(report) = report.filter(|report| !manner.force && !report.occupant.is_empty()) {
        let (group, volume) = report.occupant.split_once('/').unwrap_or_default();
        let holds = format!(
            "Stor made the volume group {group} of the disks of pool {name} on {node}, and by now it holds {volume} too, which is not the pool's"
        );
        return Err(Failure::conflict("in-use", holds).remedy(format!(
            "once nobody needs it, `lvremove {}` on {node}; then delete the pool",
            report.occupant
        )));
    }
    let refused = report
        .map(|report| report.error.clone())
        .filter(|error| !error.is_empty());
    change(
        &ctx,
        manner,
        Action::DeletePool {
            name,
            node,
            expect,
            force: manner.force,
            refused,
        },
        step,
        |_| async { Ok(done()) },
    )
    .await
}
