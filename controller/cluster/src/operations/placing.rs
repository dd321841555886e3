//! The inputs of a placement, and its verdicts as the caller may see them.

use stor_api::objects::PlacementVerdict;
use stor_catalogue::{load, tenant};
use tokio::sync::watch;

use super::{Explanation, OperationError, Result};
use crate::cluster::{Context, Look};
use crate::placement::{self, Verdict};

/// The nodes and pools that a placement chooses from.
pub(super) async fn inventory(look: &mut Look) -> Result<Vec<placement::Node>> {
    let nodes = load::nodes(look.rows()).await?;
    let pools = load::pools(look.rows()).await?;
    let tenants = tenant::all(look.rows()).await?;
    Ok(placement::nodes(&nodes, &pools, &tenants, &look.seen))
}

/// The verdicts that the caller may see: a tenant does not learn of pools that are closed to it.
pub(super) fn visible(look: &Look, verdicts: Vec<Verdict>) -> Vec<PlacementVerdict> {
    verdicts
        .into_iter()
        .filter(|verdict| look.tenant().is_none() || verdict.reason != placement::CLOSED)
        .map(|verdict| PlacementVerdict {
            node: verdict.node,
            pool: verdict.pool,
            chosen: verdict.chosen,
            reason: verdict.reason,
        })
        .collect()
}

/// A failed placement. Its detail repeats the verdicts in one sentence, for clients that show no table.
pub(super) fn no_placement(
    look: &Look,
    title: String,
    remedy: &str,
    verdicts: Vec<Verdict>,
) -> OperationError {
    let no_nodes = verdicts.is_empty();
    let verdicts = visible(look, verdicts);
    let detail = if no_nodes {
        "No node is registered.".to_owned()
    } else {
        let each = verdicts
            .iter()
            .map(|verdict| format!("{}: {}", verdict.node, verdict.reason));
        format!("{}.", each.collect::<Vec<_>>().join("; "))
    };
    OperationError::NoPlacement(Explanation::boxed(title, detail, remedy), verdicts)
}

/// Returns `error`, unless a placement failed while a new leader still waits for nodes to connect. In that case
/// it waits for the next report, and the caller tries again.
pub(super) async fn retry_if_nodes_may_connect(
    ctx: &Context,
    look: Look,
    reports: &mut watch::Receiver<u64>,
    error: OperationError,
) -> Result<()> {
    // The read transaction must not stay open during the wait.
    let seen = look.end();
    if matches!(error, OperationError::NoPlacement(..)) && ctx.cluster().may_still_come(&seen, reports).await
    {
        return Ok(());
    }
    Err(error)
}
