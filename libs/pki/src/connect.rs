//! Connections that go out, for tonic: TCP, then the handshake, in which the other side has to be who is expected.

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
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::credentials::TrustError;
use crate::identity::{Identity, Role};
use crate::tls::{self, Trust, Whom};
use crate::token::Pin;

/// A connection that is silent for so long is asked whether it is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

pub(crate) fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE))
}

#[derive(Clone, Debug)]
enum Settings {
    Member(Trust),
    Stranger(Arc<ClientConfig>),
}

/// Makes the connections of a channel: `endpoint.connect_with_connector(connector)`.
#[derive(Clone, Debug)]
pub struct Connector {
    settings: Settings,
    expected: ServerName<'static>,
}

impl Connector {
    /// To one program. An error when its name is none.
    pub fn to(trust: &Trust, whom: &Identity) -> Result<Self, InvalidDnsNameError> {
        Ok(Self {
            settings: Settings::Member(trust.clone()),
            expected: ServerName::try_from(whom.dns())?,
        })
    }

    /// To any of a role.
    pub fn to_any(trust: &Trust, role: Role) -> Self {
        Self {
            settings: Settings::Member(trust.clone()),
            expected: role.server_name(),
        }
    }

    /// To any controller of the cluster whose authority has this fingerprint, by somebody who has no certificate yet.
    pub fn pinned(pin: Pin) -> Result<Self, TrustError> {
        Self::stranger(Whom::Pinned(pin))
    }

    /// To whoever is there. Good for nothing but asking whether somebody is: all that is heard may be false.
    pub fn unchecked() -> Result<Self, TrustError> {
        Self::stranger(Whom::Anybody)
    }

    fn stranger(whom: Whom) -> Result<Self, TrustError> {
        Ok(Self {
            settings: Settings::Stranger(Arc::new(tls::stranger(whom)?)),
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
        let config = match &self.settings {
            Settings::Member(trust) => trust.client(),
            Settings::Stranger(config) => Arc::clone(config),
        };
        let expected = self.expected.clone();
        Box::pin(async move {
            let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
                let why = format!("{uri} has no host and port");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            };
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let stream = TcpStream::connect((host, port)).await?;
            stream.set_nodelay(true)?;
            keep_alive(&stream)?;
            let stream = TlsConnector::from(config).connect(expected, stream).await?;
            Ok(TokioIo::new(stream))
        })
    }
}
