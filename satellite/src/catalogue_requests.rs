//! Requests from the satellite to the catalogue, and their responses.
//!
//! A request stays pending until it gets a response or the caller cancels it. The session resends it on every
//! new connection. Resending is safe, because each change names the state that it expects.

use stor_proto::satellite as proto;
use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::Change;
use tokio::sync::{mpsc, oneshot};

use crate::desired::volume_row::{self, RowError, Volume};

/// Capacity of the request queue to the session. Each volume has only a few requests, so a full queue means
/// that no controller is responding, and callers should wait.
const QUEUE_SIZE: usize = 64;

/// The catalogue's response to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The request succeeded. Holds the current row.
    Row(Box<Volume>),
    /// The request was rejected.
    Rejected {
        /// The reason code, in kebab-case.
        code: String,
        /// A human-readable explanation.
        message: String,
        /// The current row, if there is one.
        volume: Option<Box<Volume>>,
    },
}

/// A request to the catalogue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CatalogueRequest {
    /// Changes the volume's row.
    Change(Change),
    /// Ends an epoch, after recording the offsets of the sectors that its engine has found lost.
    EndWithLosses(Change, Vec<u64>),
    /// Queries whether the volume is unformatted. With `used`, also marks it as initialized.
    Contents {
        /// The epoch of this node's engine.
        epoch: Epoch,
        /// A workload is using the volume.
        used: bool,
    },
}

/// A queued request with the channel for its response.
#[derive(Debug)]
pub struct PendingRequest {
    /// The volume that the request concerns.
    pub volume: VolumeId,
    /// The request.
    pub request: CatalogueRequest,
    /// Receives the response.
    pub reply: oneshot::Sender<Reply>,
}

impl PendingRequest {
    /// Encodes the request as a protobuf message.
    pub fn message(&self, id: u64) -> Result<proto::Request, RowError> {
        use proto::request::Kind;
        let kind = match &self.request {
            CatalogueRequest::Change(change) => {
                Kind::Change(volume_row::change_message(self.volume, change)?)
            }
            CatalogueRequest::EndWithLosses(change, offsets) => Kind::Change(proto::ChangeView {
                lost_offsets: offsets.clone(),
                ..volume_row::change_message(self.volume, change)?
            }),
            CatalogueRequest::Contents { epoch, used } => Kind::Contents(proto::Contents {
                volume_id: self.volume.to_string(),
                expect_epoch: epoch.0,
                used: *used,
            }),
        };
        Ok(proto::Request { id, kind: Some(kind) })
    }
}

/// The session has closed because the agent is shutting down.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the agent is shutting down")]
pub struct ShuttingDown;

/// A handle for sending requests to the catalogue.
#[derive(Clone, Debug)]
pub struct CatalogueClient {
    queue: mpsc::Sender<PendingRequest>,
}

/// Creates a [`CatalogueClient`] and the receiver from which the session takes its requests.
pub fn channel() -> (CatalogueClient, mpsc::Receiver<PendingRequest>) {
    let (queue, receiver) = mpsc::channel(QUEUE_SIZE);
    (CatalogueClient { queue }, receiver)
}

impl CatalogueClient {
    /// Sends a request and waits for the response without a timeout: the outcome cannot be guessed, and the
    /// caller cannot proceed without it. Cancel-safe: dropping the future withdraws the request.
    pub async fn request(&self, volume: VolumeId, request: CatalogueRequest) -> Result<Reply, ShuttingDown> {
        let (reply, response) = oneshot::channel();
        let pending = PendingRequest {
            volume,
            request,
            reply,
        };
        self.queue.send(pending).await.map_err(|_| ShuttingDown)?;
        response.await.map_err(|_| ShuttingDown)
    }
}
