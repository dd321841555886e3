//! Handler for replacing the storage of a failed pool.

use axum::http::StatusCode;
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::PoolSpec;
use stor_catalogue::outcome::Kind;
use stor_catalogue::pool::{self, PoolKind, StoredPoolSpec};
use stor_cluster::operations::pools::pool_replace::{self, require_failed};

use crate::extract::{Body, Change};
use crate::handlers::pool::pool_backing::{self, Disks};
use crate::handlers::pool::pools::show_pool;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied};

pub(super) async fn replace(
    Change(ctx, (name, node), options, _): Change<(String, String)>,
    Body(storage): Body<PoolReplacement>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = pool::pool(view.rows(), &name, &node).await?;
    let row = row.ok_or_else(|| Failure::not_found(Kind::Pool, format!("{name} on {node}")))?;
    require_failed(&row, &view.end())?;
    let spec = spec(&row, storage)?;
    let backing = pool_backing::resolve(&ctx, &spec, Disks::Current).await?;
    let pool_spec = StoredPoolSpec {
        kind: backing.kind,
        dir: backing.dir,
        devices: backing.devices,
        adopt: spec.adopt,
        ..row.spec.clone()
    };
    let step = pool_backing::step(&pool_spec);
    applied(pool_replace::replace(&ctx, &row, (&pool_spec, &step), options).await?)?;
    show_pool(&ctx, &name, &node, StatusCode::ACCEPTED).await
}

/// Builds the spec of the pool with its new storage. A file pool keeps its directory by default.
fn spec(row: &pool::Pool, mut storage: PoolReplacement) -> Result<PoolSpec, Failure> {
    let StoredPoolSpec { name, node, .. } = &row.spec;
    if storage.dir.is_empty() && storage.lvm_thin.is_empty() {
        if !storage.devices.is_empty() {
            storage.lvm_thin = pool_backing::replacement_thin_pool(name, node, row.revision);
        } else if row.spec.kind == PoolKind::File {
            storage.dir.clone_from(&row.spec.dir);
        } else {
            return Err(
                Failure::invalid(format!("no new storage was specified for thin pool {name}")).remedy(
                    format!(
                        "specify the new disk with --device; list the disks with `storctl disk list --node \
                     {node}`"
                    ),
                ),
            );
        }
    }
    Ok(PoolSpec {
        name: name.clone(),
        node: node.clone(),
        dir: storage.dir,
        lvm_thin: storage.lvm_thin,
        devices: storage.devices,
        adopt: storage.adopt,
        wipe: storage.wipe,
        shown: storage.shown,
        ..PoolSpec::default()
    })
}
