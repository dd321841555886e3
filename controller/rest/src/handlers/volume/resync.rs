//! Handler for starting delayed resyncs.

use stor_cluster::operations::replicas::resync::start_now;

use crate::extract::Change;
use crate::response::{HandlerResult, plan};

pub(super) async fn start(Change(ctx, name, options, _): Change) -> HandlerResult {
    let nodes = start_now(&ctx, &name, options.dry_run).await?;
    let step = |node| format!("start the resync of the replica of volume {name} on {node}");
    Ok(plan(nodes.iter().map(step).collect()))
}
