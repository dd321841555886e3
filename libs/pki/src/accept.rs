//! Connections that come in: TCP, then the handshake, then they are handed out. Strangers are bounded, before and after it
//! (`crowd.rs`); members of the cluster are not.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

use crate::peer_identity::Caller;
use crate::preauth_limit::{Crowd, Place};
use crate::tls::Trust;

/// For a handshake; on a LAN it takes a few milliseconds. Longer than a busy machine needs.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Handshakes under way.
const AT_ONCE: usize = 256;
/// Connections of those who have shown no certificate: to join takes one, for a moment.
const STRANGERS: usize = 256;
/// After an error of the system, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// Handed out and not yet taken.
const READY: usize = 16;

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub struct Incoming {
    ready: mpsc::Receiver<Secured>,
    _accepting: AbortOnDropHandle<()>,
}

impl Incoming {
    /// On a bound listener. `trust` is asked at each connection, so that new credentials count from then on.
    pub fn new(listener: TcpListener, trust: Trust) -> Self {
        let (sender, ready) = mpsc::channel(READY);
        let accepting = tokio::spawn(accept(listener, trust, sender));
        Self {
            ready,
            _accepting: AbortOnDropHandle::new(accepting),
        }
    }
}

impl Stream for Incoming {
    type Item = io::Result<Secured>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(cx).map(|one| one.map(Ok))
    }
}

async fn accept(listener: TcpListener, trust: Trust, ready: mpsc::Sender<Secured>) {
    let (shaking, strangers) = (Crowd::new(AT_ONCE), Crowd::new(STRANGERS));
    loop {
        let (stream, place) = match listener.accept().await {
            Ok((stream, from)) => (stream, shaking.enter(Some(from.ip()))),
            Err(error) => {
                tracing::warn!(%error, "a connection could not be taken");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let (acceptor, ready) = (TlsAcceptor::from(trust.server()), ready.clone());
        let strangers = strangers.clone();
        tokio::spawn(async move {
            let shaken = shake_hands(acceptor, stream);
            let secured = place.lost.run_until_cancelled(shaken).await.flatten();
            drop(place);
            if let Some(mut secured) = secured {
                if secured.caller.identity().is_none() {
                    let from = secured.caller.address().map(|from| from.ip());
                    secured.stranger = Some(Stranger::new(strangers.enter(from)));
                }
                // Nobody takes connections any more.
                let _closed = ready.send(secured).await;
            }
        });
    }
}

async fn shake_hands(acceptor: TlsAcceptor, stream: TcpStream) -> Option<Secured> {
    let address = stream.peer_addr().ok();
    let prepared = stream
        .set_nodelay(true)
        .and_then(|()| crate::connect::keep_alive(&stream));
    if let Err(error) = prepared {
        tracing::debug!(%error, "a connection ended before it began");
        return None;
    }
    match timeout(HANDSHAKE, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            let caller = Caller::new(address, stream.get_ref().1.peer_certificates());
            Some(Secured {
                stream,
                caller,
                stranger: None,
            })
        }
        Ok(Err(error)) => {
            tracing::debug!(?address, %error, "a connection was refused");
            None
        }
        Err(_) => None,
    }
}

impl Trust {
    /// The handshake with a client of the REST API, who shows no certificate. Without a deadline of its own.
    pub async fn accept_client(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.api()).accept(stream).await
    }
}

/// A connection whose other end is known.
#[derive(Debug)]
pub struct Secured {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    stranger: Option<Stranger>,
}

/// Somebody without a certificate: his connection ends when others need its place.
#[derive(Debug)]
struct Stranger {
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
    _place: Place,
}

impl Stranger {
    fn new(place: Place) -> Self {
        Self {
            lost: Box::pin(place.lost.clone().cancelled_owned()),
            _place: place,
        }
    }
}

impl Connected for Secured {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Secured {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(stranger) = &mut self.stranger
            && stranger.lost.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Secured {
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
