//! How a request gets the default trash out of its way. A task of the leader decides what goes for lack of space.

use std::time::Duration;

use stor_catalogue::expendable::{self, GiveUp, Item, Part};
use stor_catalogue::pool::{self, Pool};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, replica};
use stor_decisions::expendable::{BURST_BYTES, shortfall};
use tokio::time::{Instant, sleep};

use super::Result;
use crate::cluster::{Context, ReadView};

/// How long a request waits for nodes to free space. It then goes on, and reports what it finds.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(15);
pub(super) const POLL: Duration = Duration::from_millis(100);

/// Whether the trash is about to free space in a pool, or is doing so.
async fn is_giving_way(view: &mut ReadView, pool: &Pool) -> Result<bool> {
    let (node, name) = (&pool.spec.node, &pool.spec.name);
    if shortfall(pool, &view.observations, |_, _| false) == 0 {
        return Ok(false);
    }
    let trash = expendable::replicas(view.rows(), Part::StoredOn(node, Some(name))).await?;
    let is_expendable = |volume, replica| {
        trash
            .iter()
            .any(|one| (one.item.volume, one.replica) == (volume, replica))
    };
    Ok(shortfall(pool, &view.observations, is_expendable) > 0
        && (!trash.is_empty() || expendable::is_freeing_space(view.rows(), node, name).await?))
}

/// Waits while the trash gives way in one of the pools that `selects` chooses. Returns whether it did.
async fn wait_for(ctx: &Context, selects: impl Fn(&Pool, &ReadView) -> bool) -> Result<bool> {
    let (deadline, mut has_waited) = (Instant::now() + MAX_WAIT, false);
    while Instant::now() < deadline {
        let mut view = ctx.read_view().await?;
        let mut is_busy = false;
        for pool in pool::pools(view.rows()).await? {
            is_busy = is_busy || selects(&pool, &view) && is_giving_way(&mut view, &pool).await?;
        }
        drop(view);
        if !is_busy {
            break;
        }
        has_waited = true;
        sleep(POLL).await;
    }
    Ok(has_waited)
}

/// Waits while the trash gives way in any pool. Returns whether a placement that has failed may succeed now.
pub(super) async fn wait_for_any_room(ctx: &Context) -> Result<bool> {
    let has_waited = wait_for(ctx, |_, _| true).await?;
    if has_waited {
        // The free space is reported once in a second.
        sleep(Duration::from_millis(1500)).await;
    }
    Ok(has_waited)
}

/// Waits until the user of a new volume cannot fill a pool faster than the trash gives way.
pub(super) async fn wait_for_room(ctx: &Context, name: &str) {
    let waiting = async {
        let Some(volume) = volume::volume_named(ctx.cluster().local_read_view().await?.rows(), name).await?
        else {
            return Ok(false);
        };
        let is_tight = |pool: &Pool, view: &ReadView| {
            let report = view
                .observations
                .node(&pool.spec.node)
                .and_then(|node| node.pool(pool));
            has_replica_in(&volume, pool)
                && report.is_some_and(|one| one.free_bytes < volume.row.size.min(BURST_BYTES))
        };
        let mut view = ctx.cluster().local_read_view().await?;
        let pools = pool::pools(view.rows()).await?;
        if !pools.iter().any(|pool| is_tight(pool, &view)) {
            return Ok(false);
        }
        drop(view);
        wait_for(ctx, is_tight).await
    };
    // The volume exists, so its request has succeeded.
    if let Err(error) = waiting.await {
        tracing::debug!(volume = name, %error, "stopped waiting for the trash to give way");
    }
}

fn has_replica_in(volume: &Volume, pool: &Pool) -> bool {
    volume.row.replicas.iter().any(|(id, member)| {
        member.node == pool.spec.node
            && volume
                .locations
                .get(id)
                .is_some_and(|at| at.pool == pool.spec.name)
    })
}

/// Whether a volume that is deleted now would have to give way at once.
pub(super) async fn lacks_room(view: &mut ReadView, volume: &Volume) -> Result<bool> {
    for mut pool in pool::pools(view.rows()).await? {
        pool.provisioned = pool.provisioned.saturating_sub(volume.row.size);
        if has_replica_in(volume, &pool)
            && shortfall(&pool, &view.observations, |id, _| id == volume.row.volume) > 0
            && expendable::items(
                view.rows(),
                Part::StoredOn(&pool.spec.node, Some(&pool.spec.name)),
            )
            .await?
            .is_empty()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Purges `items`, and waits until the nodes that are online have removed them.
pub(super) async fn purge(ctx: &Context, items: &[Item], reason: &str) -> Result<()> {
    for item in items {
        let reason = Some(reason.to_owned());
        ctx.propose(Action::GiveUp(GiveUp { item: *item, reason }))
            .await??;
    }
    let deadline = Instant::now() + MAX_WAIT;
    while Instant::now() < deadline {
        let mut view = ctx.read_view().await?;
        let mut left = replica::tombstones(view.rows(), None).await?;
        left.retain(|one| !one.held && view.observations.online(&one.node));
        drop(view);
        if !left
            .iter()
            .any(|one| items.iter().any(|item| item.volume == one.volume))
        {
            break;
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Empties the trash of a pool, if its `deletion` would be accepted. That would leave the files on the disk.
pub async fn empty_pool(ctx: &Context, (node, pool): (&str, &str), deletion: &Action) -> Result<()> {
    let mut view = ctx.read_view().await?;
    let items = expendable::items(view.rows(), Part::StoredOn(node, Some(pool))).await?;
    if items.is_empty() || !view.observations.online(node) || view.check(deletion).await?.is_err() {
        return Ok(());
    }
    drop(view);
    purge(ctx, &items, &format!("pool {pool} on {node} is being deleted")).await?;
    let deadline = Instant::now() + MAX_WAIT;
    while Instant::now() < deadline
        && expendable::is_freeing_space(ctx.read_view().await?.rows(), node, pool).await?
    {
        sleep(POLL).await;
    }
    Ok(())
}
