//! Handler for starting delayed resyncs.

use axum::Extension;
use stor_api::objects::Plan;
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::replicas::resync::start_now;

use crate::extract::{MutationOptions, Params, PathParams};
use crate::response::{HandlerResult, plan};

/// Start the resyncs that are delayed after repeated failures. The response has one step for each.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/resync", operation_id = "volumes_resync", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Plan), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn start(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let nodes = start_now(&ctx, &name, options.dry_run).await?;
    let step = |node| format!("start the resync of the replica of volume {name} on {node}");
    Ok(plan(nodes.iter().map(step).collect()))
}
