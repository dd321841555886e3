//! The search for another leader while a controller is silent.
//!
//! A hung controller and a full link look the same at first. A write may be waiting for the leader, so the
//! satellite must leave a hung one early. But a new connection over a full link takes so long that the node goes
//! offline. The satellite therefore keeps its connection, and leaves early only if another controller leads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use stor_pki::Connector;
use stor_proto::satellite::satellites_client::SatellitesClient;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{RESPONSE_TIMEOUT, endpoint};

/// The search begins after this much silence, which is about the duration of an election.
const SEARCH_AFTER: Duration = Duration::from_secs(2);

/// The pause between two questions to the same controller.
const SEARCH_INTERVAL: Duration = Duration::from_millis(400);

/// The time since a connection last received anything.
#[derive(Clone, Debug, Default)]
pub(super) struct Silence(Arc<Notify>);

impl Silence {
    /// Records that bytes have arrived.
    pub(super) fn end(&self) {
        self.0.notify_one();
    }

    /// Waits until the controller at `address` is silent and one of the other `controllers` leads. Returns the
    /// leader's address.
    pub(super) async fn successor(
        &self,
        address: &str,
        controllers: watch::Receiver<VecDeque<String>>,
        connector: Connector,
    ) -> String {
        let search = async || {
            sleep(SEARCH_AFTER).await;
            let mut candidates = JoinSet::new();
            for other in controllers.borrow().iter().filter(|other| *other != address) {
                candidates.spawn(wait_for_leadership(other.clone(), connector.clone()));
            }
            while let Some(candidate) = candidates.join_next().await {
                if let Ok(Some(leader)) = candidate {
                    return leader;
                }
            }
            std::future::pending().await
        };
        loop {
            tokio::select! {
                biased;
                () = self.0.notified() => {}
                leader = search() => return leader,
            }
        }
    }
}

/// Returns the address when its controller leads, or `None` if it is invalid.
async fn wait_for_leadership(address: String, connector: Connector) -> Option<String> {
    let channel = endpoint(&address).ok()?.connect_with_connector_lazy(connector);
    let mut client = SatellitesClient::new(channel);
    // Only the leader accepts the call. Without a `Hello`, it starts no session.
    while !matches!(
        timeout(RESPONSE_TIMEOUT, client.session(tokio_stream::empty())).await,
        Ok(Ok(_))
    ) {
        sleep(SEARCH_INTERVAL).await;
    }
    Some(address)
}
