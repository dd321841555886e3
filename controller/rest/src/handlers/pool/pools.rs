//! Handlers for pools. The API has one object for each pool on each node.

use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{ExtensionStatus, Pool, PoolChange, PoolSpec};
use stor_catalogue::Action;
use stor_catalogue::node::{self, Node};
use stor_catalogue::outcome::Kind;
use stor_catalogue::pool::{self, ChangePool, ClearPoolErrors, DeletePool, PoolKind, StoredPoolSpec};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::expendable::empty_pool;
use stor_cluster::operations::io;
use stor_decisions::status;

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::handlers::access::tenants::require_tenant;
use crate::handlers::pool::pool_backing;
use crate::problem::Failure;
use crate::response::{HandlerResult, change, change_settings, created, no_content, object, paginate};

/// Default overprovisioning limit, in thousandths: a pool may provision 20 times its capacity.
const DEFAULT_OVERPROVISION_MILLI: u64 = 20_000;
/// Highest accepted overprovisioning limit. A higher value would be no limit in practice.
const MAX_OVERPROVISION: f64 = 1_000.0;

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut rows = pool::pools(view.rows()).await?;
    let allowed = allowed_pools(&mut view).await?;
    rows.retain(|row| allowed.is_empty() || allowed.contains(&row.spec.name));
    let nodes = node::nodes(view.rows()).await?;
    let mut pools: Vec<Pool> = rows
        .iter()
        .filter(|row| list.node.as_ref().is_none_or(|node| *node == row.spec.node))
        .map(|row| to_api(&ctx, row, &nodes, &view))
        .collect();
    pools.sort_by_key(key);
    Ok(paginate(pools, &list, key))
}

/// Builds the API object for a pool. Tenants see neither its backing storage nor its provisioned bytes,
/// replica count, growth and errors.
fn to_api(ctx: &Context, row: &pool::Pool, nodes: &[Node], view: &ReadView) -> Pool {
    let mut pool = status::pool(row, &view.observations);
    if let Some(node) = nodes.iter().find(|node| node.name == pool.node) {
        pool.node_properties.clone_from(&node.properties);
        // The CSI driver reports this as capacity.
        if node.cordoned || node.evacuation.is_some() {
            pool.room_bytes = 0;
        }
    }
    if view.tenant().is_some() {
        pool.dir.clear();
        pool.devices.clear();
        (pool.promised_bytes, pool.replicas) = (0, 0);
    } else {
        pool.full_in_seconds = io::full_in_seconds(ctx, &pool);
        #[expect(clippy::disallowed_fields, reason = "the count is only shown")]
        let errors = row.errors.errors;
        (pool.checksum_errors, pool.checksum_repairs) = (errors, row.errors.repairs);
        pool.last_checksum_error = row.errors.last.as_ref().map(ToString::to_string);
        pool.id = row.identity.as_ref().map(|identity| identity.id.to_string());
        let report = view
            .observations
            .node(&row.spec.node)
            .and_then(|node| node.pool(row));
        pool.disks = report.map_or_default(|report| report.disks.clone());
        pool.extension = row.extension.as_ref().map(|extension| ExtensionStatus {
            revision: extension.revision,
            running: extension.is_running(),
            error: extension.result.clone().and_then(Result::err),
        });
    }
    pool
}

/// Returns the names of the pools that the caller may use. An empty list means all pools.
async fn allowed_pools(view: &mut ReadView) -> Result<Vec<String>, Failure> {
    match view.tenant().map(str::to_owned) {
        Some(tenant) => Ok(require_tenant(view, &tenant).await?.spec.pools),
        None => Ok(Vec::new()),
    }
}

fn key(pool: &Pool) -> String {
    format!("{} {}", pool.name, pool.node)
}

pub(super) async fn get(Named(ctx, (name, node)): Named<(String, String)>) -> HandlerResult {
    show_pool(&ctx, &name, &node, StatusCode::OK).await
}

pub(in crate::handlers) async fn show_pool(
    ctx: &Context,
    name: &str,
    node: &str,
    status: StatusCode,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let allowed = allowed_pools(&mut view).await?;
    let row = pool::pool(view.rows(), name, node)
        .await?
        .filter(|row| allowed.is_empty() || allowed.contains(&row.spec.name))
        .ok_or_else(|| Failure::not_found(Kind::Pool, format!("{name} on {node}")))?;
    let node_row = node::node(view.rows(), node).await?;
    Ok(object(
        status,
        row.revision,
        &to_api(ctx, &row, node_row.as_slice(), &view),
    ))
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<PoolSpec>) -> HandlerResult {
    name::check(name::Kind::Pool, &spec.name).map_err(Failure::invalid)?;
    name::check_tags(&spec.tags).map_err(Failure::invalid)?;
    let backing = pool_backing::resolve(&ctx, &spec, pool_backing::Disks::AsRecorded).await?;
    let pool_spec = StoredPoolSpec {
        name: spec.name,
        node: spec.node,
        kind: backing.kind,
        dir: backing.dir,
        devices: backing.devices,
        adopt: spec.adopt,
        tags: sorted(spec.tags),
        overprovision_milli: if spec.overprovision == 0.0 {
            DEFAULT_OVERPROVISION_MILLI
        } else {
            thousandths(spec.overprovision)?
        },
    };
    let (name, node) = (pool_spec.name.clone(), pool_spec.node.clone());
    let step = pool_backing::step(&pool_spec);
    let outcome = change(&ctx, options, Action::CreatePool(pool_spec), step).await?;
    show_pool(&ctx, &name, &node, created(&outcome)).await
}

fn sorted(mut tags: Vec<String>) -> Vec<String> {
    tags.sort();
    tags
}

/// Validates an overprovisioning limit and converts it to thousandths for the catalogue.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the range is checked first"
)]
fn thousandths(limit: f64) -> Result<u64, Failure> {
    if !(1.0..=MAX_OVERPROVISION).contains(&limit) {
        return Err(Failure::invalid(format!(
            "invalid overprovisioning limit {limit}: it must be between 1 and {MAX_OVERPROVISION}"
        )));
    }
    Ok((limit * 1000.0).round() as u64)
}

pub(super) async fn set(
    Change(ctx, (name, node), options, expect): Change<(String, String)>,
    Body(update): Body<PoolChange>,
) -> HandlerResult {
    if let Some(tags) = &update.tags {
        name::check_tags(tags).map_err(Failure::invalid)?;
    }
    let mut view = ctx.read_view().await?;
    let row = pool::pool(view.rows(), &name, &node).await?;
    let old = row.map(|row| status::pool(&row, &view.observations));
    drop(view);
    let new = old.clone().map(|old| Pool {
        tags: update.tags.clone().map_or(old.tags, sorted),
        overprovision: update.overprovision.unwrap_or(old.overprovision),
        ..old
    });
    let action = Action::ChangePool(ChangePool {
        name: name.clone(),
        node: node.clone(),
        expect,
        tags: update.tags.map(sorted),
        overprovision_milli: update.overprovision.map(thousandths).transpose()?,
    });
    change_settings(
        &ctx,
        options,
        action,
        (&format!("pool {name} on node {node}"), &old, &new),
    )
    .await?;
    show_pool(&ctx, &name, &node, StatusCode::OK).await
}

pub(super) async fn clear_errors(
    Change(ctx, (name, node), options, _): Change<(String, String)>,
) -> HandlerResult {
    let action = Action::ClearPoolErrors(ClearPoolErrors {
        name: name.clone(),
        node: node.clone(),
    });
    let step = format!("clear the checksum errors of pool {name} on node {node}");
    change(&ctx, options, action, step).await?;
    show_pool(&ctx, &name, &node, StatusCode::OK).await
}

pub(super) async fn delete(
    Change(ctx, (name, node), options, expect): Change<(String, String)>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = pool::pool(view.rows(), &name, &node).await?;
    let storage_effect = match row.map_or(PoolKind::File, |row| row.spec.kind) {
        PoolKind::File => "its directory is kept",
        PoolKind::LvmThin => "the node releases its thin pool",
    };
    let step = format!("delete pool {name} from node {node}; {storage_effect}");
    let observed = view.end();
    let report = observed
        .node(&node)
        .and_then(|node_report| node_report.pools.get(&name));
    if let Some(report) = report.filter(|_| !options.force)
        && let Some(first) = report.orphans.first()
    {
        let title = format!(
            "pool {name} on {node} contains orphaned data (entries: {}, for example {})",
            report.orphans.len(),
            first.name
        );
        return Err(Failure::conflict("in-use", title).remedy(
            "list the orphans with `storctl pool check`, remove them with `storctl pool check --remove`, \
             then delete the pool",
        ));
    }
    if let Some(report) = report.filter(|report| !options.force && !report.occupant.is_empty()) {
        let (group, volume) = report.occupant.split_once('/').unwrap_or_default();
        let title = format!(
            "volume group {group}, which Stor created for pool {name} on {node}, also contains the logical \
             volume {volume}, which does not belong to the pool"
        );
        return Err(Failure::conflict("in-use", title).remedy(format!(
            "if it is no longer needed, run `stor-satellite lvm lvremove {}` on {node}, then delete the pool",
            report.occupant
        )));
    }
    let pool_error = report
        .map(|report| report.error.clone())
        .filter(|error| !error.is_empty());
    let action = Action::DeletePool(DeletePool {
        name: name.clone(),
        node: node.clone(),
        expect,
        force: options.force,
        unusable_reason: pool_error,
    });
    if !options.dry_run {
        empty_pool(&ctx, (&node, &name), &action).await?;
    }
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}
