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
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::FromSatellite;

/// The responses that may wait. The leader asks for fewer at a time.
const QUEUE_CAPACITY: usize = 8;

/// After this time, the leader no longer waits for a chunk.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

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
            let mut client = None;
            // The leader repeats a request whose response is lost.
            while let Some(response) = responses.recv().await {
                if let Some(leader) = leader.as_ref().filter(|_| !response.data.is_empty()) {
                    client = deliver(client, leader, response)
                        .await
                        .inspect_err(|reason| tracing::info!(%reason, "cannot send a chunk to the leader"))
                        .ok();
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

/// Returns the client if it has worked, so that a failure leads to a new connection.
async fn deliver(
    client: Option<SatellitesClient<Channel>>,
    (address, connector): &(String, Connector),
    response: ChunkResponse,
) -> Result<SatellitesClient<Channel>, Box<dyn std::error::Error + Send + Sync>> {
    let mut client = match client {
        Some(client) => client,
        // No pings: they would wait behind the data.
        None => SatellitesClient::new(
            Endpoint::from_shared(address.clone())?.connect_with_connector_lazy(connector.clone()),
        ),
    };
    timeout(CALL_TIMEOUT, client.deliver_chunk(response)).await??;
    Ok(client)
}
