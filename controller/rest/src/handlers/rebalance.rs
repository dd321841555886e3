//! Rebalancing: its plan, and starting and cancelling it.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::maintenance::{Rebalance, RebalanceSpec, ReplicaMove};
use stor_api::problem::Problem;
use stor_api::size;
use stor_catalogue::{Action, load};
use stor_cluster::cluster::Context;
use stor_cluster::placement::rebalance::Move;
use stor_cluster::reconcile;

use crate::extract::{Body, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, plan};

/// Replicas that move at a time, unless the request says otherwise.
const DEFAULT_MAX_MOVES: u32 = 4;
/// The most that a request may ask for: as many as a drain moves.
const MAX_MOVES: u32 = 16;
/// A plan shows at most this many moves.
const MAX_SHOWN: usize = 1000;

/// The moves that would even out the pools, and whether a rebalance is running.
#[utoipa::path(get, path = "/api/v1/rebalance", operation_id = "rebalance_get", tag = "pools",
    responses((status = 200, body = Rebalance), (status = "default", body = Problem)))]
pub(super) async fn get(Extension(ctx): Extension<Context>, _: Params<Nothing>) -> Answer {
    Ok(Json(state(&ctx).await?).into_response())
}

/// Even out the pools by moving replicas, a few at a time. The number of replicas in sync never falls.
#[utoipa::path(post, path = "/api/v1/rebalance", operation_id = "rebalance_start", tag = "pools",
    params(Manner), request_body = RebalanceSpec,
    responses((status = 202, body = Rebalance, description = "Done when it is not running any more"),
        (status = 200, body = Rebalance, description = "The pools are even already"),
        (status = "default", body = Problem)))]
pub(super) async fn start(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<RebalanceSpec>,
) -> Answer {
    let max_moves = spec.max_moves.unwrap_or(DEFAULT_MAX_MOVES);
    if !(1..=MAX_MOVES).contains(&max_moves) {
        return Err(Failure::invalid(format!(
            "{max_moves} moves at a time are not possible; allowed are 1 to {MAX_MOVES}"
        )));
    }
    let action = Action::StartRebalance { max_moves };
    // Keeps the command out of the log while an older controller could not decode it.
    ctx.look().await?.check(&action).await??;
    let state = state(&ctx).await?;
    if manner.dry_run {
        return Ok(plan(state.planned.iter().map(step).collect(), Vec::new()));
    }
    if state.planned.is_empty() && !state.running {
        return Ok(Json(state).into_response());
    }
    ctx.propose(action).await??;
    let started = Rebalance {
        running: true,
        ..state
    };
    Ok((StatusCode::ACCEPTED, Json(started)).into_response())
}

/// Stop the rebalance. Moves that have started are completed.
#[utoipa::path(delete, path = "/api/v1/rebalance", operation_id = "rebalance_cancel", tag = "pools", params(Manner),
    responses((status = 200, body = Rebalance), (status = "default", body = Problem)))]
pub(super) async fn cancel(Extension(ctx): Extension<Context>, Params(manner): Params<Manner>) -> Answer {
    let action = Action::EndRebalance { finished: false };
    ctx.look().await?.check(&action).await??;
    change(
        &ctx,
        manner,
        action,
        "stop the rebalance".to_owned(),
        async |_| Ok(Json(state(&ctx).await?).into_response()),
    )
    .await
}

async fn state(ctx: &Context) -> Result<Rebalance, Failure> {
    let mut look = ctx.look().await?;
    let plan = reconcile::plan_rebalance(&mut look, MAX_SHOWN).await?;
    Ok(Rebalance {
        running: load::rebalance(look.rows()).await?.is_some(),
        moving: plan.moving.into_iter().map(shown).collect(),
        planned: plan.planned.into_iter().map(|(one, _)| shown(one)).collect(),
    })
}

fn shown(one: Move) -> ReplicaMove {
    ReplicaMove {
        volume: one.name,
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
        one.volume,
        size::format(one.bytes),
        one.from_node,
        one.from_pool,
        one.to_node,
        one.to_pool
    )
}
