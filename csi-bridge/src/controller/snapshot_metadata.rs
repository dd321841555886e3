//! Which blocks of a snapshot hold data, and which differ from an earlier one: for backups.

use std::pin::Pin;

use stor_proto::csi;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Controller, names};
use crate::fields::{need, signed};
use crate::status_codes::status;

/// Messages that wait for whoever listens.
const AHEAD: usize = 4;
/// Parts in a message, where nobody says how many.
const USUAL: usize = 1024;

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Some parts of a snapshot of so many bytes.
struct Found {
    size: i64,
    parts: Vec<csi::BlockMetadata>,
}

#[tonic::async_trait]
impl csi::snapshot_metadata_server::SnapshotMetadata for Controller {
    type GetMetadataAllocatedStream = Answers<csi::GetMetadataAllocatedResponse>;
    type GetMetadataDeltaStream = Answers<csi::GetMetadataDeltaResponse>;

    async fn get_metadata_allocated(
        &self,
        request: Request<csi::GetMetadataAllocatedRequest>,
    ) -> Result<Response<Self::GetMetadataAllocatedStream>, Status> {
        let request = request.into_inner();
        let id = need(&request.snapshot_id, "snapshot_id")?;
        let range = (request.starting_offset, request.max_results);
        let answer = |found: Found| csi::GetMetadataAllocatedResponse {
            block_metadata_type: csi::BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: found.size,
            block_metadata: found.parts,
        };
        Ok(Response::new(self.blocks(id, None, range, answer).await?))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<csi::GetMetadataDeltaRequest>,
    ) -> Result<Response<Self::GetMetadataDeltaStream>, Status> {
        let request = request.into_inner();
        let id = need(&request.target_snapshot_id, "target_snapshot_id")?;
        let base = need(&request.base_snapshot_id, "base_snapshot_id")?;
        let range = (request.starting_offset, request.max_results);
        let answer = |found: Found| csi::GetMetadataDeltaResponse {
            block_metadata_type: csi::BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: found.size,
            block_metadata: found.parts,
        };
        Ok(Response::new(self.blocks(id, Some(base), range, answer).await?))
    }
}

impl Controller {
    async fn blocks<T: Send + 'static>(
        &self,
        id: &str,
        base: Option<&str>,
        (from, most): (i64, i32),
        answer: impl Fn(Found) -> T + Send + 'static,
    ) -> Result<Answers<T>, Status> {
        let one = self.snapshot(id).await?;
        let since = match base {
            None => None,
            Some(base) => {
                let found = self.snapshot(base).await?;
                if found.volume != one.volume {
                    return Err(Status::invalid_argument(format!(
                        "{base} and {id} are of different volumes"
                    )));
                }
                Some(found.name)
            }
        };
        let most = match usize::try_from(most) {
            Ok(0) => USUAL,
            Ok(most) => most.min(USUAL),
            Err(_) => return Err(Status::invalid_argument("max_results is below zero")),
        };
        let from = u64::try_from(from).ok().filter(|from| *from < one.size_bytes);
        let from =
            from.ok_or_else(|| Status::out_of_range(format!("the snapshot has {} bytes", one.size_bytes)))?;
        let client = self.client.clone();
        let (tell, told) = mpsc::channel(AHEAD);
        tokio::spawn(async move {
            let (mut next, mut sent) = (Some(from), false);
            while let Some(at) = next {
                let found = client
                    .snapshot_blocks(&one.volume, &one.name, since.as_deref(), at)
                    .await;
                let found = match found {
                    Ok(found) => found,
                    Err(error) => {
                        // Whoever listens may be gone, which is then all the same.
                        drop(tell.send(Err(status(&error))).await);
                        return;
                    }
                };
                // A look begins at a whole block: what is before the offset was told.
                let parts: Vec<_> = found
                    .parts
                    .iter()
                    .filter(|part| part.offset + part.length > from)
                    .collect();
                for parts in parts.chunks(most) {
                    let parts = parts.iter().map(|part| csi::BlockMetadata {
                        byte_offset: signed(part.offset),
                        size_bytes: signed(part.length),
                    });
                    let found = Found {
                        size: signed(one.size_bytes),
                        parts: parts.collect(),
                    };
                    if tell.send(Ok(answer(found))).await.is_err() {
                        return;
                    }
                    sent = true;
                }
                next = found.next;
            }
            if !sent {
                // One message says at least how large it is.
                let found = Found {
                    size: signed(one.size_bytes),
                    parts: Vec::new(),
                };
                drop(tell.send(Ok(answer(found))).await);
            }
            tracing::debug!(
                snapshot = names::snapshot_id(&one.volume, &one.name),
                "its blocks were told"
            );
        });
        Ok(Box::pin(ReceiverStream::new(told)))
    }
}
