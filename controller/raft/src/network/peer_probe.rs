//! Probe for a controller at an address, used before operations that require that none is running there.

use std::time::Duration;

use stor_proto::peer as proto;

use crate::network::channel::Channels;

/// Timeout for connecting and receiving the response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity of a controller that responded to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbedPeer {
    /// The controller's Raft id.
    pub id: u64,
    /// Whether the controller has the log of any cluster.
    pub initialized: bool,
}

/// Queries the identity of the controller at the peer address `address` (`host:port`). Returns `None` if no
/// response arrives within three seconds. Cancel-safe.
pub async fn probe_peer(address: &str) -> Option<ProbedPeer> {
    let mut client = Channels::unchecked().ok()?.client(address).ok()?;
    let response = tokio::time::timeout(PROBE_TIMEOUT, client.identify(proto::Empty {})).await;
    let identity = response.ok()?.ok()?.into_inner();
    Some(ProbedPeer {
        id: identity.id,
        initialized: identity.initialized,
    })
}
