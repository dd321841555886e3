//! The deletion of a volume.
//!
//! Without force, a volume disappears when all its nodes have removed their replicas. With force, it
//! disappears immediately and its name becomes free; tombstones record what each node still has to remove. A volume
//! that goes to the trash disappears immediately too.

use stor_api::objects::{Attachment, ConsequenceKind};
use stor_api::size;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_catalogue::volume::{
    DeferVolumeDeletion, DeleteVolume, DeleteVolumeAndSnapshots, ForcedDelete, Volume, WithSnapshots,
};
use stor_catalogue::{Action, Rejected};
use stor_decisions::status;

use crate::cluster::{Context, ReadView};
use crate::operations::adoption::has_no_data;
use crate::operations::lookup::{require_unlocked, require_volume};
use crate::operations::{
    Attempt, Draft, OperationError, Options, Result, Running, consequences, run, volumes::attach,
    volumes::trash,
};

/// A request to delete a volume.
#[derive(Clone, Debug)]
pub struct Request {
    /// Volume name.
    pub name: String,
    /// The revision that the caller has read.
    pub expect: Option<u64>,
    /// Also delete its snapshots.
    pub with_snapshots: bool,
    /// The volume is in the trash, and leaves it for good.
    pub is_purge: bool,
}

impl Request {
    /// The commands name the volume, so one that a user has confirmed must expect the revision that was compared.
    fn bound_to(&self, ctx: &Context, row: &Volume) -> Self {
        Self {
            expect: self.expect.or(ctx.confirmed().map(|_| row.row.revision)),
            ..self.clone()
        }
    }
}

fn has_changed(rejected: &Rejected) -> bool {
    matches!(rejected, Rejected::Revision { .. })
}

/// Deletes a volume, or moves it to the trash. With force, this does not wait for its nodes.
pub fn delete<'a>(ctx: &'a Context, request: &'a Request, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        if options.force {
            Box::pin(draft_forced(attempt, request))
        } else {
            Box::pin(draft(attempt, request))
        }
    })
}

/// Deletes a volume after its last snapshot.
pub fn retire<'a>(ctx: &'a Context, name: &'a str, expect: Option<u64>, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(async move {
            let view = attempt.view().await?;
            let (row, absent) = deletable(view, name).await?;
            let step = format!("delete volume {name} as soon as it has no snapshots");
            let name = name.to_owned();
            let action = if absent {
                Action::DeleteVolume(DeleteVolume {
                    name,
                    expect,
                    absent,
                    force: None,
                })
            } else {
                let trash = trash::draft_deletion(ctx, view, &row, expect, WithSnapshots::Keep).await?;
                trash.unwrap_or(Action::DeferVolumeDeletion(DeferVolumeDeletion { name, expect }))
            };
            Ok(Draft::new(action, vec![step]))
        })
    })
}

/// Loads the volume, and whether no node has its data.
async fn deletable(view: &mut ReadView, name: &str) -> Result<(Volume, bool)> {
    let row = require_volume(view, name).await?;
    let absent = has_no_data(view, &row).await?;
    if !absent {
        require_unlocked(&row, view)?;
    }
    Ok((row, absent))
}

async fn draft(attempt: &mut Attempt<'_>, given: &Request) -> Result<Draft> {
    let ctx = attempt.ctx;
    let view = attempt.view().await?;
    let (row, absent) = deletable(view, &given.name).await?;
    let request = &given.bound_to(ctx, &row);
    let trash = to_trash(ctx, view, &row, request, request.expect).await?;
    let (action, steps) = if let Some(action) = trash.filter(|_| !absent) {
        (action, vec![trash_step(&row)])
    } else {
        let (action, mut steps) = for_good(view, &row, request, absent, None).await?;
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
    let mut draft = Draft::new(action, steps).continuing();
    if given.expect.is_none() {
        draft = draft.again_if(has_changed);
    }
    Ok(if !absent && is_attached(&row) {
        draft
    } else {
        draft.explained(explain)
    })
}

async fn draft_forced(attempt: &mut Attempt<'_>, given: &Request) -> Result<Draft> {
    let ctx = attempt.ctx;
    let row = require_volume(attempt.view().await?, &given.name).await?;
    let request = &given.bound_to(ctx, &row);
    let expect = attempt.expected(request.expect);
    let view = attempt.view().await?;
    require_unlocked(&row, view)?;
    let attachments = status::user_attachments(&row, &view.observations);
    // Do not advise a detach if the deletion would be rejected anyway.
    if !row.protected && row.target.is_none() {
        reject_if_attached(&row, &attachments, view)?;
    }
    let force = Some(forced(&row, view));
    let (deletion, mut steps) = for_good(view, &row, request, false, force).await?;
    let fence = |one: &Attachment| format!("detach the volume from node {} and fence its engine", one.node);
    let mut actions = Vec::new();
    // The detaches change the revision, so the first check below is the one that compares it.
    let trash = to_trash(
        ctx,
        view,
        &row,
        request,
        expect.filter(|_| attachments.is_empty()),
    )
    .await?;
    if let Some(trash) = trash {
        // The trash takes only a detached volume. The deletion has the same guards, apart from that one.
        if is_attached(&row) && !attempt.ctx.has_committed() {
            attempt.view().await?.check(&deletion).await?.map_err(explain)?;
        }
        let view = attempt.view().await?;
        // The secondaries first, so that none of them is promoted.
        for attachment in attachments.iter().rev() {
            actions.extend(attach::draft_detach(view, &row, &attachment.node, true)?);
        }
        actions.push(trash);
        steps = attachments.iter().map(fence).chain([trash_step(&row)]).collect();
    } else {
        actions.push(deletion);
        steps.extend(attachments.iter().map(fence).chain(removals(&row, view)));
    }
    let fencing = attachments.iter().map(consequences::fencing_message);
    Ok(Draft::of_several(actions, steps)
        .with_consequences(fencing.map(|message| ConsequenceKind::InterruptsIo.because(message)))
        .continuing()
        .again_if(match given.expect {
            Some(_) => attach::has_view_changed,
            None => |rejected| has_changed(rejected) || attach::has_view_changed(rejected),
        })
        .explained(explain))
}

/// Returns the command that deletes the volume for good, and the steps for the snapshots that it deletes.
async fn for_good(
    view: &mut ReadView,
    row: &Volume,
    request: &Request,
    absent: bool,
    force: Option<ForcedDelete>,
) -> Result<(Action, Vec<String>)> {
    let mut steps = Vec::new();
    if request.with_snapshots {
        let all = snapshot::snapshots(view.rows(), SnapshotFilter::Volume(row.row.volume)).await?;
        let live = all.iter().filter(|one| one.is_live());
        steps.extend(live.map(|one| format!("delete snapshot {}", one.full_name())));
    }
    let (name, expect) = (row.name.clone(), request.expect);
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
async fn to_trash(
    ctx: &Context,
    view: &mut ReadView,
    row: &Volume,
    request: &Request,
    expect: Option<u64>,
) -> Result<Option<Action>> {
    let snapshots = match (request.is_purge, request.with_snapshots) {
        (true, _) => return Ok(None),
        (false, true) => WithSnapshots::Delete,
        (false, false) => WithSnapshots::Refuse,
    };
    trash::draft_deletion(ctx, view, row, expect, snapshots).await
}

fn trash_step(row: &Volume) -> String {
    format!("move volume {} to the trash", row.name)
}

/// Whether a user has attached the volume. A maintenance attachment does not prevent a deletion.
fn is_attached(row: &Volume) -> bool {
    let by_user = row
        .attachment
        .as_ref()
        .is_none_or(|one| one.purpose != Purpose::Maintenance);
    (row.row.owner.is_some() && by_user) || !row.secondaries.is_empty()
}

/// Converts the rejection of a deletion that no attachment blocks. Only snapshots then keep a volume in use.
fn explain(rejection: Rejected) -> OperationError {
    if !matches!(&rejection, Rejected::InUse { object, .. } if object.kind == Kind::Volume) {
        return rejection.into();
    }
    let remedy = "delete the snapshots first, use --snapshots to delete them with the volume, or use \
         --keep-snapshots to delete the volume after its last snapshot";
    OperationError::coded("in-use", rejection.to_string(), "", remedy)
}

/// Rejects a forced delete of a volume that is attached on an online node. Force only overrides offline
/// nodes; the user must detach first.
fn reject_if_attached(row: &Volume, attachments: &[Attachment], view: &ReadView) -> Result<()> {
    let is_used = |node: &&String| view.observations.online(node) && !row.fenced.contains_key(*node);
    let Some(node) = attachments.iter().map(|one| &one.node).find(is_used) else {
        return Ok(());
    };
    Err(OperationError::coded(
        "attached",
        format!(
            "volume {} is attached on node {node}, which is connected",
            row.name
        ),
        "--force does not wait for offline nodes, but it does not detach a volume from an online node.",
        format!("detach it from {node} first"),
    ))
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
