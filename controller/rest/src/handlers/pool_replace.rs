//! Handler for replacing the storage of a failed pool.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::{PoolDetails, PoolSpec};
use stor_api::problem::Problem;
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::pool::{self, Pool, PoolKind, ReplacePool, StoredPoolSpec};
use stor_catalogue::snapshot::{self, Snapshot, SnapshotFilter, SnapshotPhase};
use stor_catalogue::volume::{self, Volume, VolumeFilter, VolumePhase};
use stor_catalogue::{Action, Rejected};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::replicas::reject_data_loss;
use stor_cluster::removal_guard::{self, about_replicas, about_snapshot};
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::has_failed;
use stor_proto::Features;
use stor_replication::ids::ReplicaId;

use super::pool_backing::{self, Disks};
use super::pools::show_pool;
use crate::extract::{Body, MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, plan_with_loss};

/// Replace the storage of a failed pool and rebuild its replicas immediately.
///
/// The pool keeps its name, tags and limit. The old storage is abandoned and not modified. Unless `force` is
/// set, the request is rejected if the pool holds the last good replica of a volume or snapshot.
#[utoipa::path(post, path = "/api/v1/pools/{pool}/nodes/{node}/replace", operation_id = "pools_replace", tag = "pools",
    params(("pool" = String, Path), ("node" = String, Path), MutationOptions), request_body = PoolReplacement,
    responses((status = 202, body = PoolDetails, description = "The replacement has finished when the pool is ready and its volumes are healthy"),
        (status = "default", body = Problem)))]
pub(super) async fn replace(
    Extension(ctx): Extension<Context>,
    PathParams((name, node)): PathParams<(String, String)>,
    Params(options): Params<MutationOptions>,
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
    let mut steps = vec![
        format!("abandon {} on node {node} and all data on it", row.spec.dir),
        pool_backing::step(&pool_spec),
    ];
    let action = Action::ReplacePool(ReplacePool {
        spec: pool_spec,
        expect: row.revision,
        force: options.force,
    });
    let (volumes, snapshots) = contents(&mut ctx.read_view().await?, &row).await?;
    let questions = volumes
        .iter()
        .flat_map(|volume| about_replicas(volume, &replicas_in(volume, &row)));
    let questions = questions
        .chain(snapshots.iter().flat_map(about_snapshot))
        .collect();
    let (evidence, _turn) = removal_guard::acquire(ctx.cluster(), questions).await;
    let mut view = ctx.read_view().await?;
    view.check(&action).await?.map_err(explain_rejection)?;
    let (volumes, snapshots) = contents(&mut view, &row).await?;
    drop(view);
    for volume in volumes
        .iter()
        .filter(|volume| volume.phase == VolumePhase::Available)
    {
        reject_data_loss(volume, &replicas_in(volume, &row), &evidence, options.into())?;
    }
    let is_lost = |one: &&Snapshot| {
        let volume = volumes.iter().find(|volume| volume.row.volume == one.volume);
        !evidence.snapshot_survives(one, volume, |copy| !copy.is_at(&node, &name))
    };
    if let Some(lost) = snapshots.iter().find(is_lost).filter(|_| !options.force) {
        return Err(explain_rejection(Rejected::InUse {
            object: Object::new(Kind::Pool, format!("{name} on {node}")),
            by: format!("it holds the last good replica of snapshot {}", lost.full_name()),
        }));
    }
    if options.dry_run {
        steps.extend(
            volumes
                .iter()
                .map(|volume| format!("rebuild the replica of volume {}", volume.name)),
        );
        let loss = format!("The replicas on the old storage of pool {name} on {node} will be given up.");
        return Ok(plan_with_loss(steps, (!volumes.is_empty()).then_some(loss)));
    }
    ctx.propose(action).await?.map_err(explain_rejection)?;
    let response = show_pool(&ctx, &name, &node, StatusCode::ACCEPTED).await;
    response.map_err(Failure::after_change)
}

/// Rejects the replacement of a working pool. A pool whose new storage never became usable may be replaced
/// again.
fn require_failed(row: &Pool, observed: &Observations) -> Result<(), Failure> {
    let StoredPoolSpec { name, node, .. } = &row.spec;
    let Some(report) = observed.node(node) else {
        return Err(
            Failure::conflict("offline", format!("node {node} is not connected")).remedy(format!(
                "start its satellite; if the whole node is permanently lost: storctl node lost {node}"
            )),
        );
    };
    if !report.features.contains(Features::POOL_REPLACEMENT) {
        let title = format!("the satellite of node {node} is too old to replace a pool");
        return Err(Failure::conflict("state", title).remedy("upgrade the satellite"));
    }
    if row.ready && !report.pool(row).is_some_and(has_failed) {
        return Err(
            Failure::conflict("state", format!("pool {name} on {node} has not failed"))
                .because("Replacing its storage would discard replicas that can still be read.")
                .remedy(format!(
                    "to retire a working disk, move its replicas to other nodes (storctl node drain {node}), \
                 then delete the pool and create it again"
                )),
        );
    }
    Ok(())
}

/// Builds the spec of the pool with its new storage. A file pool keeps its directory by default.
fn spec(row: &Pool, mut storage: PoolReplacement) -> Result<PoolSpec, Failure> {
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

/// The volumes and ready snapshots that have a replica in the pool.
async fn contents(view: &mut ReadView, pool: &Pool) -> Result<(Vec<Volume>, Vec<Snapshot>), Failure> {
    let StoredPoolSpec { name, node, .. } = &pool.spec;
    let mut volumes = volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?;
    volumes.retain(|volume| !replicas_in(volume, pool).is_empty());
    let mut snapshots = snapshot::snapshots(view.rows(), SnapshotFilter::StoredOn(node, Some(name))).await?;
    snapshots.retain(|one| one.phase == SnapshotPhase::Ready);
    Ok((volumes, snapshots))
}

fn replicas_in(volume: &Volume, pool: &Pool) -> Vec<ReplicaId> {
    let in_pool = volume.row.replicas.iter().filter(|(id, member)| {
        let location = volume.locations.get(id);
        member.node == pool.spec.node && location.is_some_and(|location| location.pool == pool.spec.name)
    });
    in_pool.map(|(id, _)| *id).collect()
}

fn explain_rejection(rejection: Rejected) -> Failure {
    match rejection {
        Rejected::InUse { .. } => Failure::conflict("in-use", rejection.to_string()).remedy(
            "reconnect the old disk if possible, or use --force to replace the pool and lose that data",
        ),
        other => other.into(),
    }
}
