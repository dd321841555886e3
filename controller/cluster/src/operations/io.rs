//! The report on live I/O, restricted to what the caller may see.

use std::collections::BTreeSet;

use stor_api::objects::{ClusterHistory, IoReport, Pool};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_catalogue::{node, tenant};
use stor_decisions::status;

use super::lookup::require_volume;
use super::{OperationError, Result};
use crate::cluster::Context;

/// Reports the I/O of one volume, of one tenant, or of all that the caller may see. Lists at most `limit` volumes, nodes
/// and pools.
pub async fn report(
    ctx: &Context,
    (volume, tenant): (Option<&str>, Option<&str>),
    limit: usize,
) -> Result<IoReport> {
    let mut view = ctx.read_view().await?;
    if let Some(name) = tenant {
        let found = tenant::tenant(view.rows(), name)
            .await?
            .filter(|row| view.may_see(Some(&row.spec.name)));
        found.ok_or_else(|| OperationError::not_found(Kind::Tenant, name))?;
    }
    let tenant = tenant.or(ctx.tenant());
    let rows = match (volume, tenant) {
        (Some(name), _) => vec![require_volume(&mut view, name).await?],
        (None, Some(tenant)) => volume::volumes_matching(view.rows(), VolumeFilter::Tenant(tenant)).await?,
        (None, None) => {
            // Idle volumes and nodes are listed by name, so only the first ones can be in the report.
            let mut rows =
                volume::volumes_matching(view.rows(), VolumeFilter::FirstInUse(limit as u64)).await?;
            let mut active = ctx.cluster().io_history().active_volumes();
            for row in &rows {
                active.remove(&row.row.volume);
            }
            let active: Vec<String> = active.iter().map(ToString::to_string).collect();
            rows.extend(volume::volumes(view.rows(), &active).await?);
            rows
        }
    };
    let nodes = node::nodes(view.rows()).await?;
    let visible = nodes.iter().filter(|node| view.may_see(node.tenant.as_ref()));
    let visible: BTreeSet<&str> = visible.map(|node| node.name.as_str()).collect();
    let whole_cluster = volume.is_none() && tenant.is_none();
    let history = ctx.cluster().io_history();
    let mut report = history.report(&rows, whole_cluster, |node| visible.contains(node), limit);
    if whole_cluster {
        report.pools = status::pool_loads(&view.observations, limit);
    }
    Ok(report)
}

/// Reports the last 24 hours of the whole cluster.
pub async fn history(ctx: &Context) -> Result<ClusterHistory> {
    // Only the current leader has the history.
    ctx.read_view().await?;
    Ok(ctx.cluster().io_history().day.report())
}

/// Seconds until a pool is full at its recent growth rate.
pub fn full_in_seconds(ctx: &Context, pool: &Pool) -> Option<u64> {
    ctx.cluster()
        .io_history()
        .day
        .full_in_seconds(pool, jiff::Timestamp::now())
}
