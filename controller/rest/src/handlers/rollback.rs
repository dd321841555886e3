//! Volumes that go back to a snapshot, and those that give that up.

use std::collections::BTreeMap;

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::Volume;
use stor_api::problem::Problem;
use stor_api::size;
use stor_catalogue::command::RollBack;
use stor_catalogue::snapshot::{Copy, CopyPhase, Snapshot};
use stor_catalogue::{Action, load, row};
use stor_cluster::cluster::{Context, Look};
use stor_cluster::observed::Observations;
use stor_cluster::operations::lookup::need_snapshot;
use stor_cluster::operations::lookup::need_volume;
use stor_cluster::recovery;
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::{Lineage, ReplicaId};
use uuid::Uuid;

use super::volumes::show_volume;
use crate::extract::{At, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, change};

/// Make a detached volume what a snapshot of it holds. What it held is lost once that is done; snapshots stay.
#[utoipa::path(post, path = "/api/v1/snapshots/{volume}/{name}/rollback", operation_id = "snapshots_rollback",
    tag = "snapshots", params(("volume" = String, Path), ("name" = String, Path), Manner),
    responses((status = 202, body = Volume, description = "Done when it is not in state creating any more"),
        (status = "default", body = Problem)))]
pub(super) async fn begin(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    Params(manner): Params<Manner>,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &volume).await?;
    let one = need_snapshot(&mut look, &volume, &name).await?;
    if let Some(why) = recovery::in_short(&row, &look.seen) {
        return Err(Failure::behind(&row.name, &format!("It is known of it: {why}.")));
    }
    let copies = usable(&row, &one, &look.seen);
    need_room(&mut look, &row, &one, &copies).await?;
    let action = Action::RollBack(RollBack {
        volume: row.row.volume,
        snapshot: one.id,
        expect: row.row.view.epoch,
        lineage: Lineage(Uuid::new_v4()),
        copies: copies.into_keys().collect(),
        keeps: true,
    });
    drop(look);
    let step = format!("make volume {volume} what snapshot {volume}@{name} holds; what it holds now is lost");
    change(&ctx, manner, action, step, async |_| {
        show_volume(&ctx, &volume, StatusCode::ACCEPTED).await
    })
    .await
}

/// Have a volume that is on its way back to a snapshot be what it was before. Refused when it is there.
#[utoipa::path(delete, path = "/api/v1/snapshots/{volume}/{name}/rollback", operation_id = "snapshots_rollback_undo",
    tag = "snapshots", params(("volume" = String, Path), ("name" = String, Path), Manner),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(super) async fn undo(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    Params(manner): Params<Manner>,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &volume).await?;
    need_snapshot(&mut look, &volume, &name).await?;
    drop(look);
    let action = Action::UndoRollBack {
        volume: row.row.volume,
        expect: row.row.view.epoch,
    };
    let step = format!("make volume {volume} what it was before it went back");
    change(&ctx, manner, action, step, async |_| {
        show_volume(&ctx, &volume, StatusCode::OK).await
    })
    .await
}

/// Copies on nodes that are there. One beside a replica that its node can't make or use is left out, while there are others:
/// the same disk would fail again.
fn usable<'a>(volume: &row::Volume, one: &'a Snapshot, seen: &Observations) -> BTreeMap<ReplicaId, &'a Copy> {
    let failed = |copy: &Copy| {
        volume.row.replicas.iter().any(|(id, member)| {
            let here = volume.places.get(id).is_some_and(|place| place.pool == copy.pool);
            let report = seen.replica(&member.node, volume.row.volume, *id);
            here && member.node == copy.node
                && report.is_some_and(|report| report.state() == ReplicaState::Failed)
        })
    };
    let ready = one
        .copies
        .iter()
        .filter(|(_, copy)| copy.phase == CopyPhase::Ready);
    let there: BTreeMap<ReplicaId, &Copy> = ready
        .filter(|(_, copy)| seen.online(&copy.node))
        .map(|(replica, copy)| (*replica, copy))
        .collect();
    let mut well = there.clone();
    well.retain(|_, copy| !failed(copy));
    if well.is_empty() { there } else { well }
}

/// What the volume holds stays until the new replicas are there: a pool that can't share blocks needs room for both.
async fn need_room(
    look: &mut Look,
    volume: &row::Volume,
    one: &Snapshot,
    copies: &BTreeMap<ReplicaId, &Copy>,
) -> Result<(), Failure> {
    for (replica, copy) in copies {
        let Some(pool) = load::pool(look.rows(), &copy.pool, &copy.node).await? else {
            continue;
        };
        let heard = look.seen.node(&copy.node).and_then(|heard| heard.pool(&pool));
        let Some(told) = heard.filter(|told| told.snapshots == "copy") else {
            continue;
        };
        let copied = look.seen.copy(&copy.node, one.id, *replica);
        let needed = copied.map_or(0, |copied| copied.allocated_bytes);
        if needed > told.free_bytes {
            let (needed, free) = (size::format(needed), size::format(told.free_bytes));
            let title = format!(
                "there is no room to make volume {} what snapshot {} holds",
                volume.name,
                one.title()
            );
            return Err(Failure::conflict("no-room", title)
                .because(format!(
                    "Pool {} on {} can't share blocks: it has {free} free, the copy takes {needed}, and what the volume holds \
                     stays until that is made.",
                    copy.pool, copy.node
                ))
                .remedy("make room there, or move the replica to another pool"));
        }
    }
    Ok(())
}
