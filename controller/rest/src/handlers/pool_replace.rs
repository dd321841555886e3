//! Replacing the storage of a failed pool.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::{Pool, PoolSpec};
use stor_api::problem::Problem;
use stor_catalogue::command::{PoolKind, PoolWish};
use stor_catalogue::load::{self, Which};
use stor_catalogue::{Action, Refused, row};
use stor_cluster::cluster::Context;
use stor_cluster::observed::Observations;
use stor_cluster::operations::replicas::refuse_loss;
use stor_cluster::placement::failed_pools::has_failed;
use stor_proto::Features;
use stor_replication::ids::ReplicaId;

use super::pool_backing::{self, Disks};
use super::pools::show_pool;
use crate::extract::{At, Body, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, plan};

/// Give a failed pool new storage and rebuild its replicas at once. The pool keeps its name, tags and limit. The old
/// storage is abandoned and not touched. Refused if it holds the last good copy of a volume or snapshot, unless `force`
/// is set.
#[utoipa::path(post, path = "/api/v1/pools/{pool}/nodes/{node}/replace", operation_id = "pools_replace", tag = "pools",
    params(("pool" = String, Path), ("node" = String, Path), Manner), request_body = PoolReplacement,
    responses((status = 202, body = Pool, description = "Done when the pool is ready and its volumes are healthy"),
        (status = "default", body = Problem)))]
pub(super) async fn replace(
    Extension(ctx): Extension<Context>,
    At((name, node)): At<(String, String)>,
    Params(manner): Params<Manner>,
    Body(storage): Body<PoolReplacement>,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = load::pool(look.rows(), &name, &node).await?;
    let row = row.ok_or_else(|| Failure::not_found(format!("pool {name} on {node}")))?;
    need_failed(&row, &look.end())?;
    let spec = spec(&row, storage)?;
    let place = pool_backing::place(&ctx, &spec, Disks::Current).await?;
    let wish = PoolWish {
        kind: place.kind,
        dir: place.dir,
        devices: place.devices,
        adopt: spec.adopt,
        ..row.wish.clone()
    };
    let mut steps = vec![
        format!("abandon {} on node {node} and everything on it", row.wish.dir),
        pool_backing::step(&wish),
    ];
    let action = Action::ReplacePool {
        wish,
        expect: row.revision,
        force: manner.force,
    };
    let mut look = ctx.look().await?;
    // Also keeps the command out of the log while an older controller could not decode it.
    look.check(&action).await?.map_err(refusal)?;
    let volumes = load::volumes_which(look.rows(), Which::On(&node)).await?;
    let held = volumes
        .iter()
        .filter(|volume| !replicas_in(volume, &row).is_empty());
    // The catalogue does not know which of the other replicas are missing, damaged or rolled back.
    let available = |volume: &&row::Volume| volume.phase == row::VolumePhase::Available && !manner.force;
    for volume in held.clone().filter(available) {
        refuse_loss(volume, &replicas_in(volume, &row), &look)?;
    }
    if manner.dry_run {
        steps.extend(held.map(|volume| format!("rebuild the replica of volume {}", volume.name)));
        return Ok(plan(steps, Vec::new()));
    }
    drop(look);
    ctx.propose(action).await?.map_err(refusal)?;
    let shown = show_pool(&ctx, &name, &node, StatusCode::ACCEPTED).await;
    shown.map_err(Failure::after_change)
}

/// Refuses a pool that works. One whose new storage was never usable may be replaced again.
fn need_failed(row: &row::Pool, seen: &Observations) -> Result<(), Failure> {
    let PoolWish { name, node, .. } = &row.wish;
    let Some(heard) = seen.node(node) else {
        return Err(
            Failure::conflict("offline", format!("node {node} is not connected")).remedy(format!(
                "start its satellite; if the whole node is gone: storctl node lost {node}"
            )),
        );
    };
    if !heard.features.contains(Features::POOL_REPLACEMENT) {
        let title = format!("the satellite of node {node} is too old to replace a pool");
        return Err(Failure::conflict("state", title).remedy("upgrade it"));
    }
    if row.ready && !heard.pool(row).is_some_and(has_failed) {
        return Err(Failure::conflict("state", format!("pool {name} on {node} has not failed"))
            .because("Replacing its storage would discard replicas that can still be read.")
            .remedy(format!(
                "to retire a working disk, move its replicas away (storctl node drain {node}), then delete the pool \
                 and create it again"
            )));
    }
    Ok(())
}

/// The pool with its new storage. A file pool stays in its directory by default.
fn spec(row: &row::Pool, mut storage: PoolReplacement) -> Result<PoolSpec, Failure> {
    let PoolWish { name, node, .. } = &row.wish;
    if storage.dir.is_empty() && storage.lvm_thin.is_empty() {
        if !storage.devices.is_empty() {
            storage.lvm_thin = pool_backing::replacement_thin_pool(name, node, row.revision);
        } else if row.wish.kind == PoolKind::File {
            storage.dir.clone_from(&row.wish.dir);
        } else {
            return Err(
                Failure::invalid(format!("no new storage is given for thin pool {name}")).remedy(format!(
                    "name the new disk with --device; storctl disk list --node {node} shows the disks"
                )),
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

fn replicas_in(volume: &row::Volume, pool: &row::Pool) -> Vec<ReplicaId> {
    let here = volume.row.replicas.iter().filter(|(id, member)| {
        let place = volume.places.get(id);
        member.node == pool.wish.node && place.is_some_and(|place| place.pool == pool.wish.name)
    });
    here.map(|(id, _)| *id).collect()
}

fn refusal(refused: Refused) -> Failure {
    match refused {
        Refused::InUse { .. } => Failure::conflict("in-use", refused.to_string())
            .remedy("bring the old disk back if you can; with --force, that data is given up"),
        other => other.into(),
    }
}
