//! What is on a snapshot, and what differs between two of a volume: for backups that copy no more than that.

use axum::Extension;
use axum::http::StatusCode;
use serde::Deserialize;
use stor_api::objects::{SnapshotBlocks, SnapshotPart};
use stor_api::problem::Problem;
use stor_catalogue::snapshot::{Copy, CopyPhase, Snapshot, SnapshotPhase};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::need_snapshot;
use stor_proto::satellite::FindChanges;
use stor_replication::ids::ReplicaId;

use crate::extract::{At, Params};
use crate::problem::Failure;
use crate::response::{Answer, object};

/// Since when, and from where on.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct Which {
    /// Name of an earlier snapshot of the volume: only what differs from it. Absent: all that is no hole.
    #[param(required = false)]
    since: Option<String>,
    /// Offset in bytes: `next` of the answer before.
    #[serde(default)]
    #[param(required = false)]
    from: u64,
}

/// The blocks of a snapshot that hold data, or that differ from an earlier one. Found by a node that has copies, some seconds at a time: ask
/// again with `from` until `next` is absent.
#[utoipa::path(get, path = "/api/v1/snapshots/{volume}/{name}/blocks", operation_id = "snapshots_blocks", tag = "snapshots",
    params(("volume" = String, Path), ("name" = String, Path), Which),
    responses((status = 200, body = SnapshotBlocks), (status = "default", body = Problem)))]
pub(super) async fn blocks(
    Extension(ctx): Extension<Context>,
    At((volume, name)): At<(String, String)>,
    Params(which): Params<Which>,
) -> Answer {
    let mut look = ctx.look().await?;
    let one = need_snapshot(&mut look, &volume, &name).await?;
    let base = match &which.since {
        Some(since) => Some(need_snapshot(&mut look, &volume, since).await?),
        None => None,
    };
    let seen = look.end();
    for one in std::iter::once(&one).chain(&base) {
        if one.phase != SnapshotPhase::Ready {
            let title = format!("snapshot {} is not ready", one.title());
            return Err(Failure::conflict("not-ready", title));
        }
    }
    if which.from > one.size {
        return Err(Failure::invalid(format!(
            "snapshot {} has {} bytes",
            one.title(),
            one.size
        )));
    }
    let places = places(&one, base.as_ref(), |node| seen.online(node));
    let mut why = "No node that is connected has copies of it.".to_owned();
    for (node, replica, base_replica) in places {
        let ask = FindChanges {
            id: 0,
            volume_id: one.volume.to_string(),
            snapshot_id: one.id.to_string(),
            replica: replica.0,
            base_snapshot_id: base.as_ref().map(|base| base.id.to_string()).unwrap_or_default(),
            base_replica: base_replica.map_or(0, |replica| replica.0),
            from: which.from,
        };
        match ctx.cluster().sessions.find_changes(node, ask).await {
            Ok(found) => {
                let part = |part: &stor_proto::satellite::Part| SnapshotPart {
                    offset: part.offset,
                    length: part.length,
                };
                let blocks = SnapshotBlocks {
                    size_bytes: one.size,
                    parts: found.parts.iter().map(part).collect(),
                    next: (found.next < one.size).then_some(found.next),
                };
                return Ok(object(StatusCode::OK, one.revision, &blocks));
            }
            Err(error) => why = format!("On node {node}: {error}."),
        }
    }
    let title = format!("nobody can tell what is on snapshot {}", one.title());
    Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, "no-copy", title)
        .because(why)
        .remedy("bring back a node that has copies"))
}

/// Where copies of both lie beside each other.
fn places<'a>(
    one: &'a Snapshot,
    base: Option<&'a Snapshot>,
    online: impl Fn(&str) -> bool,
) -> Vec<(&'a str, ReplicaId, Option<ReplicaId>)> {
    let ready = |copy: &&Copy| copy.phase == CopyPhase::Ready && online(&copy.node);
    let mut places = Vec::new();
    for (replica, copy) in one.copies.iter().filter(|(_, copy)| ready(copy)) {
        let beside = |other: &&Copy| other.node == copy.node && other.pool == copy.pool;
        let of_base = match base {
            None => None,
            Some(base) => {
                let found = base
                    .copies
                    .iter()
                    .find(|(_, other)| ready(other) && beside(other));
                let Some((replica, _)) = found else { continue };
                Some(*replica)
            }
        };
        places.push((copy.node.as_str(), *replica, of_base));
    }
    places
}
