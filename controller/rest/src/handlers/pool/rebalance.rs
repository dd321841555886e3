//! Handlers for planning, starting and cancelling a rebalance.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::maintenance::{Rebalance, RebalanceSpec, ReplicaMove};
use stor_api::problem::Problem;
use stor_api::size;
use stor_catalogue::{Action, cluster};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::{Done, Draft, submit};
use stor_cluster::reconcile;
use stor_decisions::placement::rebalance::{Move, Plan};

use crate::extract::{Body, MutationOptions, NoParams, Params};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, dry_run};

/// Default number of concurrent replica moves.
const DEFAULT_MAX_MOVES: u32 = 4;
/// Maximum number of concurrent moves that a request may set. A drain uses the same number.
const MAX_MOVES: u32 = 16;
/// Maximum number of moves listed in a plan.
const MAX_LISTED_MOVES: usize = 1000;

/// Get the moves that would balance the pools, and whether a rebalance is running.
#[utoipa::path(get, path = "/api/v1/rebalance", operation_id = "rebalance_get", tag = "pools",
    responses((status = 200, body = Rebalance), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    _: Params<NoParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let plan = reconcile::show_rebalance(ctx.cluster(), &mut view, MAX_LISTED_MOVES).await?;
    Ok(Json(describe(&mut view, plan).await?).into_response())
}

/// Start a rebalance, which evens out pool usage by moving a few replicas at a time. The number of in-sync
/// replicas never decreases.
#[utoipa::path(post, path = "/api/v1/rebalance", operation_id = "rebalance_start", tag = "pools",
    params(MutationOptions), request_body = RebalanceSpec,
    responses((status = 202, body = Rebalance, description = "The rebalance has finished when it is no longer running"),
        (status = 200, body = Rebalance, description = "The pools are already balanced"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn start(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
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
    if let Done::Planned(plan) = submit(&ctx, options.into(), draft).await? {
        return Ok(dry_run(&plan));
    }
    if is_balanced {
        return Ok(Json(state).into_response());
    }
    let started = Rebalance {
        running: true,
        ..state
    };
    Ok((StatusCode::ACCEPTED, Json(started)).into_response())
}

/// Stop the rebalance. Moves that have started are completed.
#[utoipa::path(delete, path = "/api/v1/rebalance", operation_id = "rebalance_cancel", tag = "pools", params(MutationOptions),
    responses((status = 200, body = Rebalance), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn cancel(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let action = Action::EndRebalance { finished: false };
    change(
        &ctx,
        options,
        action,
        "stop the rebalance".to_owned(),
        async |_| Ok(Json(state(&ctx).await?).into_response()),
    )
    .await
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
