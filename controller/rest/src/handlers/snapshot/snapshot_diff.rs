//! Changed-block tracking for incremental backups: the allocated extents of a snapshot, or the extents that
//! differ between two snapshots of a volume.

use axum::Extension;
use axum::http::StatusCode;
use serde::Deserialize;
use stor_api::objects::{SnapshotBlocks, SnapshotPart};
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::require_snapshot;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::readers;
use stor_proto::satellite::FindChangedBlocks;
use stor_replication::ids::ReplicaId;

use crate::extract::{Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, object};

/// Query parameters of a block list request: the base snapshot and the start offset.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct BlockParams {
    /// Name of an earlier snapshot of the volume. Only extents that differ from it are listed. If absent, all
    /// allocated extents are listed.
    #[param(required = false)]
    since: Option<String>,
    /// Start offset in bytes. Pass `next` from the previous response.
    #[serde(default)]
    #[param(required = false)]
    from: u64,
}

pub(super) async fn blocks(
    Extension(ctx): Extension<Context>,
    PathParams((volume, name)): PathParams<(String, String)>,
    Params(params): Params<BlockParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let snapshot = require_snapshot(&mut view, &volume, &name).await?;
    let base = match &params.since {
        Some(since) => Some(require_snapshot(&mut view, &volume, since).await?),
        None => None,
    };
    let observed = view.end();
    for snapshot in std::iter::once(&snapshot).chain(&base) {
        if snapshot.phase != SnapshotPhase::Ready {
            let title = format!("snapshot {} is not ready", snapshot.full_name());
            return Err(Failure::conflict("not-ready", title));
        }
    }
    if params.from > snapshot.size {
        return Err(Failure::invalid(format!(
            "the start offset is beyond the end of snapshot {}, which has {} bytes",
            snapshot.full_name(),
            snapshot.size
        )));
    }
    let locations = scan_locations(&snapshot, base.as_ref(), &observed);
    let mut detail = "No online node has a replica of the snapshot.".to_owned();
    for (node, replica, base_replica) in locations {
        let request = FindChangedBlocks {
            id: 0,
            volume_id: snapshot.volume.to_string(),
            snapshot_id: snapshot.id.to_string(),
            replica: replica.0,
            base_snapshot_id: base.as_ref().map_or_default(|base| base.id.to_string()),
            base_replica: base_replica.map_or(0, |replica| replica.0),
            from: params.from,
        };
        match ctx.cluster().sessions.find_changes(node, request).await {
            Ok(found) => {
                let part = |part: &stor_proto::satellite::Extent| SnapshotPart {
                    offset: part.offset,
                    length: part.length,
                };
                let blocks = SnapshotBlocks {
                    size_bytes: snapshot.size,
                    parts: found.extents.iter().map(part).collect(),
                    next: (found.next < snapshot.size).then_some(found.next),
                };
                return Ok(object(StatusCode::OK, snapshot.revision, &blocks));
            }
            Err(error) => detail = format!("On node {node}: {error}."),
        }
    }
    let title = format!("cannot list the blocks of snapshot {}", snapshot.full_name());
    Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, "no-copy", title)
        .because(detail)
        .remedy("bring a node with a replica of the snapshot online"))
}

/// Returns the locations on online nodes where one pool has replicas of both the snapshot and its base, the best first.
fn scan_locations<'a>(
    snapshot: &'a Snapshot,
    base: Option<&'a Snapshot>,
    observed: &'a Observations,
) -> Vec<(&'a str, ReplicaId, Option<ReplicaId>)> {
    let bases = base.map(|base| readers(base, None, observed));
    let mut locations = Vec::new();
    for one in readers(snapshot, None, observed)
        .iter()
        .filter(|one| one.is_online)
    {
        let node = one.copy.node.as_str();
        match &bases {
            None => locations.push((node, one.id, None)),
            Some(bases) => {
                let beside = bases.iter().find(|base| base.copy.is_at(node, &one.copy.pool));
                locations.extend(beside.map(|base| (node, one.id, Some(base.id))));
            }
        }
    }
    locations
}
