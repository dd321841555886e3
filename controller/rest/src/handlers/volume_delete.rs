//! Handlers for deleting volumes and listing their tombstones.
//!
//! Without force, a volume disappears when all its nodes have removed their replicas. With force, it
//! disappears immediately and its name becomes free; tombstones record what each node still has to remove. A volume
//! that goes to the trash disappears immediately too.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use stor_api::objects::{Attachment, ConsequenceKind, Deletion, Page, PlanDetails, Tombstone, VolumeDetails};
use stor_api::problem::Problem;
use stor_api::size;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_catalogue::volume::{
    DeferVolumeDeletion, DeleteVolume, DeleteVolumeAndSnapshots, ForcedDelete, Volume, WithSnapshots,
};
use stor_catalogue::{Action, Outcome, Rejected, replica};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::lookup::{require_unlocked, require_volume};
use stor_cluster::operations::{attach, consequences, trash};
use stor_decisions::status;
use stor_replication::volume_row::Rejection;

use super::volumes::show_volume;
use crate::extract::{IfMatch, ListParams, MutationOptions, Params, PathParams, flag};
use crate::problem::{Failure, NOT_FOUND};
use crate::response::{HandlerResult, change, dry_run, no_content, paginate, plan_of};

/// Maximum attempts of a forced delete when the view changes between the read and the proposal.
const MAX_ATTEMPTS: u32 = 8;

/// Query parameters of a volume's deletion.
#[derive(Clone, Copy, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteOptions {
    /// Change nothing, and return a Plan of what would happen.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    dry_run: bool,
    /// Do not wait for the volume's nodes.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    force: bool,
    /// Also delete the volume's snapshots. If the request is rejected, they all remain.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    snapshots: bool,
}

/// A request to delete a volume.
pub(super) struct Request {
    pub(super) name: String,
    pub(super) expect: Option<u64>,
    pub(super) options: MutationOptions,
    pub(super) with_snapshots: bool,
    /// The volume is in the trash, and leaves it for good.
    pub(super) is_purge: bool,
}

/// Returns the command that deletes the volume for good, and the dry-run steps for the snapshots that it deletes.
async fn draft(
    view: &mut ReadView,
    row: &Volume,
    request: &Request,
    absent: bool,
) -> Result<(Action, Vec<String>), Failure> {
    let mut steps = Vec::new();
    if request.with_snapshots {
        let all = snapshot::snapshots(view.rows(), SnapshotFilter::Volume(row.row.volume)).await?;
        steps.extend(
            all.iter()
                .filter(|one| one.is_live())
                .map(|one| format!("delete snapshot {}", one.full_name())),
        );
    }
    let (name, expect) = (row.name.clone(), request.expect);
    let force = request.options.force.then(|| forced(row, view));
    let action = if steps.is_empty() {
        Action::DeleteVolume(DeleteVolume {
            name,
            expect,
            absent,
            force,
        })
    } else {
        Action::DeleteVolumeAndSnapshots(DeleteVolumeAndSnapshots {
            name,
            expect,
            absent,
            force,
        })
    };
    Ok((action, steps))
}

/// Returns the command that moves the volume to the trash instead, if it goes there.
async fn draft_trash(
    view: &mut ReadView,
    row: &Volume,
    request: &Request,
) -> Result<Option<Action>, Failure> {
    let snapshots = match (request.is_purge, request.with_snapshots) {
        (true, _) => return Ok(None),
        (false, true) => WithSnapshots::Delete,
        (false, false) => WithSnapshots::Refuse,
    };
    Ok(trash::draft_deletion(view, row, request.expect, snapshots).await?)
}

fn trash_step(row: &Volume) -> String {
    format!("move volume {} to the trash", row.name)
}

/// Delete a detached volume.
///
/// If its class or its property `stor/keep-deleted` says so, the volume is moved to the trash.
///
/// With `force`, the volume is deleted immediately, without waiting for its nodes. It may then also be
/// attached on an offline node, whose engine is fenced.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}", operation_id = "volumes_delete", tag = "volumes", params(("volume" = String, Path), DeleteOptions),
    responses((status = 202, body = VolumeDetails, description = "The deletion has finished when the volume is no longer found"),
        (status = 200, body = Deletion, description = "Deleted with force"), (status = 204, description = "Deleted"),
        (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<DeleteOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let DeleteOptions {
        dry_run,
        force,
        snapshots,
    } = options;
    let request = Request {
        name,
        expect,
        options: MutationOptions { dry_run, force },
        with_snapshots: snapshots,
        is_purge: false,
    };
    remove(&ctx, &request).await
}

pub(super) async fn remove(ctx: &Context, request: &Request) -> HandlerResult {
    if request.options.force {
        return force_delete(ctx, request).await;
    }
    let (name, mut view) = (&request.name, ctx.read_view().await?);
    let row = require_volume(&mut view, name).await?;
    let no_data = super::recovery::has_no_data(&mut view, &row).await?;
    if !no_data {
        require_unlocked(&row, &view)?;
    }
    let (action, steps) =
        if let Some(action) = draft_trash(&mut view, &row, request).await?.filter(|_| !no_data) {
            (action, vec![trash_step(&row)])
        } else {
            let (action, mut steps) = draft(&mut view, &row, request, no_data).await?;
            steps.extend(row.row.replicas.values().map(|member| {
                let wait = if view.observations.online(&member.node) {
                    ""
                } else {
                    ", as soon as it is connected"
                };
                format!("remove the replica on node {}{wait}", member.node)
            }));
            (action, steps)
        };
    let explain = |rejection| explain(rejection, !no_data && is_attached(&row));
    if request.options.dry_run {
        view.check(&action).await?.map_err(explain)?;
        return plan_of(&mut view, (&action, &Outcome::Changed), steps).await;
    }
    drop(view);
    ctx.propose(action).await?.map_err(explain)?;
    // The volume may already be deleted.
    match show_volume(ctx, name, StatusCode::ACCEPTED).await {
        Err(failure) if failure.code() == NOT_FOUND => Ok(no_content()),
        response => response.map_err(Failure::after_change),
    }
}

/// Whether a user has attached the volume. A maintenance attachment does not prevent a deletion.
fn is_attached(row: &Volume) -> bool {
    let by_user = row
        .attachment
        .as_ref()
        .is_none_or(|one| one.purpose != Purpose::Maintenance);
    (row.row.owner.is_some() && by_user) || !row.secondaries.is_empty()
}

/// Converts the rejection of a deletion. Unless an attachment blocks it, only snapshots keep a volume in use.
fn explain(rejection: Rejected, blocked_by_attachment: bool) -> Failure {
    if blocked_by_attachment
        || !matches!(&rejection, Rejected::InUse { object, .. } if object.kind == Kind::Volume)
    {
        return rejection.into();
    }
    Failure::from(rejection).remedy(
        "delete the snapshots first, use --snapshots to delete them with the volume, or use \
         --keep-snapshots to delete the volume after its last snapshot",
    )
}

/// Delete a detached volume but keep its snapshots.
///
/// The volume can no longer be attached and is removed with its last snapshot. Its name stays in use until
/// then.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/retire", operation_id = "volumes_retire", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 204, description = "The volume is kept for its snapshots, or its replicas are being removed"),
        (status = "default", body = Problem)))]
pub(super) async fn retire(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    let no_data = super::recovery::has_no_data(&mut view, &row).await?;
    if !no_data {
        require_unlocked(&row, &view)?;
    }
    let trash = trash::draft_deletion(&mut view, &row, expect, WithSnapshots::Keep).await?;
    drop(view);
    let step = format!("delete volume {name} as soon as it has no snapshots");
    let action = if no_data {
        let force = None;
        Action::DeleteVolume(DeleteVolume {
            name,
            expect,
            absent: no_data,
            force,
        })
    } else {
        trash.unwrap_or(Action::DeferVolumeDeletion(DeferVolumeDeletion { name, expect }))
    };
    change(&ctx, options, action, step, async |_| Ok(no_content())).await
}

async fn force_delete(ctx: &Context, request: &Request) -> HandlerResult {
    let name = &request.name;
    for _ in 0..MAX_ATTEMPTS {
        let mut view = ctx.read_view().await?;
        let row = require_volume(&mut view, name).await?;
        require_unlocked(&row, &view)?;
        // Do not advise a detach if the deletion would be rejected anyway.
        if !row.protected && row.target.is_none() {
            reject_if_attached(&row, &view)?;
        }
        let (mut action, snapshot_steps) = draft(&mut view, &row, request, false).await?;
        let trash = draft_trash(&mut view, &row, request).await?;
        if request.options.dry_run || trash.is_some() {
            // The trash takes only a detached volume. This command has the same guards, apart from that one.
            let checked = trash.as_ref().filter(|_| !is_attached(&row)).unwrap_or(&action);
            view.check(checked)
                .await?
                .map_err(|rejection| explain(rejection, false))?;
        }
        let attachments = status::user_attachments(&row, &view.observations);
        if request.options.dry_run {
            let fence =
                |one: &Attachment| format!("detach the volume from node {} and fence its engine", one.node);
            let steps = match &trash {
                Some(_) => attachments.iter().map(fence).chain([trash_step(&row)]).collect(),
                None => [
                    snapshot_steps,
                    attachments.iter().map(fence).collect(),
                    removals(&row, &view),
                ]
                .concat(),
            };
            let change = (trash.as_ref().unwrap_or(&action), &Outcome::Changed);
            let mut plan =
                consequences::complete(&mut view, change, PlanDetails::new(steps, Vec::new())).await?;
            let fencing = attachments.iter().map(consequences::fencing_message);
            plan.consequences
                .extend(fencing.map(|message| ConsequenceKind::InterruptsIo.because(message)));
            return Ok(dry_run(&plan));
        }
        drop(view);
        if let Some(Action::TrashVolume(mut args)) = trash {
            // The secondaries first, so that none of them is promoted.
            for attachment in attachments.iter().rev() {
                attach::detach(ctx, name, &attachment.node, request.options.into()).await?;
                args.expect = None;
            }
            action = Action::TrashVolume(args);
        }
        match ctx.propose(action).await? {
            Ok(_) => return left_behind(ctx, &row).await,
            Err(Rejected::View {
                rejection: Rejection::ViewChanged { .. },
                ..
            }) => {}
            Err(rejection) => return Err(explain(rejection, false)),
        }
    }
    Err(Failure::conflict(
        "busy",
        format!("the state of volume {name} keeps changing concurrently"),
    )
    .remedy("retry the request"))
}

/// The response to a forced deletion.
async fn left_behind(ctx: &Context, row: &Volume) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let pending = replica::tombstones(view.rows(), None).await?;
    let deletion = Deletion {
        name: row.name.clone(),
        id: row.row.volume.to_string(),
        left_behind: pending
            .iter()
            .filter(|tombstone| tombstone.volume == row.row.volume)
            .map(|tombstone| status::tombstone(tombstone, &view.observations))
            .collect(),
    };
    Ok(Json(deletion).into_response())
}

/// Rejects a forced delete of a volume that is attached on an online node. Force only overrides offline
/// nodes; the user must detach first.
fn reject_if_attached(row: &Volume, view: &ReadView) -> Result<(), Failure> {
    let mut attachments = status::user_attachments(row, &view.observations).into_iter();
    let is_used = |node: &str| view.observations.online(node) && !row.fenced.contains_key(node);
    let Some(attachment) = attachments.find(|attachment| is_used(&attachment.node)) else {
        return Ok(());
    };
    let (name, node) = (&row.name, attachment.node);
    let title = format!("volume {name} is attached on node {node}, which is connected");
    Err(Failure::conflict("attached", title)
        .because(
            "--force does not wait for offline nodes, but it does not detach a volume from an online node.",
        )
        .remedy(format!("detach it from {node} first")))
}

fn forced(row: &Volume, view: &ReadView) -> ForcedDelete {
    let allocated = row.row.replicas.iter().filter_map(|(replica, member)| {
        let node_report = view.observations.last(&member.node)?;
        let report = node_report.replicas.get(&(row.row.volume, *replica))?;
        Some((*replica, report.allocated_bytes))
    });
    ForcedDelete {
        expect: row.row.view.epoch,
        allocated: allocated.collect(),
    }
}

/// Returns the dry-run steps of a forced delete for the replicas.
fn removals(row: &Volume, view: &ReadView) -> Vec<String> {
    let mut steps = Vec::new();
    for replica in status::replicas(row, &view.observations) {
        let node = &replica.node;
        if view.observations.online(node) {
            steps.push(format!("remove the replica on node {node}"));
        } else {
            let pool = &replica.pool;
            let size = size::format(replica.allocated_bytes);
            steps.push(format!(
                "leave the replica on node {node} (pool {pool}, {size}) to be removed when the node \
                 reconnects"
            ));
        }
    }
    steps
}

/// List tombstones: replicas of deleted volumes that await removal. With `volume`, lists only those of
/// volumes that had this name.
#[utoipa::path(get, path = "/api/v1/tombstones", operation_id = "volumes_tombstones", tag = "volumes", params(ListParams),
    responses((status = 200, body = Page<Tombstone>), (status = "default", body = Problem)))]
pub(super) async fn tombstones(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let rows = replica::tombstones(view.rows(), list.node.as_deref()).await?;
    let pending = rows
        .iter()
        .filter(|row| list.volume.as_ref().is_none_or(|name| *name == row.name))
        .map(|row| status::tombstone(row, &view.observations))
        .collect();
    Ok(paginate(pending, &list, |one: &Tombstone| {
        format!("{} {:010}", one.volume_id, one.replica)
    }))
}
