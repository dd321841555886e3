//! TLS listener. Accepts TCP connections and yields each one after its handshake. The number of
//! unauthenticated connections is limited during and after the handshake (`preauth_limit.rs`). Authenticated
//! cluster members are not limited.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tokio_stream::Stream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

use crate::api_certificate::ApiCertificate;
use crate::peer_identity::Caller;
use crate::preauth_limit::{Permit, PreauthLimit};
use crate::tls::Trust;

/// Timeout for a TLS handshake. A handshake takes a few milliseconds on a LAN; the margin is for busy
/// machines.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes.
const MAX_HANDSHAKES: usize = 256;
/// Maximum number of connections without a client certificate. Joining the cluster needs one, briefly.
const MAX_UNAUTHENTICATED: usize = 256;
/// Delay after `accept` fails, for example because too many files are open.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Capacity of the queue of established connections that the server has not taken yet.
const READY_QUEUE_LEN: usize = 16;

/// A stream of incoming TLS connections. Stops accepting when it is dropped.
#[derive(Debug)]
pub struct Incoming {
    ready: mpsc::Receiver<TlsConnection>,
    _accepting: AbortOnDropHandle<()>,
}

impl Incoming {
    /// Starts to accept on a bound listener. `trust` is read for each connection, so replaced credentials
    /// apply to all later connections.
    pub fn new(listener: TcpListener, trust: Trust) -> Self {
        let (sender, ready) = mpsc::channel(READY_QUEUE_LEN);
        let accepting = tokio::spawn(accept(listener, trust, sender));
        Self {
            ready,
            _accepting: AbortOnDropHandle::new(accepting),
        }
    }
}

impl Stream for Incoming {
    type Item = io::Result<TlsConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

async fn accept(listener: TcpListener, trust: Trust, ready: mpsc::Sender<TlsConnection>) {
    let (handshakes, unauthenticated) = (
        PreauthLimit::new(MAX_HANDSHAKES),
        PreauthLimit::new(MAX_UNAUTHENTICATED),
    );
    loop {
        let (stream, permit) = match listener.accept().await {
            Ok((stream, from)) => (stream, handshakes.admit(Some(from.ip()))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        let (trust, ready) = (trust.clone(), ready.clone());
        let unauthenticated = unauthenticated.clone();
        tokio::spawn(async move {
            let pending = handshake(&trust, stream);
            let connection = permit.evicted.run_until_cancelled(pending).await.flatten();
            drop(permit);
            if let Some(mut connection) = connection {
                if connection.caller.identity().is_none() {
                    let from = connection.caller.address().map(|from| from.ip());
                    connection.unauthenticated = Some(UnauthenticatedPeer::new(unauthenticated.admit(from)));
                }
                // Sending fails only if the receiver was dropped.
                let _closed = ready.send(connection).await;
            }
        });
    }
}

async fn handshake(trust: &Trust, stream: TcpStream) -> Option<TlsConnection> {
    let address = stream.peer_addr().ok();
    let prepared = stream
        .set_nodelay(true)
        .and_then(|()| crate::connect::enable_keepalive(&stream));
    if let Err(error) = prepared {
        tracing::debug!(%error, "cannot set socket options on an accepted connection");
        return None;
    }
    match timeout(
        HANDSHAKE_TIMEOUT,
        TlsAcceptor::from(trust.server()).accept(stream),
    )
    .await
    {
        Ok(Ok(stream)) => {
            let caller = Caller::new(address, stream.get_ref().1.peer_certificates());
            Some(TlsConnection {
                stream,
                caller,
                unauthenticated: None,
            })
        }
        Ok(Err(error)) => {
            tracing::debug!(?address, %error, "TLS handshake with a client failed");
            if let Some((address, error)) =
                address.zip(error.get_ref().and_then(|inner| inner.downcast_ref()))
            {
                trust.refusals().rejected_by(address.ip(), error);
            }
            None
        }
        Err(_) => None,
    }
}

impl Trust {
    /// Performs the TLS handshake with a REST API client, which presents no certificate. The caller must
    /// apply a timeout.
    pub async fn accept_client(
        &self,
        stream: TcpStream,
        certificate: Option<&ApiCertificate>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let local = stream.local_addr()?.ip();
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let config = certificate.and_then(|certificate| certificate.config_for(&start.client_hello(), local));
        start.into_stream(config.unwrap_or_else(|| self.api())).await
    }
}

/// An accepted TLS connection and the identity of its peer.
#[derive(Debug)]
pub struct TlsConnection {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    unauthenticated: Option<UnauthenticatedPeer>,
}

/// The permit of a connection without a client certificate. Reads fail once the connection is evicted.
#[derive(Debug)]
struct UnauthenticatedPeer {
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: Permit,
}

impl UnauthenticatedPeer {
    fn new(permit: Permit) -> Self {
        Self {
            evicted: Box::pin(permit.evicted.clone().cancelled_owned()),
            _permit: permit,
        }
    }
}

impl Connected for TlsConnection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(peer) = &mut self.unauthenticated
            && peer.evicted.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
