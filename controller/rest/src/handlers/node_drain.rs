//! Handlers for node evacuation: draining an online node, and rebuilding the replicas of a lost one.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::NodeDetails;
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::node::{self, EvacuateNode, EvacuationMode};
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::target;
use stor_cluster::reconcile;
use stor_decisions::placement::evacuation;

use super::nodes::show_node;
use crate::extract::{MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, plan_with_loss};

/// Drain a node.
///
/// No new replicas are placed on the node. Each of its replicas is removed once a replacement on another node
/// is in sync. With `dry_run`, returns the remaining steps, also for a drain that is already in progress.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/drain", operation_id = "nodes_drain", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 202, body = NodeDetails, description = "The drain has finished when no replica and no target is listed for the node"),
        (status = "default", body = Problem)))]
pub(super) async fn drain(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    evacuate(&ctx, name, options, EvacuationMode::Drain).await
}

/// Declare an offline node permanently lost.
///
/// Its replicas are rebuilt on other nodes immediately. If the node reconnects, it deletes the replicas that
/// are no longer needed.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/lost", operation_id = "nodes_lost", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 202, body = NodeDetails), (status = "default", body = Problem)))]
pub(super) async fn lost(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    if ctx.read_view().await?.end().online(&name) {
        let title = format!("node {name} is connected");
        return Err(Failure::conflict("state", title)
            .because("Only an offline node can be declared lost.")
            .remedy(format!(
                "to move its replicas to other nodes, run: storctl node drain {name}"
            )));
    }
    evacuate(&ctx, name, options, EvacuationMode::Lost).await
}

async fn evacuate(
    ctx: &Context,
    name: String,
    options: MutationOptions,
    cause: EvacuationMode,
) -> HandlerResult {
    if options.dry_run {
        let mut view = ctx.read_view().await?;
        let found = node::node(view.rows(), &name).await?;
        let node = found.ok_or_else(|| Failure::not_found(Kind::Node, &name))?;
        let lost = cause == EvacuationMode::Lost;
        let targets = [evacuation::EvacuatedNode {
            node: node.name,
            lost,
        }];
        let failures = reconcile::failures(ctx.cluster(), &mut view).await?;
        let steps = reconcile::plan_evacuation(&mut view, &targets, &failures).await?;
        let mut steps: Vec<String> = steps
            .iter()
            .filter(|step| step.node == name)
            .map(describe_step)
            .collect();
        let snapshots = snapshot::snapshots(view.rows(), SnapshotFilter::StoredOn(&name, None)).await?;
        steps.extend(snapshots.iter().map(|one| {
            let title = one.full_name();
            format!(
                "remove the replica of snapshot {title} on {name} once every replica of the volume has the \
                 snapshot"
            )
        }));
        let targets = target::summaries_of(&mut view, Some(&name)).await?;
        steps.extend(targets.iter().map(|one| match one.standby.first() {
            _ if one.gateway.as_ref() != Some(&name) => {
                format!("wait until target {} serves again: {}", one.name, one.reason)
            }
            Some(next) => format!("move target {} from {name} to {next}", one.name),
            None => format!(
                "leave target {} on {name} because it cannot be moved: {}",
                one.name, one.reason
            ),
        }));
        let loss = format!("The replicas on node {name} will be given up, and rebuilt from the others.");
        return Ok(plan_with_loss(steps, lost.then_some(loss)));
    }
    let action = Action::EvacuateNode(EvacuateNode {
        name: name.clone(),
        mode: Some(cause),
    });
    ctx.propose(action).await??;
    show_node(ctx, &name, StatusCode::ACCEPTED).await
}

fn describe_step(step: &evacuation::Step) -> String {
    let evacuation::Step {
        volume, node, action, ..
    } = step;
    match action {
        evacuation::EvacuationAction::Replace(_, to, pool) => {
            format!("move the replica of volume {volume} from {node} to {to} (pool {pool})")
        }
        evacuation::EvacuationAction::InProgress(progress) => {
            format!("continue with volume {volume}: {progress}")
        }
        evacuation::EvacuationAction::PendingRemoval => {
            format!("continue with volume {volume}: its engine is removing the replica")
        }
        evacuation::EvacuationAction::Kept(reason) => {
            format!("keep the replica of volume {volume} on {node}: {reason}")
        }
        evacuation::EvacuationAction::Abandon(_) => {
            format!(
                "abandon the incomplete replica of volume {volume} on {node} and create it on another node"
            )
        }
        evacuation::EvacuationAction::Blocked(reason) => {
            format!("leave the replica of volume {volume} on {node} because it cannot be moved: {reason}")
        }
    }
}

/// Allow replicas on a drained node again. Replicas that have moved stay where they are, and moves in
/// progress are completed.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/undrain", operation_id = "nodes_undrain", tag = "nodes",
    params(("node" = String, Path), MutationOptions),
    responses((status = 200, body = NodeDetails), (status = "default", body = Problem)))]
pub(super) async fn undrain(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let action = Action::EvacuateNode(EvacuateNode {
        name: name.clone(),
        mode: None,
    });
    let step = format!("allow replicas on node {name} again");
    crate::response::change(&ctx, options, action, step, |_| {
        show_node(&ctx, &name, StatusCode::OK)
    })
    .await
}
