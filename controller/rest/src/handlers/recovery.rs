//! Handlers for the catalogue's metadata and for adopting volumes whose data is newer than the catalogue.

use std::str::FromStr;
use std::time::Duration;

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::name;
use stor_api::objects::{AdoptionRequest, CatalogueInfo, VolumeDetails};
use stor_api::problem::Problem;
use stor_catalogue::node::{self, Node};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, cluster};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::accept_rollback::{OlderData, older_data};
use stor_cluster::operations::lookup::require_volume;
use stor_decisions::recovery::{self, AdoptError, AdoptionPlan, Findings, RecoveryStatus};
use stor_decisions::status;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use crate::extract::{Body, MutationOptions, NoParams, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, object, plan_with_loss};

/// How long an adoption waits for the nodes to report the replicas of a volume that was just locked.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval while waiting for those reports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Get the identity and the last applied log index of the leader's catalogue.
#[utoipa::path(get, path = "/api/v1/catalogue", operation_id = "catalogue_get", tag = "cluster",
    responses((status = 200, body = CatalogueInfo), (status = "default", body = Problem)))]
pub(super) async fn catalogue(Extension(ctx): Extension<Context>, _: Params<NoParams>) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let (Some(id), Some(history)) = (
        cluster::cluster_id(view.rows()).await?,
        stor_catalogue::recovery::timeline(view.rows()).await?,
    ) else {
        return Err(Failure::no_leader());
    };
    let info = CatalogueInfo {
        cluster_id: id.to_string(),
        history: history.id.to_string(),
        generation: history.generation,
        restored: history.restored.as_ref().map(ToString::to_string),
        // The index is published once its rows are readable, so it is not older than the rows that were read.
        applied: *ctx.cluster().raft.applied().borrow(),
    };
    Ok(Json(info).into_response())
}

/// Collects the nodes' reports for the catalogue's current timeline.
async fn findings<'a>(
    view: &mut ReadView,
    nodes: &'a mut Vec<Node>,
    observed: &'a stor_decisions::observed::Observations,
) -> Result<Findings<'a>, Failure> {
    *nodes = node::nodes(view.rows()).await?;
    let timeline = stor_catalogue::recovery::timeline(view.rows()).await?;
    let id = timeline
        .map(|timeline| timeline.id.to_string())
        .unwrap_or_default();
    Ok(Findings::of(nodes, observed, &id))
}

/// Returns true if a possibly stale volume has no data left that could be lost.
pub(super) async fn has_no_data(view: &mut ReadView, row: &Volume) -> Result<bool, Failure> {
    if !row.maybe_stale {
        return Ok(false);
    }
    let (observed, mut nodes) = (view.observations.clone(), Vec::new());
    let findings = findings(view, &mut nodes, &observed).await?;
    Ok(recovery::recovery_status(row, &findings) == RecoveryStatus::Deleted)
}

/// Adopt a volume: update the catalogue to match the state that the volume's replicas report.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/adopt", operation_id = "volumes_adopt", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = AdoptionRequest,
    responses((status = 200, body = VolumeDetails), (status = "default", body = Problem)))]
pub(super) async fn adopt(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<AdoptionRequest>,
) -> HandlerResult {
    let force = spec.force || options.force;
    stor_cluster::operations::volume_format::check(spec.sector_size, spec.wrapped_key.clone())?;
    let deadline = tokio::time::Instant::now() + REPORT_TIMEOUT;
    loop {
        let mut view = ctx.read_view().await?;
        let (id, row) = resolve_volume(&mut view, &name, spec.id.as_deref()).await?;
        if let Some(row) = row.as_ref().filter(|row| !row.maybe_stale) {
            let observed = view.end();
            if let Some(older) = older_data(&ctx, row).await? {
                return adopt_older(&ctx, &name, older, force, options.dry_run).await;
            }
            lock(&ctx, row, observed).await?;
            continue;
        }
        let (observed, mut nodes) = (view.observations.clone(), Vec::new());
        let findings = findings(&mut view, &mut nodes, &observed).await?;
        let planned = recovery::adoption(id, &name, row.as_ref(), &findings);
        let should_wait = match &planned {
            Ok(adopting) => !adopting.risks.is_empty() && !ctx.cluster().grace_period_over(),
            Err(_) => !findings
                .replicas(id)
                .iter()
                .any(|found| found.report.stored.is_some()),
        };
        drop(view);
        if should_wait && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let mut adopting = planned.map_err(|error| adoption_failure(&name, row.as_ref(), &error))?;
        adopting.adoption.tenant.clone_from(&spec.tenant);
        let key = spec.wrapped_key.as_deref();
        let chosen = match &row {
            Some(row) => adopting.choose_key(row, &findings, key),
            None => adopting.choose_format(&findings, spec.sector_size, key),
        };
        chosen.map_err(|error| {
            Failure::conflict("state", format!("cannot adopt volume {name}")).because(error.to_string())
        })?;
        return apply_adoption(&ctx, &name, adopting, force, options.dry_run).await;
    }
}

/// Adopts a volume from a stale or rolled-back replica, accepting the loss of the later writes.
async fn adopt_older(
    ctx: &Context,
    name: &str,
    OlderData { action, node, loss }: OlderData,
    force: bool,
    dry_run: bool,
) -> HandlerResult {
    if dry_run {
        let force_note = if force {
            ""
        } else {
            "be rejected without --force, or "
        };
        let steps = vec![
            format!("adopt volume {name} from its replica on {node}, and rebuild the other replicas from it"),
            format!("{force_note}risk data loss: {loss}"),
        ];
        return Ok(plan_with_loss(
            steps,
            Some(format!("Volume {name} will lose its later writes.")),
        ));
    }
    if !force {
        return Err(
            Failure::conflict("state", format!("volume {name} would lose data: {loss}")).remedy(
                "bring an up-to-date replica online, or use --force to adopt the older data (the later \
                     writes are lost)",
            ),
        );
    }
    ctx.propose(action).await??;
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, name).await?;
    Ok(object(
        StatusCode::OK,
        row.row.revision,
        &status::volume_details(&row, &view.observations),
    ))
}

/// Resolves the request to a volume id, and returns the volume's catalogue row if it has one.
async fn resolve_volume(
    view: &mut ReadView,
    name: &str,
    id: Option<&str>,
) -> Result<(VolumeId, Option<Volume>), Failure> {
    let Some(id) = id else {
        let row = require_volume(view, name).await?;
        return Ok((row.row.volume, Some(row)));
    };
    name::check(name::Kind::Volume, name).map_err(Failure::invalid)?;
    let id = Uuid::from_str(id).map_err(|_| Failure::invalid("the id is not a valid volume id"))?;
    let row = volume::volume(view.rows(), VolumeId(id)).await?;
    if let Some(known) = row.as_ref().filter(|row| row.name != name) {
        let title = format!(
            "volume {id} is already in the catalogue under the name {}",
            known.name
        );
        return Err(Failure::conflict("exists", title).remedy(format!("storctl volume adopt {}", known.name)));
    }
    Ok((VolumeId(id), row))
}

/// Locks a volume whose replicas are newer than the catalogue, so that its nodes report their full replica
/// metadata.
async fn lock(
    ctx: &Context,
    row: &Volume,
    observed: stor_decisions::observed::Observations,
) -> Result<(), Failure> {
    let Some((_, view)) = observed.ahead_of(&row.row) else {
        let title = format!("volume {} is not locked; there is nothing to adopt", row.name);
        return Err(Failure::conflict("state", title));
    };
    let action = Action::MarkUnverified {
        reported: vec![(row.row.volume, view)],
    };
    ctx.propose(action).await??;
    Ok(())
}

fn adoption_failure(name: &str, row: Option<&Volume>, error: &AdoptError) -> Failure {
    let remedy = match (error, row) {
        (AdoptError::NoInSyncReplica, Some(_)) => format!(
            "bring the nodes and pools that hold its replicas online; if the volume was deleted after the \
             backup: storctl volume delete {name}"
        ),
        (AdoptError::NoInSyncReplica, None) => {
            "register the nodes and create the pools that hold its replicas, and upgrade \
             older satellites; storctl pool check lists the volumes that were found"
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
    Failure::conflict("catalogue-behind", format!("cannot adopt volume {name}"))
        .because(format!("{error}."))
        .remedy(remedy)
}

async fn apply_adoption(
    ctx: &Context,
    name: &str,
    planned: AdoptionPlan,
    force: bool,
    dry_run: bool,
) -> HandlerResult {
    let AdoptionPlan {
        adoption,
        mut steps,
        risks,
    } = planned;
    if dry_run {
        steps.extend(risks.iter().map(|risk| {
            let force_note = if force {
                ""
            } else {
                "be rejected without --force, or "
            };
            format!("{force_note}risk losing writes that are stored only on other replicas: {risk}")
        }));
        let loss = "Data stored only on other replicas will be lost.".to_owned();
        return Ok(plan_with_loss(steps, (!risks.is_empty()).then_some(loss)));
    }
    if !risks.is_empty() && !force {
        let detail = format!(
            "Newer data may exist in locations that could not be checked: {}.",
            risks.join("; ")
        );
        return Err(Failure::conflict(
            "catalogue-behind",
            format!("cannot adopt volume {name}: not all nodes that may hold newer data have reported"),
        )
        .because(detail)
        .remedy(
            "bring those nodes and their pools online and retry, or use --force to adopt without them \
             (writes stored only there are lost)",
        ));
    }
    ctx.propose(Action::AdoptVolume(adoption)).await??;
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, name).await?;
    Ok(object(
        StatusCode::OK,
        row.row.revision,
        &status::volume_details(&row, &view.observations),
    ))
}
