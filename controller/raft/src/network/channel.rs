//! Cache of connections to the other members, one per address. A connection is opened on first use and
//! reopened after a failure.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_host::lock;
use stor_host::release::{self, TooOld};
use stor_pki::{Connector, Role, Trust, TrustError};
use stor_proto::peer::peer_client::PeerClient;
use stor_proto::trust::LevelRequest;
use stor_proto::trust::members_client::MembersClient;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// A member that does not accept the connection within this time is considered unreachable. TCP and TLS
/// take two round trips, and on a full link each of them can take about a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a controller gets to name its release.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);
/// Keepalive interval and timeout. Determines how quickly a connection to a machine that failed silently is
/// detected as dead.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Maximum message size. One read of the log is about 1 MiB, and the caller's API limits the size of
/// forwarded requests.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// Maximum body size of the response to a forwarded request. It fits the metrics of about 90,000 volumes.
pub const MAX_RESPONSE_BODY_BYTES: usize = 64 << 20;
/// Maximum size of such a response including its headers. Only members exchange responses of this size;
/// incoming requests are limited by [`MAX_MESSAGE_BYTES`].
pub(crate) const MAX_RESPONSE_BYTES: usize = MAX_RESPONSE_BODY_BYTES + (1 << 20);
/// Maximum number of cached connections. It exceeds the number of current and removed members of any cluster.
const MAX_CHANNELS: usize = 64;

/// An invalid peer address.
#[derive(Debug, thiserror::Error)]
#[error("invalid address `{address}`, expected host:port: {source}")]
pub(crate) struct BadAddress {
    address: String,
    source: tonic::transport::Error,
}

/// The connection cache. All connections run on the runtime on which the cache was created, regardless of
/// which task uses them first.
#[derive(Debug, Clone)]
pub(crate) struct Channels {
    runtime: Handle,
    connector: Connector,
    by_address: Arc<Mutex<HashMap<String, Channel>>>,
}

impl Channels {
    /// Creates a cache that connects to any controller of the cluster; each RPC names its intended recipient.
    /// Must be called within a Tokio runtime.
    pub(crate) fn new(trust: &Trust) -> Self {
        Self::with_connector(Connector::to_any(trust, Role::Controller))
    }

    /// Creates a cache that does not verify the peer's certificate. Use it only to query the identity of a
    /// peer.
    pub(crate) fn unchecked() -> Result<Self, TrustError> {
        Connector::unchecked().map(Self::with_connector)
    }

    fn with_connector(connector: Connector) -> Self {
        Self {
            runtime: Handle::current(),
            connector,
            by_address: Arc::default(),
        }
    }

    /// Returns a client for `address` without waiting. The first RPC opens the connection.
    pub(crate) fn client(&self, address: &str) -> Result<PeerClient<Channel>, BadAddress> {
        Ok(PeerClient::new(self.channel(address)?)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Refuses the controller `name` at `address` if it reports a release that may not run beside this one.
    /// Cancel-safe.
    pub(crate) async fn check_release(&self, address: &str, name: &str) -> Result<(), TooOld> {
        let level = async {
            let mut client = MembersClient::new(self.channel(address).ok()?);
            let reply = tokio::time::timeout(LEVEL_TIMEOUT, client.level(LevelRequest {})).await;
            Some(reply.ok()?.ok()?.into_inner())
        };
        match level.await {
            Some(level) if !release::is_supported(&level.version) => {
                Err(TooOld::new(format!("controller {name}"), &level.version))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::client`], for any service.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, BadAddress> {
        let mut cache = lock(&self.by_address);
        let channel = if let Some(channel) = cache.get(address) {
            channel.clone()
        } else {
            if cache.len() >= MAX_CHANNELS {
                cache.clear();
            }
            let _runtime_guard = self.runtime.enter();
            let channel = Endpoint::from_shared(format!("https://{address}"))
                .map_err(|source| BadAddress {
                    address: address.to_owned(),
                    source,
                })?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE)
                .connect_with_connector_lazy(self.connector.clone());
            cache.insert(address.to_owned(), channel.clone());
            channel
        };
        Ok(channel)
    }
}

/// Returns whether the RPC definitely was not sent, because no connection could be established.
pub(crate) fn never_sent(status: &Status) -> bool {
    if status.code() != Code::Unavailable {
        return false;
    }
    let mut source = status.source();
    while let Some(error) = source {
        // The connection attempt was refused or timed out. A connection that breaks during the RPC produces a
        // different error.
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error.kind() == io::ErrorKind::ConnectionRefused;
        }
        source = error.source();
    }
    false
}

/// Returns whether the status indicates that the peer is unreachable.
pub(crate) fn is_unreachable(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stor_pki::{CertificateAuthority, Credentials, Identity, Incoming};
    use stor_proto::peer::HttpRequest;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;
    use tokio_stream::StreamExt as _;

    async fn call(address: &str) -> Status {
        let mut client = Channels::unchecked().unwrap().client(address).unwrap();
        client.forward(HttpRequest::default()).await.unwrap_err()
    }

    #[tokio::test]
    async fn refused_connection_counts_as_never_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        assert!(never_sent(&call(&address).await));
    }

    /// Calls a peer that starts its handshake after `delay`, and hangs up once the request has begun.
    async fn call_peer_that_hangs_up(delay: Duration) -> Status {
        let authority = CertificateAuthority::generate().unwrap();
        let credentials = Credentials::issue(&authority, &Identity::controller("c1"), &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let peer = tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let mut incoming = Incoming::new(listener, Trust::new(credentials).unwrap());
            let mut connection = incoming.next().await.unwrap().unwrap();
            let mut request = [0; 24];
            connection.read_exact(&mut request).await.unwrap();
        });
        let status = call(&address).await;
        assert!(peer.is_finished(), "the request did not arrive: {status:?}");
        peer.await.unwrap();
        status
    }

    #[tokio::test]
    async fn broken_connection_may_have_delivered_the_request() {
        assert!(!never_sent(&call_peer_that_hangs_up(Duration::ZERO).await));
    }

    #[tokio::test]
    async fn peer_behind_a_full_link_is_reached() {
        call_peer_that_hangs_up(Duration::from_millis(1200)).await;
    }

    #[tokio::test]
    async fn failed_handshake_counts_as_never_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let peer = tokio::spawn(async move { drop(listener.accept().await.unwrap()) });
        assert!(never_sent(&call(&address).await));
        peer.await.unwrap();
    }

    #[tokio::test]
    async fn invalid_address_is_rejected() {
        for address in ["", "two words", "host:port:port"] {
            assert!(
                Channels::unchecked().unwrap().client(address).is_err(),
                "{address:?}"
            );
        }
    }

    #[tokio::test]
    async fn connection_cache_is_bounded() {
        let channels = Channels::unchecked().unwrap();
        for port in 1..200 {
            channels.client(&format!("127.0.0.1:{port}")).unwrap();
        }
        assert!(channels.by_address.lock().unwrap().len() <= MAX_CHANNELS);
    }
}
