//! Outgoing TLS connections for tonic. The handshake verifies that the server has the expected identity.

use std::future::Future;
use std::io;
use std::pin::Pin as Pinned;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use socket2::{SockRef, TcpKeepalive};
use stor_host::lookup;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::credentials::TrustError;
use crate::identity::{Identity, Role};
use crate::tls::{self, ServerTrust, Trust};
use crate::token::Pin;

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(15);

pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME))
}

#[derive(Clone, Debug)]
enum Settings {
    Member(Trust),
    Unauthenticated(Arc<ClientConfig>),
}

/// Opens the connections of a tonic channel: `endpoint.connect_with_connector(connector)`.
#[derive(Clone, Debug)]
pub struct Connector {
    settings: Settings,
    expected: ServerName<'static>,
}

impl Connector {
    /// A connector to one specific node or controller. Fails if its name is not a valid DNS name.
    pub fn to(trust: &Trust, peer: &Identity) -> Result<Self, InvalidDnsNameError> {
        Ok(Self {
            settings: Settings::Member(trust.clone()),
            expected: ServerName::try_from(peer.dns())?,
        })
    }

    /// A connector to any cluster member with this role.
    pub fn to_any(trust: &Trust, role: Role) -> Self {
        Self {
            settings: Settings::Member(trust.clone()),
            expected: role.server_name(),
        }
    }

    /// A connector for a client that has no certificate yet. It accepts any controller of the cluster whose
    /// CA has this fingerprint.
    pub fn pinned(pin: Pin) -> Result<Self, TrustError> {
        Self::unauthenticated(ServerTrust::Pinned(pin))
    }

    /// A connector that does not verify the server. Use it only to probe whether a server is listening: its
    /// responses cannot be trusted.
    pub fn unchecked() -> Result<Self, TrustError> {
        Self::unauthenticated(ServerTrust::AcceptAll)
    }

    /// Makes the TLS handshake on an open connection. Cancel-safe.
    pub async fn secure<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TokioIo<TlsStream<S>>> {
        let config = match &self.settings {
            Settings::Member(trust) => trust.client(),
            Settings::Unauthenticated(config) => Arc::clone(config),
        };
        let handshake = TlsConnector::from(config).connect(self.expected.clone(), stream);
        handshake.await.map(TokioIo::new)
    }

    fn unauthenticated(server_trust: ServerTrust) -> Result<Self, TrustError> {
        Ok(Self {
            settings: Settings::Unauthenticated(Arc::new(tls::unauthenticated_client(server_trust)?)),
            expected: Role::Controller.server_name(),
        })
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pinned<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.secure(connect_tcp(&uri).await?).await })
    }
}

/// Opens a TCP connection to the host and the port of `uri`. Cancel-safe.
pub async fn connect_tcp(uri: &Uri) -> io::Result<TcpStream> {
    let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
        let message = format!("{uri} must include a host and a port");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    };
    let address = format!("{host}:{port}");
    let addresses = match lookup::known(&address) {
        Ok(addresses) => addresses,
        Err(_) => tokio::task::spawn_blocking(move || lookup::resolve(&address)).await??,
    };
    let stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    Ok(stream)
}
