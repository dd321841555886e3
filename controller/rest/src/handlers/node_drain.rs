//! Nodes that are emptied: drained while they are there, replaced when they are gone.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::Node;
use stor_api::problem::Problem;
use stor_catalogue::command::Leaving;
use stor_catalogue::snapshot::{self, Which};
use stor_catalogue::{Action, load};
use stor_cluster::cluster::Context;
use stor_cluster::placement::evacuation;
use stor_cluster::reconcile;

use super::nodes::show_node;
use crate::extract::{At, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, plan};

/// Empty a node: nothing new is placed there, each of its replicas gets another in its place and goes when that one is
/// in sync. With `dry_run`: what is left to be done, also of a drain that is under way.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/drain", operation_id = "nodes_drain", tag = "nodes",
    params(("node" = String, Path), Manner),
    responses((status = 202, body = Node, description = "Empty when no volume has a replica there any more"),
        (status = "default", body = Problem)))]
pub(super) async fn drain(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    empty(&ctx, name, manner, Leaving::Drain).await
}

/// Declare a node that is not connected gone for good: its replicas are replaced at once. If it comes back, it removes
/// what is not wanted any more.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/lost", operation_id = "nodes_lost", tag = "nodes",
    params(("node" = String, Path), Manner),
    responses((status = 202, body = Node), (status = "default", body = Problem)))]
pub(super) async fn lost(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    if ctx.look().await?.end().online(&name) {
        let title = format!("node {name} is connected");
        return Err(Failure::conflict("state", title)
            .because("Only a node that is gone is lost.")
            .remedy(format!("move its replicas away: storctl node drain {name}")));
    }
    empty(&ctx, name, manner, Leaving::Lost).await
}

async fn empty(ctx: &Context, name: String, manner: Manner, how: Leaving) -> Answer {
    if manner.dry_run {
        let mut look = ctx.look().await?;
        let found = load::node(look.rows(), &name).await?;
        let node = found.ok_or_else(|| Failure::not_found(format!("node {name}")))?;
        let lost = how == Leaving::Lost;
        let empty = [evacuation::Empty {
            node: node.name,
            lost,
        }];
        let failures = reconcile::failures(ctx.cluster(), &mut look).await?;
        let steps = reconcile::plan_emptying(&mut look, &empty, &failures).await?;
        let mut steps: Vec<String> = steps.iter().filter(|step| step.node == name).map(told).collect();
        let held = snapshot::snapshots(look.rows(), Which::At(&name, None)).await?;
        steps.extend(held.iter().map(|one| {
            let title = one.title();
            format!(
                "remove the copy of snapshot {title} on {name} when every replica of its volume has its own"
            )
        }));
        return Ok(plan(steps, Vec::new()));
    }
    let action = Action::EmptyNode {
        name: name.clone(),
        leaving: Some(how),
    };
    ctx.propose(action).await??;
    show_node(ctx, &name, StatusCode::ACCEPTED).await
}

fn told(step: &evacuation::Step) -> String {
    let evacuation::Step {
        volume, node, fate, ..
    } = step;
    match fate {
        evacuation::Fate::Replace(_, to, pool) => {
            format!("move the replica of volume {volume} from {node} to {to} (pool {pool})")
        }
        evacuation::Fate::UnderWay(what) => format!("go on with volume {volume}: {what}"),
        evacuation::Fate::Leaving => format!("go on with volume {volume}: its engine lets the replica go"),
        evacuation::Fate::Kept(why) => format!("keep the replica of volume {volume} on {node}: {why}"),
        evacuation::Fate::GiveUp(_) => {
            format!("give the unfinished replica of volume {volume} on {node} up, and make it elsewhere")
        }
        evacuation::Fate::Stuck(why) => {
            format!("leave the replica of volume {volume} on {node}, which can't be moved: {why}")
        }
    }
}

/// Let a node hold replicas again. What moved away stays where it is; what is under way is completed.
#[utoipa::path(post, path = "/api/v1/nodes/{node}/undrain", operation_id = "nodes_undrain", tag = "nodes",
    params(("node" = String, Path), Manner),
    responses((status = 200, body = Node), (status = "default", body = Problem)))]
pub(super) async fn undrain(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let action = Action::EmptyNode {
        name: name.clone(),
        leaving: None,
    };
    let step = format!("let node {name} hold replicas again");
    crate::response::change(&ctx, manner, action, step, |_| {
        show_node(&ctx, &name, StatusCode::OK)
    })
    .await
}
