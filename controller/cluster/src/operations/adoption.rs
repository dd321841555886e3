//! The adoption of a volume whose data is newer than the catalogue, or whose newest data is lost.

use std::time::Duration;

use stor_api::name;
use stor_api::objects::ConsequenceKind::DeletesData;
use stor_api::objects::VolumeAdoption;
use stor_catalogue::Action;
use stor_catalogue::node::{self, Node};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::observed::Observations;
use stor_decisions::recovery::{self, AdoptError, AdoptionPlan, Findings, RecoveryStatus};
use stor_replication::ids::VolumeId;
use tokio::time::Instant;

use super::lookup::require_volume;
use super::replicas::accept_rollback::{OlderData, older_data};
use super::{Attempt, Draft, OperationError, Options, Result, Running, run, volumes::volume_format};
use crate::cluster::{Context, ReadView};

/// How long an adoption waits for the nodes to report the replicas of a volume that was just locked. It ends well before
/// the request does, so that a wrong ID is refused.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// Poll interval while waiting for those reports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Collects the nodes' reports for the catalogue's current timeline.
async fn findings<'a>(
    view: &mut ReadView,
    nodes: &'a mut Vec<Node>,
    observed: &'a Observations,
) -> Result<Findings<'a>> {
    *nodes = node::nodes(view.rows()).await?;
    let timeline = stor_catalogue::recovery::timeline(view.rows()).await?;
    let id = timeline.map_or_default(|timeline| timeline.id.to_string());
    Ok(Findings::of(nodes, observed, &id))
}

/// Returns true if a possibly stale volume has no data left that could be lost.
pub(super) async fn has_no_data(view: &mut ReadView, row: &Volume) -> Result<bool> {
    if !row.maybe_stale {
        return Ok(false);
    }
    let (observed, mut nodes) = (view.observations.clone(), Vec::new());
    let findings = findings(view, &mut nodes, &observed).await?;
    Ok(recovery::recovery_status(row, &findings) == RecoveryStatus::Deleted)
}

/// Updates the catalogue to match the state that the volume's replicas report.
pub fn adopt<'a>(
    ctx: &'a Context,
    name: &'a str,
    spec: &'a VolumeAdoption,
    mut options: Options,
) -> Running<'a> {
    options.force |= spec.force;
    run(ctx, options, move |attempt| {
        Box::pin(draft(attempt, name, spec, options))
    })
}

async fn draft(
    attempt: &mut Attempt<'_>,
    name: &str,
    spec: &VolumeAdoption,
    options: Options,
) -> Result<Draft> {
    volume_format::check(spec.sector_size, spec.wrapped_key.clone())?;
    let (ctx, deadline) = (attempt.ctx, Instant::now() + REPORT_TIMEOUT);
    loop {
        let view = attempt.view().await?;
        let (id, row) = resolve_volume(view, name, spec.id.as_deref()).await?;
        let (observed, mut nodes) = (view.observations.clone(), Vec::new());
        if let Some(row) = row.as_ref().filter(|row| !row.maybe_stale) {
            attempt.end_read();
            if let Some(older) = older_data(ctx, row).await? {
                return draft_older(name, older, options);
            }
            lock(ctx, row, &observed).await?;
            continue;
        }
        let findings = findings(view, &mut nodes, &observed).await?;
        let planned = recovery::adoption(id, name, row.as_ref(), &findings);
        let is_reported = findings
            .replicas(id)
            .iter()
            .any(|found| found.report.stored.is_some());
        let should_wait = match &planned {
            Ok(adopting) => !adopting.risks.is_empty() && !ctx.cluster().grace_period_over(),
            Err(_) => !is_reported && Instant::now() < deadline,
        };
        if should_wait {
            attempt.end_read();
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let mut adopting = planned.map_err(|error| refusal(name, row.as_ref(), &error))?;
        adopting.adoption.tenant.clone_from(&spec.tenant);
        let key = spec.wrapped_key.as_deref();
        let chosen = match &row {
            Some(row) => adopting.choose_key(row, &findings, key),
            None => adopting.choose_format(&findings, spec.sector_size, key),
        };
        chosen.map_err(|error| {
            OperationError::coded(
                "state",
                format!("cannot adopt volume {name}"),
                error.to_string(),
                "",
            )
        })?;
        return draft_newer(name, adopting, options);
    }
}

/// The step that names a risk. A dry run shows it even if the request would be refused for it.
fn risky_step(risk: &str, options: Options) -> String {
    if options.force {
        risk.to_owned()
    } else {
        format!("be rejected without --force, or {risk}")
    }
}

/// Adopts a volume from a stale or rolled-back replica, accepting the loss of the later writes.
fn draft_older(name: &str, OlderData { action, node, loss }: OlderData, options: Options) -> Result<Draft> {
    if !options.force && !options.dry_run {
        let remedy = "bring an up-to-date replica online, or use --force to adopt the older data (the later writes are lost)";
        return Err(OperationError::coded(
            "state",
            format!("volume {name} would lose data: {loss}"),
            "",
            remedy,
        ));
    }
    let steps = vec![
        format!("adopt volume {name} from its replica on {node}, and rebuild the other replicas from it"),
        risky_step(&format!("risk data loss: {loss}"), options),
    ];
    Ok(Draft::new(action, steps))
}

fn draft_newer(name: &str, planned: AdoptionPlan, options: Options) -> Result<Draft> {
    let AdoptionPlan {
        adoption,
        mut steps,
        risks,
    } = planned;
    if !risks.is_empty() && !options.force && !options.dry_run {
        return Err(OperationError::coded(
            "catalogue-behind",
            format!("cannot adopt volume {name}: another replica may hold newer data"),
            format!("Writes may be lost: {}.", risks.join("; ")),
            "bring all nodes and their pools online and retry, or use --force to adopt without them: writes \
             stored only there are lost, but none if you removed those replicas yourself",
        ));
    }
    steps.extend(risks.iter().map(|risk| {
        risky_step(
            &format!("risk losing writes that are stored only on other replicas: {risk}"),
            options,
        )
    }));
    let loss =
        (!risks.is_empty()).then(|| DeletesData.because("Data stored only on other replicas will be lost."));
    Ok(Draft::new(Action::AdoptVolume(adoption), steps)
        .with_consequences(loss)
        .continuing())
}

/// Resolves the request to a volume id, and returns the volume's catalogue row if it has one.
async fn resolve_volume(
    view: &mut ReadView,
    name: &str,
    id: Option<&str>,
) -> Result<(VolumeId, Option<Volume>)> {
    let Some(id) = id else {
        let row = require_volume(view, name).await?;
        return Ok((row.row.volume, Some(row)));
    };
    name::check(name::Kind::Volume, name).map_err(OperationError::invalid)?;
    let id = id
        .parse()
        .map_err(|_| OperationError::invalid("the id is not a valid volume id"))?;
    let row = volume::volume(view.rows(), VolumeId(id)).await?;
    if let Some(Volume { name: known, .. }) = row.as_ref().filter(|row| row.name != name) {
        let title = format!("volume {id} is already in the catalogue under the name {known}");
        return Err(OperationError::coded(
            "exists",
            title,
            "",
            format!("storctl volume adopt {known}"),
        ));
    }
    Ok((VolumeId(id), row))
}

/// Locks a volume whose replicas are newer than the catalogue, so that its nodes report their full replica
/// metadata.
async fn lock(ctx: &Context, row: &Volume, observed: &Observations) -> Result<()> {
    let Some((_, view)) = observed.ahead_of(&row.row) else {
        let title = format!("volume {} is not locked; there is nothing to adopt", row.name);
        return Err(OperationError::coded("state", title, "", ""));
    };
    let reported = vec![(row.row.volume, view)];
    ctx.propose(Action::MarkUnverified { reported }).await??;
    Ok(())
}

fn refusal(name: &str, row: Option<&Volume>, error: &AdoptError) -> OperationError {
    let remedy = match (error, row) {
        (AdoptError::NoInSyncReplica, Some(_)) => format!(
            "bring the nodes and pools that hold its replicas online; if the volume was deleted after the \
             backup: storctl volume delete {name}"
        ),
        (AdoptError::NoInSyncReplica, None) => {
            "register the nodes and create the pools that hold its replicas; storctl pool check lists \
             the volumes that were found"
                .to_owned()
        }
        (AdoptError::DuplicateReplica { .. }, _) => {
            "one of the two replicas was copied outside of Stor: move the directory of that duplicate out \
             of its pool"
                .to_owned()
        }
        (AdoptError::TooManyReplicas(_), _) => {
            "move the directories of the replicas that are not needed out of their pools".to_owned()
        }
    };
    OperationError::coded(
        "catalogue-behind",
        format!("cannot adopt volume {name}"),
        format!("{error}."),
        remedy,
    )
}
