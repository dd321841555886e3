//! Handlers for the cluster status and the consistency findings.

use axum::Json;
use axum::response::IntoResponse;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_catalogue::{cluster, cluster_name, node, snapshot};
use stor_cluster::reconcile::status::summarize;
use stor_decisions::status;

use crate::extract::{List, Plain};
use crate::handlers::access::tenants::require_tenant;
use crate::response::{HandlerResult, paginate};

pub(super) async fn status(Plain(ctx): Plain) -> HandlerResult {
    let mut triage = ctx.cluster().triage(ctx.read_view().await?).await?;
    let status = if let Some(tenant) = ctx.tenant() {
        let view = &mut triage.view;
        let id = cluster::cluster_id(view.rows())
            .await?
            .unwrap_or_default()
            .to_string();
        let total = require_tenant(view, tenant).await?.volumes;
        let mut rows = volume::volumes(view.rows(), &triage.notable).await?;
        rows.retain(|row| view.may_see(row.spec.tenant.as_ref()));
        let mut status = status::tenant_status(id, &rows, total, &view.observations);
        status.cluster_name = cluster_name::own(view.rows()).await?;
        status
    } else {
        summarize(ctx.cluster(), &mut triage).await?.0
    };
    Ok(Json(status).into_response())
}

pub(super) async fn differences(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let nodes = node::nodes(view.rows()).await?;
    let mut volumes = volume::volumes_matching(view.rows(), VolumeFilter::All).await?;
    // A replica may be as large as the target of any resize, including a cancelled one.
    let cancelled = volume::cancelled_sizes(view.rows()).await?;
    for volume in &mut volumes {
        volume.grow_to = volume.grow_to.max(cancelled.get(&volume.name).copied());
    }
    let snapshots = snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::All).await?;
    let found = status::consistency_findings(&nodes, &volumes, &snapshots, &view.observations);
    Ok(paginate(found, &list, status::sort_key))
}
