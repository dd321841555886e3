//! The replacement of a failed pool's storage, which gives up every replica in it.

use stor_api::objects::ConsequenceKind;
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::pool::{Pool, ReplacePool, StoredPoolSpec};
use stor_catalogue::snapshot::{self, Snapshot, SnapshotFilter, SnapshotPhase};
use stor_catalogue::volume::{self, Volume, VolumeFilter, VolumePhase};
use stor_catalogue::{Action, Rejected};
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::has_failed;
use stor_replication::ids::ReplicaId;

use crate::cluster::{Context, ReadView};
use crate::operations::replicas::reject_data_loss;
use crate::operations::{Attempt, Draft, OperationError, Options, Result, Running, run};
use crate::removal_guard::{about_replicas, about_snapshot};

/// Gives the pool `row` the storage of `spec`, whose creation `step` describes.
pub fn replace<'a>(
    ctx: &'a Context,
    row: &'a Pool,
    (spec, step): (&'a StoredPoolSpec, &'a str),
    options: Options,
) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(draft(attempt, row, (spec, step), options))
    })
}

async fn draft(
    attempt: &mut Attempt<'_>,
    row: &Pool,
    (spec, step): (&StoredPoolSpec, &str),
    options: Options,
) -> Result<Draft> {
    let StoredPoolSpec { name, node, dir, .. } = &row.spec;
    let action = Action::ReplacePool(ReplacePool {
        spec: spec.clone(),
        expect: row.revision,
        force: options.force,
    });
    let (volumes, snapshots) = contents(attempt.view().await?, row).await?;
    let questions = volumes
        .iter()
        .flat_map(|volume| about_replicas(volume, &replicas_in(volume, row)));
    let questions = questions
        .chain(snapshots.iter().flat_map(about_snapshot))
        .collect();
    let evidence = attempt.guard(questions).await;
    let view = attempt.view().await?;
    view.check(&action).await?.map_err(explain)?;
    let (volumes, snapshots) = contents(view, row).await?;
    let mut steps = vec![
        format!("abandon {dir} on node {node} and all data on it"),
        step.to_owned(),
    ];
    let mut losses = Vec::new();
    for volume in volumes.iter().filter(|one| !one.is_expendable()) {
        let loss = match volume.phase {
            VolumePhase::Available => {
                reject_data_loss(volume, &replicas_in(volume, row), &evidence, options)?
            }
            VolumePhase::Creating | VolumePhase::Deleting => None,
        };
        steps.extend(
            loss.is_none()
                .then(|| format!("rebuild the replica of volume {}", volume.name)),
        );
        losses.extend(loss);
    }
    let is_lost = |one: &&Snapshot| {
        let volume = volumes.iter().find(|volume| volume.row.volume == one.volume);
        !volume.is_some_and(Volume::is_expendable)
            && !evidence.snapshot_survives(one, volume, |copy| !copy.is_at(node, name))
    };
    if let Some(lost) = snapshots.iter().find(is_lost).filter(|_| !options.force) {
        return Err(explain(Rejected::InUse {
            object: Object::new(Kind::Pool, format!("{name} on {node}")),
            by: format!("it holds the last good replica of snapshot {}", lost.full_name()),
        }));
    }
    let lost: Vec<_> = snapshots.iter().filter(is_lost).collect();
    if let Some(first) = lost.first() {
        let (count, name) = (lost.len(), first.full_name());
        let message = format!("The last good replica of {count} snapshots will be given up, such as {name}.");
        losses.push(ConsequenceKind::DeletesData.because(message));
    }
    Ok(Draft::new(action, steps)
        .with_consequences(losses)
        .continuing()
        .explained(explain))
}

/// Rejects the replacement of a working pool. A pool whose new storage never became usable may be replaced
/// again.
pub fn require_failed(row: &Pool, observed: &Observations) -> Result<()> {
    let StoredPoolSpec { name, node, .. } = &row.spec;
    let Some(report) = observed.node(node) else {
        let remedy =
            format!("start its satellite; if the whole node is permanently lost: storctl node lost {node}");
        return Err(OperationError::coded(
            "offline",
            format!("node {node} is not connected"),
            "",
            remedy,
        ));
    };
    if row.ready && !report.pool(row).is_some_and(has_failed) {
        return Err(OperationError::coded(
            "state",
            format!("pool {name} on {node} has not failed"),
            "Replacing its storage would discard replicas that can still be read.",
            format!(
                "to retire a working disk, move its replicas to other nodes (storctl node drain {node}), then delete \
                 the pool and create it again"
            ),
        ));
    }
    Ok(())
}

/// The volumes and ready snapshots that have a replica in the pool.
async fn contents(view: &mut ReadView, pool: &Pool) -> Result<(Vec<Volume>, Vec<Snapshot>)> {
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

fn explain(rejection: Rejected) -> OperationError {
    let remedy = "reconnect the old disk if possible, or use --force to replace the pool and lose that data";
    match rejection {
        Rejected::InUse { .. } => OperationError::coded("in-use", rejection.to_string(), "", remedy),
        other => other.into(),
    }
}
