//! Attaching a volume to a node, and detaching it.
//!
//! [`draft_attach`] and [`draft_detach`] build a command from a read view, so a task of the leader can use them
//! too. [`attach`] and [`detach`] propose it for a request, and start over if the volume's view has changed.

use std::time::Duration;

use stor_api::name::TransportKind;
use stor_api::objects::{Attachment, AttachmentSpec};
use stor_catalogue::attachment::{Attach, ChangeSecondary, Detach, Purpose, SecondaryChange};
use stor_catalogue::node::{self, Node};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_catalogue::{Action, Kind, Rejected, class};
use stor_decisions::{drbd_device, status};
use stor_replication::volume_row::Rejection;
use tokio::time::{Instant, timeout_at};

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::{require_unlocked, require_volume};
use crate::operations::{
    Done, Draft, MAX_ATTEMPTS, OperationError, Options, Result, Running, plan, run, volumes::transport,
};

/// How long an attach waits for the replicas of a volume that is still being created.
const VOLUME_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts to attach a volume, or withdraws a detach from that node that waits for its device.
pub fn attach<'a>(
    ctx: &'a Context,
    name: &'a str,
    spec: &'a AttachmentSpec,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        if let Some(requested) = &spec.transport {
            transport::check_transport(requested)?;
        }
        wait_ready(ctx, name).await?;
        let mut reports = ctx.cluster().observed.changes();
        let mut attempts = 0;
        while attempts < MAX_ATTEMPTS {
            let mut view = ctx.read_view().await?;
            let row = require_volume(&mut view, name).await?;
            let attach = match draft_attach(&mut view, &row, spec, spec.force || options.force).await {
                Err(error @ OperationError::Conflict("node-offline", _)) => {
                    // End the read transaction before waiting.
                    let observed = view.end();
                    if ctx
                        .cluster()
                        .wait_for_expected_nodes(&observed, &mut reports)
                        .await
                    {
                        continue;
                    }
                    return Err(error);
                }
                drafted => drafted?,
            };
            attempts += 1;
            if !attach.force && withdraws_detach(&view, &row, &spec.node) {
                let action = Action::WithdrawDetach(attach);
                if options.dry_run {
                    view.check(&action).await??;
                    let step = format!("withdraw the detach of volume {name} from node {}", spec.node);
                    return Ok(Done::Planned(plan(vec![step])));
                }
                drop(view);
                ctx.cluster().observed.record_withdrawal(&spec.node, &row.row);
                ctx.propose(action).await??;
                // What follows is a repeated attach, or a new one if the detach has just finished.
                continue;
            }
            if options.dry_run {
                let steps = attach_steps(&row, &attach);
                let (row, spec) = (row.clone(), spec.clone());
                let draft = Draft::new(Action::Attach(attach), steps);
                let draft = draft.explained(move |rejected| explain(rejected, &row, &spec));
                return draft.preview(ctx, &mut view).await;
            }
            drop(view);
            match ctx.propose(Action::Attach(attach)).await? {
                Ok(outcome) => return Ok(Done::Applied(outcome)),
                Err(rejected) if has_view_changed(&rejected) => {}
                Err(rejected) => return Err(explain(rejected, &row, spec)),
            }
        }
        Err(contended(name))
    })
}

/// Starts to detach a volume from a node. With `force`, the engine is fenced instead of being asked to stop.
pub fn detach<'a>(ctx: &'a Context, name: &'a str, node: &'a str, options: Options) -> Running<'a> {
    Box::pin(async move {
        let row = require_volume(&mut ctx.read_view().await?, name).await?;
        if !options.dry_run {
            keep_detached(ctx, &row, node).await;
        }
        let running = run(ctx, options, |attempt| {
            Box::pin(async move {
                let view = attempt.view().await?;
                let row = require_volume(view, name).await?;
                let Some(action) = draft_detach(view, &row, node, options.force)? else {
                    return Ok(Draft::unchanged());
                };
                let draft = Draft::new(action, vec![detach_step(&row, node, options.force)]);
                Ok(draft.continuing().again_if(has_view_changed))
            })
        });
        let done = running.await;
        // A switchover may have begun during this request.
        if !options.dry_run {
            keep_detached(ctx, &row, node).await;
        }
        done
    })
}

/// Keeps a switchover in progress from attaching `node` again.
async fn keep_detached(ctx: &Context, row: &Volume, node: &str) {
    if drbd_device::name(row).is_some() {
        ctx.cluster().user_detaches.record(row.row.volume, node).await;
    }
}

/// Returns a user's attachment of the volume on `node`, or fails with a not-found error.
pub fn require_attachment(row: &Volume, view: &ReadView, node: &str) -> Result<Attachment> {
    let mut all = status::user_attachments(row, &view.observations).into_iter();
    all.find(|attachment| attachment.node == node).ok_or_else(|| {
        OperationError::not_found(
            Kind::Attachment,
            &format!("of volume {} on node {node}", row.name),
        )
    })
}

/// Validates the request and builds the attach command from the current state. Cancel-safe.
pub async fn draft_attach(
    view: &mut ReadView,
    row: &Volume,
    spec: &AttachmentSpec,
    force: bool,
) -> Result<Attach> {
    require_unlocked(row, view)?;
    let node = node::node(view.rows(), &spec.node)
        .await?
        .filter(|node| view.may_see(node.tenant.as_ref()))
        .ok_or_else(|| OperationError::not_found(Kind::Node, &spec.node))?;
    if !force {
        reject_pending_detach(view, row, spec)?;
    }
    Ok(Attach {
        volume: row.row.volume,
        node: spec.node.clone(),
        expect: row.row.view.epoch,
        force,
        transport: transport_for(view, row, &node, spec.transport.clone()).await?,
        read_only: spec.read_only,
        purpose: Purpose::User,
        formats: spec.formats,
        shared: spec.shared,
        max_volumes: spec.most_volumes,
    })
}

/// Builds the detach command. Returns `None` if the node is already being fenced, which leaves nothing to request.
pub fn draft_detach(view: &ReadView, row: &Volume, node: &str, force: bool) -> Result<Option<Action>> {
    require_attachment(row, view, node)?;
    if row.fenced.contains_key(node) {
        return Ok(None);
    }
    let volume = row.row.volume;
    Ok(Some(match row.secondaries.get(node) {
        Some(secondary) => Action::ChangeSecondary(ChangeSecondary {
            volume,
            node: node.to_owned(),
            number: secondary.number,
            change: SecondaryChange::Detach { force },
        }),
        None => Action::Detach(Detach {
            volume,
            expect: row.row.view.epoch,
            force,
        }),
    }))
}

/// Waits briefly for a volume that is being created, so that a client can create and attach without polling
/// in between.
async fn wait_ready(ctx: &Context, name: &str) -> Result<()> {
    let mut applied = ctx.cluster().raft.applied();
    let deadline = Instant::now() + VOLUME_READY_TIMEOUT;
    loop {
        applied.borrow_and_update();
        let row = require_volume(&mut ctx.read_view().await?, name).await?;
        // The creation of a possibly stale volume does not continue, so do not wait for it.
        if row.phase != VolumePhase::Creating || row.maybe_stale {
            return Ok(());
        }
        if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
            return Err(OperationError::coded(
                "not-ready",
                format!("volume {name} is still being created"),
                "Some of its nodes have not created their replicas yet.",
                "check its replicas with `storctl replica list`; an offline node or a failed pool \
                 blocks the creation",
            ));
        }
    }
}

/// Rejects an attach that has to wait for the detach of the primary.
fn reject_pending_detach(view: &ReadView, row: &Volume, spec: &AttachmentSpec) -> Result<()> {
    let Some(primary) = row.attachment.as_ref().filter(|primary| primary.detaching) else {
        return Ok(());
    };
    let is_secondary = primary.shared && spec.shared && row.row.owner.as_ref() != Some(&spec.node);
    if is_secondary || withdraws_detach(view, row, &spec.node) {
        return Ok(());
    }
    let attachments = status::user_attachments(row, &view.observations);
    let Some(existing) = attachments.first() else {
        return Ok(());
    };
    let reason = if existing.reason.is_empty() {
        "Its engine was asked to stop and has not stopped yet.".to_owned()
    } else {
        format!("The detach is blocked: {}.", existing.reason)
    };
    Err(OperationError::coded(
        "detaching",
        format!(
            "volume {} is being detached from node {}",
            row.name, existing.node
        ),
        &reason,
        "wait for the detach to finish and retry, or attach with --force, which fences the current engine",
    ))
}

/// Whether an attach on `node` withdraws a pending detach there. One that is not held up by a busy device or an
/// offline node may already have removed the device, so it has to finish.
fn withdraws_detach(view: &ReadView, row: &Volume, node: &str) -> bool {
    row.user_attachment(node)
        .is_some_and(|existing| existing.detaching)
        && (view.observations.is_detach_blocked(node, row.row.volume) || !view.observations.online(node))
}

/// Returns the transport of the request, else that of the current attachment, the class or the node.
async fn transport_for(
    view: &mut ReadView,
    row: &Volume,
    node: &Node,
    mut requested: Option<String>,
) -> Result<String> {
    if requested.is_none() {
        if let Some(existing) = row.user_attachment(&node.name) {
            return Ok(existing.transport.clone());
        }
        if let Some(class) = &row.spec.class {
            requested = class::class(view.rows(), class)
                .await?
                .and_then(|class| class.spec.transport);
        }
    }
    if !view.observations.online(&node.name) {
        return Err(OperationError::coded(
            "node-offline",
            format!("node {} is not connected", node.name),
            "The attach request cannot be delivered to its satellite.",
            "start stor-satellite on the node and check that it can reach every controller",
        ));
    }
    let report = view.observations.node(&node.name);
    transport::choose(
        node,
        requested,
        report.is_some_and(|report| report.ublk_exhausted),
    )
}

fn attach_steps(row: &Volume, attach: &Attach) -> Vec<String> {
    let (name, mut steps) = (&row.name, Vec::new());
    let previous_owner = row.row.owner.as_ref().filter(|owner| **owner != attach.node);
    if let Some(owner) = previous_owner.filter(|_| !row.accepts_secondary(attach)) {
        steps.push(match &row.attachment {
            Some(one) if one.purpose == Purpose::Maintenance => {
                format!("interrupt the maintenance of volume {name}")
            }
            _ => format!("force-detach volume {name} from node {owner} and fence its engine"),
        });
    }
    steps.push(format!(
        "attach volume {name} on node {} with transport {}",
        attach.node, attach.transport
    ));
    steps
}

fn detach_step(row: &Volume, node: &str, force: bool) -> String {
    let transport = row
        .user_attachment(node)
        .and_then(|one| TransportKind::from_name(&one.transport));
    let how = if force {
        " and fence its engine without waiting for it"
    } else if transport.is_some_and(TransportKind::is_block_device) {
        ", as soon as its device is neither mounted nor open"
    } else {
        ""
    };
    format!("detach volume {} from node {node}{how}", row.name)
}

/// Whether an engine started, stopped or changed the in-sync set after the view was read.
pub(in crate::operations) fn has_view_changed(rejected: &Rejected) -> bool {
    matches!(
        rejected,
        Rejected::View {
            rejection: Rejection::ViewChanged { .. },
            ..
        }
    )
}

/// Replaces the remedy if a shared attach failed because the volume is attached exclusively.
fn explain(rejected: Rejected, row: &Volume, spec: &AttachmentSpec) -> OperationError {
    if let Rejected::View { rejection, .. } = &rejected
        && matches!(rejection, Rejection::Attached { .. })
        && let Some((owner, primary)) = row.row.owner.as_ref().zip(row.attachment.as_ref())
        && primary.purpose == Purpose::User
        && !primary.shared
        && spec.shared
    {
        let detail = format!("The attachment on node {owner} is exclusive.");
        let remedy = format!(
            "every attachment needs --shared, including the first: detach the volume from node {owner}, \
             and attach it there again with --shared"
        );
        return OperationError::coded("attached", rejected.to_string(), &detail, &remedy);
    }
    rejected.into()
}

fn contended(volume: &str) -> OperationError {
    let title = format!("the state of volume {volume} keeps changing concurrently");
    OperationError::coded("busy", title, "", "retry the request")
}
