//! The drain of a node, and the declaration that one is lost.

use stor_catalogue::Action;
use stor_catalogue::node::{self, EvacuateNode, EvacuationMode};
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_decisions::placement::evacuation;

use crate::cluster::{Cluster, Context, ReadView};
use crate::operations::nodes::evacuation_plan::{failures, plan_evacuation};
use crate::operations::{Draft, OperationError, Options, Result, Running, run, target};

/// Starts to move or rebuild all replicas of a node elsewhere.
pub fn evacuate<'a>(ctx: &'a Context, name: &'a str, mode: EvacuationMode, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(async move {
            let view = attempt.view().await?;
            if mode == EvacuationMode::Lost && view.observations.online(name) {
                return Err(OperationError::coded(
                    "state",
                    format!("node {name} is connected"),
                    "Only an offline node can be declared lost.",
                    format!("to move its replicas to other nodes, run: storctl node drain {name}"),
                ));
            }
            // The steps place every replica of the node, and only a plan shows them.
            let steps = if options.dry_run {
                steps(ctx.cluster(), view, name, mode).await?
            } else {
                Vec::new()
            };
            let (name, mode) = (name.to_owned(), Some(mode));
            Ok(Draft::new(Action::EvacuateNode(EvacuateNode { name, mode }), steps).continuing())
        })
    })
}

async fn steps(
    cluster: &Cluster,
    view: &mut ReadView,
    name: &str,
    mode: EvacuationMode,
) -> Result<Vec<String>> {
    let found = node::node(view.rows(), name).await?;
    let node = found.ok_or_else(|| OperationError::not_found(Kind::Node, name))?;
    let lost = mode == EvacuationMode::Lost;
    let targets = [evacuation::EvacuatedNode {
        node: node.name,
        lost,
    }];
    let failures = failures(cluster, view).await?;
    let steps = plan_evacuation(view, &targets, &failures).await?;
    let mut steps: Vec<String> = steps
        .iter()
        .filter(|step| step.node == name)
        .map(describe_step)
        .collect();
    let snapshots = snapshot::snapshots(view.rows(), SnapshotFilter::StoredOn(name, None)).await?;
    steps.extend(snapshots.iter().map(|one| {
        let title = one.full_name();
        format!(
            "remove the replica of snapshot {title} on {name} once every replica of the volume has the \
                 snapshot"
        )
    }));
    let targets = target::summaries_of(view, Some(name)).await?;
    steps.extend(targets.iter().map(|one| match one.standby.first() {
        _ if one.gateway.as_deref() != Some(name) => {
            format!("wait until target {} serves again: {}", one.name, one.reason)
        }
        Some(next) => format!("move target {} from {name} to {next}", one.name),
        None => format!(
            "leave target {} on {name} because it cannot be moved: {}",
            one.name, one.reason
        ),
    }));
    Ok(steps)
}

fn describe_step(step: &evacuation::Step) -> String {
    let evacuation::Step {
        label: volume,
        node,
        action,
        ..
    } = step;
    match action {
        evacuation::EvacuationAction::Replace(_, to, pool) => {
            format!("move the replica of volume {volume} from {node} to {to} (pool {pool})")
        }
        evacuation::EvacuationAction::InProgress(progress) => {
            format!("continue with volume {volume}: {progress}")
        }
        evacuation::EvacuationAction::Follows(first) => {
            format!(
                "move the replica of volume {volume} from {node} after that of {first}, to share its blocks"
            )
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
        evacuation::EvacuationAction::Redirect(_) => {
            format!(
                "replace the replica of volume {volume} on {node} by the one that is being moved, and keep its source"
            )
        }
        evacuation::EvacuationAction::GiveWay(_) => {
            format!(
                "give up the replica of the deleted volume {volume} on {node}, because no other node can take it"
            )
        }
        evacuation::EvacuationAction::Blocked(reason) => {
            format!("leave the replica of volume {volume} on {node} because it cannot be moved: {reason}")
        }
    }
}
