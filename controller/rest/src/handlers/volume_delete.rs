//! The end of volumes, and what is left of them.
//!
//! Without force a volume is gone when all its nodes have removed their replicas. With force it is gone at once, its
//! name is free, and tombstones keep what each node still has to remove.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{Deletion, Page, Tombstone, Volume};
use stor_api::problem::Problem;
use stor_api::size;
use stor_catalogue::command::ForcedDelete;
use stor_catalogue::load;
use stor_catalogue::{Action, Refused, row};
use stor_cluster::cluster::{Context, Look};
use stor_cluster::operations::lookup::need_volume;
use stor_cluster::recovery;
use stor_cluster::status;
use stor_replication::volume_row::Refusal;

use super::volumes::show_volume;
use crate::extract::{At, IfMatch, List, Manner, Params};
use crate::problem::{Failure, NOT_FOUND};
use crate::response::{Answer, change, cut, done, plan};

/// Views that moved between looking and proposing before a forced delete is given up.
const ATTEMPTS: u32 = 8;

/// Delete a detached volume; with `force` at once, whatever its nodes can do about it, and also one attached on a
/// node that is not connected, whose engine is fenced.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}", operation_id = "volumes_delete", tag = "volumes", params(("volume" = String, Path), Manner),
    responses((status = 202, body = Volume, description = "Gone once it is not found any more"),
        (status = 200, body = Deletion, description = "Gone, by force"), (status = 204, description = "Gone"),
        (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    if manner.force {
        return delete_now(&ctx, name, manner, expect).await;
    }
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &name).await?;
    let gone = super::recovery::is_gone(&mut look, &row).await?;
    if !gone {
        refuse_behind(&row, &look)?;
    }
    let action = Action::DeleteVolume {
        name: name.clone(),
        expect,
        gone,
        force: None,
    };
    if manner.dry_run {
        look.check(&action).await??;
        let steps = row.row.replicas.values().map(|member| {
            let wait = if look.seen.online(&member.node) {
                ""
            } else {
                ", as soon as it is connected"
            };
            format!("remove the replica on node {}{wait}", member.node)
        });
        return Ok(plan(steps.collect(), Vec::new()));
    }
    drop(look);
    ctx.propose(action).await??;
    // It may be gone by now.
    match show_volume(&ctx, &name, StatusCode::ACCEPTED).await {
        Err(failure) if failure.code() == NOT_FOUND => Ok(done()),
        shown => shown.map_err(Failure::after_change),
    }
}

/// Delete a detached volume, its snapshots not: nobody gets it any more, and it goes with the last of them. Its name is taken
/// until then.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/retire", operation_id = "volumes_retire", tag = "volumes",
    params(("volume" = String, Path), Manner),
    responses((status = 204, description = "It has snapshots, or its replicas are being removed"),
        (status = "default", body = Problem)))]
pub(super) async fn retire(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &name).await?;
    let gone = super::recovery::is_gone(&mut look, &row).await?;
    if !gone {
        refuse_behind(&row, &look)?;
    }
    drop(look);
    let step = format!("delete volume {name} as soon as it has no snapshot");
    let action = if gone {
        let force = None;
        Action::DeleteVolume {
            name,
            expect,
            gone,
            force,
        }
    } else {
        Action::RetireVolume { name, expect }
    };
    change(&ctx, manner, action, step, async |_| Ok(done())).await
}

async fn delete_now(ctx: &Context, name: String, manner: Manner, expect: Option<u64>) -> Answer {
    for _ in 0..ATTEMPTS {
        let mut look = ctx.look().await?;
        let row = need_volume(&mut look, &name).await?;
        refuse_behind(&row, &look)?;
        refuse_in_use(&row, &look)?;
        let action = Action::DeleteVolume {
            name: name.clone(),
            expect,
            gone: false,
            force: Some(forced(&row, &look)),
        };
        if manner.dry_run {
            look.check(&action).await??;
            return Ok(plan(steps(&row, &look), Vec::new()));
        }
        drop(look);
        match ctx.propose(action).await? {
            Ok(_) => {
                let mut look = ctx.look().await?;
                let left = load::tombstones(look.rows(), None).await?;
                let deletion = Deletion {
                    name,
                    id: row.row.volume.to_string(),
                    left_behind: left
                        .iter()
                        .filter(|tombstone| tombstone.volume == row.row.volume)
                        .map(|tombstone| status::tombstone(tombstone, &look.seen))
                        .collect(),
                };
                return Ok(Json(deletion).into_response());
            }
            Err(Refused::View {
                refusal: Refusal::ViewChanged { .. },
                ..
            }) => {}
            Err(refused) => return Err(refused.into()),
        }
    }
    Err(
        Failure::conflict("busy", format!("the view of volume {name} changes all the time"))
            .remedy("ask again"),
    )
}

/// What is later than the catalogue is not deleted by it, by force or not.
fn refuse_behind(row: &row::Volume, look: &Look) -> Result<(), Failure> {
    match recovery::in_short(row, &look.seen) {
        Some(why) => Err(Failure::behind(&row.name, &format!("It is known of it: {why}."))),
        None => Ok(()),
    }
}

/// Force is for nodes that are away. What is in use on one that is there is detached first, by its user.
fn refuse_in_use(row: &row::Volume, look: &Look) -> Result<(), Failure> {
    let mut attachments = status::user_attachments(row, &look.seen).into_iter();
    let is_used = |node: &str| look.seen.online(node) && !row.cut_off.contains_key(node);
    let Some(attachment) = attachments.find(|attachment| is_used(&attachment.node)) else {
        return Ok(());
    };
    let (name, node) = (&row.name, attachment.node);
    let title = format!("volume {name} is attached on node {node}, which is connected");
    Err(Failure::conflict("attached", title)
        .because("Force does without nodes that are away, not without the users of a volume.")
        .remedy(format!("detach it from {node} first")))
}

fn forced(row: &row::Volume, look: &Look) -> ForcedDelete {
    let allocated = row.row.replicas.iter().filter_map(|(replica, member)| {
        let heard = look.seen.last(&member.node)?;
        let report = heard.replicas.get(&(row.row.volume, *replica))?;
        Some((*replica, report.allocated_bytes))
    });
    ForcedDelete {
        expect: row.row.view.epoch,
        allocated: allocated.collect(),
    }
}

/// What a forced delete would do.
fn steps(row: &row::Volume, look: &Look) -> Vec<String> {
    let mut steps = Vec::new();
    for attachment in status::user_attachments(row, &look.seen) {
        steps.push(format!(
            "detach it from node {}, whose engine is fenced",
            attachment.node
        ));
    }
    for replica in status::replicas(row, &look.seen) {
        let node = &replica.node;
        if look.seen.online(node) {
            steps.push(format!("remove the replica on node {node}"));
        } else {
            let pool = &replica.pool;
            let size = size::format(replica.allocated_bytes);
            steps.push(format!(
                "leave the replica on node {node} behind (pool {pool}, {size}) until the node is back"
            ));
        }
    }
    steps
}

/// What is left of deleted volumes; with `volume`, of those that had this name.
#[utoipa::path(get, path = "/api/v1/tombstones", operation_id = "volumes_tombstones", tag = "volumes", params(List),
    responses((status = 200, body = Page<Tombstone>), (status = "default", body = Problem)))]
pub(super) async fn tombstones(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let rows = load::tombstones(look.rows(), list.node.as_deref()).await?;
    let left = rows
        .iter()
        .filter(|row| list.volume.as_ref().is_none_or(|name| *name == row.name))
        .map(|row| status::tombstone(row, &look.seen))
        .collect();
    Ok(cut(left, &list, |one: &Tombstone| {
        format!("{} {:010}", one.volume_id, one.replica)
    }))
}
