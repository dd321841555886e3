//! The command that rolls a volume back, and the snapshot replicas that it uses.

use std::collections::BTreeMap;

use stor_api::objects::ReplicaCountChange;
use stor_catalogue::Action;
use stor_catalogue::checksums::Loss;
use stor_catalogue::expendable::{ExpendableReplica, Item};
use stor_catalogue::snapshot::{self, Reinstate, RollBack, Snapshot, SnapshotReplica};
use stor_catalogue::volume::Volume;
use stor_decisions::checksums;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::{readers, sources_to_check};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{Lineage, ReplicaId};
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::{require_unlocked, require_volume};
use crate::operations::replicas::replica_count::{self, chosen_min_in_sync};
use crate::operations::{Done, Draft, OperationError, Options, Result, Running, submit, volumes::trash};

/// Drafts a rollback that can be undone until it completes.
pub fn draft(volume: &Volume, snapshot: &Snapshot, observed: &Observations) -> RollBack {
    let sources: Vec<_> = usable_sources(volume, snapshot, observed).into_keys().collect();
    RollBack {
        volume: volume.row.volume,
        snapshot: snapshot.id,
        expect: volume.row.view.epoch,
        lineage: Lineage(Uuid::new_v4()),
        check: sources_to_check(snapshot, Some(volume), &sources, observed),
        sources,
        keep_previous: true,
        keep_seconds: 0,
    }
}

/// How long the trash keeps what a user's rollback overwrites. Half of a restore is not worth keeping.
pub async fn keep_seconds(ctx: &Context, view: &mut ReadView, volume: &Volume) -> Result<u64> {
    if volume.restore.is_some() || !trash::has_default_trash(view).await? {
        return Ok(0);
    }
    Ok(
        trash::keep(ctx, view, volume.spec.class.as_deref(), &volume.properties)
            .await?
            .seconds,
    )
}

/// Gives a volume an overwritten content again. That comes with the replicas of its time, so the volume then gets
/// further ones if it has had more since.
pub fn reinstate<'a>(ctx: &'a Context, volume: &'a Volume, since: u64, options: Options) -> Running<'a> {
    Box::pin(async move {
        let (mut view, name) = (ctx.read_view().await?, &volume.name);
        require_unlocked(volume, &view)?;
        let item = Item {
            since,
            volume: volume.row.volume,
        };
        let held = snapshot::complete_replicas(view.rows(), item)
            .await?
            .unwrap_or_default();
        let is_available = |one: &ExpendableReplica| {
            let pool = view
                .observations
                .node(&one.node)
                .and_then(|node| node.pools.get(&one.pool));
            view.observations.online(&one.node) && pool.is_some_and(|pool| pool.capacity_bytes > 0)
        };
        if !held.iter().any(is_available) {
            let places: Vec<_> = held
                .iter()
                .map(|one| format!("pool {} on {}", one.pool, one.node))
                .collect();
            return Err(OperationError::state(
                format!("that content of volume {name} is not available"),
                format!("It is only in {}.", places.join(", ")),
                "bring one of those pools back online",
            ));
        }
        let action = Action::Reinstate(Reinstate {
            item,
            expect: volume.row.view.epoch,
            keep_seconds: keep_seconds(ctx, &mut view, volume).await?,
        });
        drop(view);
        let count = volume.lasting_replicas();
        let mut steps = vec![format!(
            "give volume {name} the content again that it had before an earlier rollback"
        )];
        steps.extend((held.len() < count).then(|| format!("add replicas until it has {count} again")));
        let done = submit(ctx, options, Draft::new(action, steps)).await?;
        if matches!(done, Done::Applied(_)) {
            let now = require_volume(&mut ctx.read_view().await?, name).await?;
            let wanted = ReplicaCountChange {
                replicas: u8::try_from(count.max(now.lasting_replicas())).unwrap_or(u8::MAX),
                min_in_sync: chosen_min_in_sync(volume, count),
            };
            let has_less = now.lasting_replicas() < count || now.row.min_in_sync < volume.row.min_in_sync;
            // The content is back, and the plan has named the lower redundancy.
            if has_less && let Err(error) = replica_count::set(ctx, name, &wanted, None, options).await {
                tracing::warn!(volume = name, %error, "cannot add replicas after a rollback");
            }
        }
        Ok(done)
    })
}

/// Returns the readable snapshot replicas in working pools. One that shares a pool with a failed volume replica
/// is omitted if there are others, because the same disk would fail again.
pub fn usable_sources<'a>(
    volume: &Volume,
    snapshot: &'a Snapshot,
    observed: &'a Observations,
) -> BTreeMap<ReplicaId, &'a SnapshotReplica> {
    let failed = |copy: &SnapshotReplica| {
        volume.row.replicas.iter().any(|(id, member)| {
            let same_pool = volume
                .locations
                .get(id)
                .is_some_and(|location| location.pool == copy.pool);
            let report = observed.replica(&member.node, volume.row.volume, *id);
            same_pool
                && member.node == copy.node
                && report.is_some_and(|report| report.state() == ReplicaState::Failed)
        })
    };
    let online = readers(snapshot, Some(volume), observed)
        .into_iter()
        .filter(|one| one.is_online);
    let online: BTreeMap<_, _> = online.map(|one| (one.id, one.copy)).collect();
    let mut healthy = online.clone();
    healthy.retain(|_, copy| !failed(copy));
    if healthy.is_empty() { online } else { healthy }
}

/// Whether the rollback would give up good data of the volume for sectors that no available snapshot replica has.
pub fn adds_damage(volume: &Volume, snapshot: &Snapshot, observed: &Observations) -> bool {
    let online = readers(snapshot, Some(volume), observed);
    let loss = snapshot.loss_among(|id| online.iter().any(|one| one.id == id && one.is_online));
    let lost = Loss::listed(checksums::damage(volume, observed).lost.into_keys().collect());
    loss.is_some_and(|loss| lost.is_none_or(|lost| !loss.is_within(&lost)))
}
