//! The way of chunks to the leader.
//!
//! The data of exports takes a connection of its own. On a slow or full link, it would hold up the heartbeats behind
//! it until the node counts as offline.

use std::time::Duration;

use stor_pki::Connector;
use stor_proto::satellite::satellites_client::SatellitesClient;
use stor_proto::satellite::{self as proto, ChunkResponse};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::FromSatellite;

/// The responses that may wait. The leader asks for fewer at a time.
const QUEUE_CAPACITY: usize = 8;

/// After this time, the leader no longer waits for a chunk.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// After this time without a chunk, the connection may have died unnoticed, and the next chunk takes a new one.
const MAX_IDLE: Duration = Duration::from_secs(5);

/// Sends the responses to the chunk requests of one session, until it is dropped.
pub(super) struct Delivery {
    queue: mpsc::Sender<ChunkResponse>,
    _task: JoinSet<()>,
}

impl Delivery {
    /// `leader` has the address for the data. Without it, everything goes to `session`.
    pub(super) fn start(
        session: mpsc::Sender<proto::FromSatellite>,
        leader: Option<(String, Connector)>,
    ) -> Self {
        let (queue, mut responses) = mpsc::channel::<ChunkResponse>(QUEUE_CAPACITY);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut call = None;
            // If a response is lost, the leader's request times out, and its client asks again.
            while let Some(response) = responses.recv().await {
                if let Some(leader) = leader.as_ref().filter(|_| !response.data.is_empty()) {
                    let open = call.filter(Call::is_usable);
                    let open = open.unwrap_or_else(|| Call::open(leader.clone()));
                    call = open.send(response).await;
                } else {
                    let kind = Some(FromSatellite::ChunkResponse(response));
                    _ = session.send(proto::FromSatellite { kind }).await;
                }
            }
        });
        Self { queue, _task: task }
    }

    pub(super) fn sender(&self) -> mpsc::Sender<ChunkResponse> {
        self.queue.clone()
    }
}

/// One call of `DeliverChunks`, on a connection of its own.
struct Call {
    chunks: mpsc::Sender<ChunkResponse>,
    last_used: Instant,
    _task: JoinSet<()>,
}

impl Call {
    fn open((address, connector): (String, Connector)) -> Self {
        let (chunks, stream) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Err(reason) = deliver(address, connector, stream).await {
                tracing::info!(%reason, "cannot send chunks to the leader");
            }
        });
        Self {
            chunks,
            last_used: Instant::now(),
            _task: task,
        }
    }

    fn is_usable(&self) -> bool {
        !self.chunks.is_closed() && self.last_used.elapsed() < MAX_IDLE
    }

    /// Returns the call, unless it has ended or is stuck.
    async fn send(mut self, chunk: ChunkResponse) -> Option<Self> {
        self.chunks.send_timeout(chunk, SEND_TIMEOUT).await.ok()?;
        self.last_used = Instant::now();
        Some(self)
    }
}

async fn deliver(
    address: String,
    connector: Connector,
    chunks: mpsc::Receiver<ChunkResponse>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // No pings: they would wait behind the data.
    let channel = Endpoint::from_shared(address)?
        .connect_with_connector(connector)
        .await?;
    SatellitesClient::new(channel)
        .deliver_chunks(ReceiverStream::new(chunks))
        .await?;
    Ok(())
}
