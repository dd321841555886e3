//! The command that rolls a volume back, and the snapshot replicas that it uses.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use stor_api::objects::{ConsequenceKind, ReplicaCountChange};
use stor_api::size;
use stor_catalogue::checksums::Loss;
use stor_catalogue::expendable::{ExpendableReplica, Item};
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, Reinstate, RollBack, Snapshot, SnapshotReplica};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, pool};
use stor_decisions::checksums;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::{readers, sources_to_check};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{Lineage, ReplicaId};
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::group::{self, Scope};
use crate::operations::lookup::{require_snapshot, require_unlocked, require_volume};
use crate::operations::replicas::replica_count::{self, chosen_min_in_sync};
use crate::operations::{Done, Draft, OperationError, Options, Result, Running, submit, volumes::trash};

/// Rolls a volume back to its snapshot or overwritten content `name`, or each volume of that snapshot's group. Returns the
/// names of the volumes too.
pub fn begin<'a>(
    ctx: &'a Context,
    (volume, name, scope): (&'a str, &'a str, Scope),
    options: Options,
) -> BoxFuture<'a, Result<(Done, Vec<String>)>> {
    Box::pin(async move {
        let mut view = ctx.read_view().await?;
        let row = require_volume(&mut view, volume).await?;
        if let Some(content) = row.overwritten.iter().find(|one| one.name == name) {
            if scope == Scope::Group {
                return Err(group::alone(&format!("the overwritten content {volume}@{name}")));
            }
            drop(view);
            return Ok((
                reinstate(ctx, &row, content.since, options).await?,
                vec![row.name],
            ));
        }
        let named = require_snapshot(&mut view, volume, name).await?;
        let (members, left_out) = group::snapshots(&mut view, named, scope).await?;
        let mut change = Draft::unchanged().with_consequences(left_out.map(|others| {
            ConsequenceKind::DeletesData.because(format!(
                "Snapshot {volume}@{name} was taken with {others}, whose volumes keep their present content. --group rolls \
                 them back together."
            ))
        }));
        let (observed, mut copying, mut names) = (view.observations.clone(), BTreeMap::new(), Vec::new());
        for snapshot in &members {
            let gone = || OperationError::not_found(Kind::Volume, &snapshot.volume_name);
            let row = volume::volume(view.rows(), snapshot.volume)
                .await?
                .ok_or_else(gone)?;
            let label = snapshot.full_name();
            require_unlocked(&row, &view)?;
            if adds_damage(&row, snapshot, &observed) {
                return Err(OperationError::coded(
                    "not-ready",
                    format!("cannot roll back to snapshot {label}"),
                    "Every available replica of it is damaged, and the volume's current data would be lost.",
                    format!("wait for its repair, or run storctl volume create NAME --from-snapshot {label}"),
                ));
            }
            let sources = usable_sources(&row, snapshot, &observed);
            check_free_space(&mut view, &row, snapshot, &sources, &mut copying).await?;
            let action = Action::RollBack(RollBack {
                keep_seconds: keep_seconds(ctx, &mut view, &row).await?,
                ..draft(&row, snapshot, &observed)
            });
            change.push((
                action,
                vec![format!("roll volume {} back to snapshot {label}", row.name)],
            ));
            names.push(row.name);
        }
        drop(view);
        Ok((submit(ctx, options, change).await?, names))
    })
}

/// Checks the free space for a rollback. The current data is kept until the new replicas are ready, so a pool
/// that cannot share blocks needs space for both. `copying` sums that up for each node and pool.
async fn check_free_space(
    view: &mut ReadView,
    volume: &Volume,
    snapshot: &Snapshot,
    sources: &BTreeMap<ReplicaId, &SnapshotReplica>,
    copying: &mut BTreeMap<(String, String), u64>,
) -> Result<()> {
    for (replica, copy) in sources {
        let Some(pool) = pool::pool(view.rows(), &copy.pool, &copy.node).await? else {
            continue;
        };
        let report = view
            .observations
            .node(&copy.node)
            .and_then(|report| report.pool(&pool));
        let Some(pool_report) = report.filter(|pool_report| pool_report.snapshots == "copy") else {
            continue;
        };
        let copied = view
            .observations
            .snapshot_replica(&copy.node, snapshot.id, *replica);
        let total = copying.entry((copy.node.clone(), copy.pool.clone())).or_default();
        *total += copied.map_or(0, |copied| copied.allocated_bytes);
        let needed = *total;
        if needed > pool_report.free_bytes {
            let (needed, free) = (size::format(needed), size::format(pool_report.free_bytes));
            let title = format!(
                "not enough free space to roll volume {} back to snapshot {}",
                volume.name,
                snapshot.full_name()
            );
            let detail = format!(
                "Pool {} on {} cannot share blocks. It has {free} free, but copying the snapshot needs {needed}, and the \
                 volume's current data is kept until the copy is complete.",
                copy.pool, copy.node
            );
            let remedy = "free up space in that pool, or move the replica to another pool";
            return Err(OperationError::coded("no-room", title, detail, remedy));
        }
    }
    Ok(())
}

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
async fn keep_seconds(ctx: &Context, view: &mut ReadView, volume: &Volume) -> Result<u64> {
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
fn reinstate<'a>(ctx: &'a Context, volume: &'a Volume, since: u64, options: Options) -> Running<'a> {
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
fn adds_damage(volume: &Volume, snapshot: &Snapshot, observed: &Observations) -> bool {
    let online = readers(snapshot, Some(volume), observed);
    let loss = snapshot.loss_among(|id| online.iter().any(|one| one.id == id && one.is_online));
    let lost = Loss::listed(checksums::damage(volume, observed).lost.into_keys().collect());
    loss.is_some_and(|loss| lost.is_none_or(|lost| !loss.is_within(&lost)))
}
