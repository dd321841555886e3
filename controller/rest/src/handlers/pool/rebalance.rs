//! Handlers for planning, starting and cancelling a rebalance.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::maintenance::{Rebalance, RebalanceSpec, ReplicaMove};
use stor_api::size;
use stor_catalogue::{Action, cluster};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::{Draft, submit};
use stor_cluster::reconcile;
use stor_decisions::placement::rebalance::{Move, Plan};

use crate::extract::{Body, Mutation, Plain};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change};

/// Default number of concurrent replica moves.
const DEFAULT_MAX_MOVES: u32 = 4;
/// Maximum number of concurrent moves that a request may set. A drain uses the same number.
const MAX_MOVES: u32 = 16;
/// Maximum number of moves listed in a plan.
const MAX_LISTED_MOVES: usize = 1000;

pub(super) async fn get(Plain(ctx): Plain) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let plan = reconcile::show_rebalance(ctx.cluster(), &mut view, MAX_LISTED_MOVES).await?;
    Ok(Json(describe(&mut view, plan).await?).into_response())
}

pub(super) async fn start(
    Mutation(ctx, options): Mutation,
    Body(spec): Body<RebalanceSpec>,
) -> HandlerResult {
    let max_moves = spec.max_moves.unwrap_or(DEFAULT_MAX_MOVES);
    if !(1..=MAX_MOVES).contains(&max_moves) {
        return Err(Failure::invalid(format!(
            "invalid number of concurrent moves {max_moves}: it must be between 1 and {MAX_MOVES}"
        )));
    }
    let action = Action::StartRebalance { max_moves };
    // A dry run and a balanced cluster propose nothing, but report the same rejections.
    ctx.read_view().await?.check(&action).await??;
    let state = state(&ctx).await?;
    let steps = state.planned.iter().map(step).collect();
    let is_balanced = state.planned.is_empty() && !state.running;
    let draft = if is_balanced {
        Draft::unchanged()
    } else {
        Draft::new(action, steps).continuing()
    };
    applied(submit(&ctx, options, draft).await?)?;
    if is_balanced {
        return Ok(Json(state).into_response());
    }
    let started = Rebalance {
        running: true,
        ..state
    };
    Ok((StatusCode::ACCEPTED, Json(started)).into_response())
}

pub(super) async fn cancel(Mutation(ctx, options): Mutation) -> HandlerResult {
    let action = Action::EndRebalance { finished: false };
    change(&ctx, options, action, "stop the rebalance".to_owned()).await?;
    Ok(Json(state(&ctx).await?).into_response())
}

async fn state(ctx: &Context) -> Result<Rebalance, Failure> {
    let mut view = ctx.read_view().await?;
    let plan = reconcile::plan_rebalance(&mut view, MAX_LISTED_MOVES).await?;
    describe(&mut view, plan).await
}

async fn describe(view: &mut ReadView, plan: Plan) -> Result<Rebalance, Failure> {
    Ok(Rebalance {
        running: cluster::rebalance(view.rows()).await?.is_some(),
        moving: plan.moving.into_iter().map(to_api).collect(),
        planned: plan.planned.into_iter().map(|(one, _)| to_api(one)).collect(),
    })
}

fn to_api(one: Move) -> ReplicaMove {
    ReplicaMove {
        volume: one.name,
        claim: one.claim,
        from_node: one.from.0,
        from_pool: one.from.1,
        to_node: one.to.0,
        to_pool: one.to.1,
        bytes: one.bytes,
    }
}

fn step(one: &ReplicaMove) -> String {
    format!(
        "move the replica of volume {} ({}) from {} (pool {}) to {} (pool {})",
        stor_api::kubernetes::label(&one.volume, one.claim.as_deref()),
        size::format(one.bytes),
        one.from_node,
        one.from_pool,
        one.to_node,
        one.to_pool
    )
}
