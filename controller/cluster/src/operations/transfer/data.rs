//! The chunks of imports and exports, which the leader relays over the satellites' sessions and never stores.

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use stor_api::size::BLOCK;
use stor_api::transfer::{MAX_CHUNK_BYTES, chunk_checksum};
use stor_catalogue::snapshot::{self, SnapshotPhase};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::readers;
use stor_proto::satellite::{ChunkRequest, ChunkResponse};
use tokio::sync::SemaphorePermit;

use super::{open, parse_checksum};
use crate::cluster::Context;
use crate::operations::{Explanation, OperationError, Result};
use crate::security::attach_tokens::Issuer;
use crate::session::snapshot_sources;

/// Writes a chunk to every replica of an import.
pub fn write<'a>(
    ctx: &'a Context,
    id: &'a str,
    offset: u64,
    (data, checksum): (&'a Bytes, &'a str),
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (transfer, mut view) = open(ctx, id).await?;
        let volume = volume::volume(view.rows(), transfer.volume).await?;
        let observed = view.end();
        let is_open = |volume: &Volume| {
            transfer.imports(volume.row.volume) && transfer.checksum.is_none() && volume.is_importing()
        };
        let volume = volume.filter(is_open).ok_or_else(|| {
            closed(
                id,
                "It is not an import, all its data was sent, or its volume was deleted.",
            )
        })?;
        check_range(offset, data.len() as u64, volume.row.size)?;
        let checksum = parse_checksum(checksum)?;
        if checksum != chunk_checksum(data) {
            return Err(OperationError::invalid("the data does not match its checksum"));
        }
        let _permit = admit(ctx)?;
        let writes = volume.row.replicas.iter().map(|(replica, member)| {
            let request = ChunkRequest {
                volume_id: transfer.volume.to_string(),
                replica: replica.0,
                offset,
                data: data.clone(),
                checksum: checksum.as_bytes().to_vec(),
                ..ChunkRequest::default()
            };
            exchange(ctx, &observed, &member.node, request)
        });
        let errors = join_all(writes)
            .await
            .into_iter()
            .filter_map(std::result::Result::err);
        // A permanent error comes first, because no retry can succeed.
        match errors.min_by_key(|error| error.is_transient) {
            Some(error) => Err(error.explain(format!("cannot write to volume {}", volume.name))),
            None => Ok(()),
        }
    })
}

/// Reads a chunk of an export from any node that has the snapshot. Returns the data, followed by its checksum.
pub fn read<'a>(ctx: &'a Context, id: &'a str, offset: u64, length: u64) -> BoxFuture<'a, Result<Vec<u8>>> {
    Box::pin(async move {
        let (transfer, mut view) = open(ctx, id).await?;
        let found = match transfer.snapshot {
            Some(id) => snapshot::snapshot(view.rows(), id).await?,
            None => None,
        };
        let snapshot = found.filter(|snapshot| snapshot.phase == SnapshotPhase::Ready);
        let snapshot = snapshot.ok_or_else(|| {
            closed(
                id,
                "It is not an export, or its snapshot is not ready or was deleted.",
            )
        })?;
        check_range(offset, length, snapshot.size)?;
        let volume = volume::volume(view.rows(), snapshot.volume).await?;
        let addresses = snapshot_sources::addresses(view.rows(), &snapshot).await?;
        let (observed, cluster) = (view.end(), ctx.cluster());
        let _permit = admit(ctx)?;
        let mut errors = Vec::new();
        // The first node that answers reads from the others what it cannot verify itself.
        for reader in readers(&snapshot, volume.as_ref(), &observed) {
            let (node, issuer) = (&reader.copy.node, Issuer::new(&cluster.signer, &reader.copy.node));
            let request = ChunkRequest {
                volume_id: snapshot.volume.to_string(),
                replica: reader.id.0,
                snapshot_id: snapshot.id.to_string(),
                offset,
                length,
                others: Some(snapshot_sources::others(&snapshot, reader.id, &addresses, issuer)),
                ..ChunkRequest::default()
            };
            match exchange(ctx, &observed, node, request).await {
                Ok(response) => {
                    if response.unverified {
                        cluster.leases.note_unverified(transfer.id);
                    }
                    return Ok([response.data.as_ref(), &response.checksum].concat());
                }
                Err(error) => errors.push(error),
            }
        }
        // A transient error comes first, because a retry may succeed on that node.
        let error = errors.into_iter().max_by_key(|error| error.is_transient);
        let error = error
            .unwrap_or_else(|| NodeError::new("No node has a replica of the snapshot.".to_owned(), false));
        Err(error.explain(format!("cannot read snapshot {}", snapshot.full_name())))
    })
}

fn closed(id: &str, detail: &str) -> OperationError {
    OperationError::state(format!("transfer {id} is not open"), detail, "start it again")
}

fn check_range(offset: u64, length: u64, size: u64) -> Result<()> {
    let is_aligned = offset.is_multiple_of(BLOCK) && length.is_multiple_of(BLOCK);
    if is_aligned && (1..=MAX_CHUNK_BYTES as u64).contains(&length) && offset.saturating_add(length) <= size {
        return Ok(());
    }
    Err(OperationError::invalid(format!(
        "invalid chunk of {length} bytes at offset {offset}: it must be aligned to {BLOCK} bytes, have at most \
         {MAX_CHUNK_BYTES} bytes and lie within the size of {size} bytes"
    )))
}

/// Does not wait, because waiting chunks would take the places of other API requests.
fn admit(ctx: &Context) -> Result<SemaphorePermit<'_>> {
    ctx.cluster().sessions.admit_chunk().ok_or_else(|| {
        let title = "too many chunks of imports and exports are in flight".to_owned();
        OperationError::Unavailable(Explanation::boxed(title, "", "retry later"))
    })
}

struct NodeError {
    detail: String,
    is_transient: bool,
}

type NodeResult<T> = std::result::Result<T, NodeError>;

impl NodeError {
    fn new(detail: String, is_transient: bool) -> Self {
        Self { detail, is_transient }
    }

    fn explain(self, title: String) -> OperationError {
        if self.is_transient {
            OperationError::Unavailable(Explanation::boxed(
                title,
                self.detail,
                "check the node, and retry",
            ))
        } else {
            OperationError::state(title, self.detail, "fix the cause, and start again")
        }
    }
}

async fn exchange(
    ctx: &Context,
    observed: &Observations,
    node: &str,
    request: ChunkRequest,
) -> NodeResult<ChunkResponse> {
    let error =
        |reason: &str, is_transient| NodeError::new(format!("On node {node}: {reason}."), is_transient);
    Err(match observed.node(node) {
        None => error("the node is offline", true),
        Some(_) => match ctx.cluster().sessions.request(node, request).await {
            Ok(response) if response.error.is_empty() => return Ok(response),
            Ok(response) => error(&response.error, response.is_transient),
            Err(failure) => error(failure.reason(), true),
        },
    })
}
