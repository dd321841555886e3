//! The connection to an engine's control socket (see [`stor_satellite_control::engine_control`]).
//!
//! A link retries until the engine is listening, forwards the engine's messages without interpreting them,
//! and reports when the connection is lost. If the engine stops reading (it is stopped or hung), the send
//! queue fills up and the link is abandoned, so the volume's task never blocks on an engine.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stor_device::fd_passing;
use stor_satellite_control::engine_control::{FromEngine, MAX_MESSAGE, ToEngine};
use thiserror::Error;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::AbortHandle;

/// How long an adopted engine may take to send its hello. A silent one is assumed to run at the last epoch used on
/// this node.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial delay between connection attempts. An engine is listening a few milliseconds after it starts.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);

/// Maximum delay between connection attempts, which continue for as long as the engine process exists.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Maximum number of messages queued for an engine that is not reading.
const OUTGOING_QUEUE_CAPACITY: usize = 64;

/// Maximum number of bytes per read.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// An event on a link. `link` distinguishes the current link from earlier ones.
#[derive(Debug)]
pub struct LinkEvent {
    /// The number of the link.
    pub link: u64,
    /// The kind of event.
    pub kind: LinkEventKind,
}

/// The kind of a [`LinkEvent`].
#[derive(Debug)]
pub enum LinkEventKind {
    /// The connection was established.
    Up {
        /// The pid of the peer process.
        pid: i32,
    },
    /// A message from the engine, with the file descriptor that accompanied it, if any.
    Message(Box<FromEngine>, Option<OwnedFd>),
    /// The connection was lost.
    Lost(LinkError),
}

/// The reason why a link was lost.
#[derive(Debug, Error)]
pub enum LinkError {
    /// The engine exited or closed the socket.
    #[error("the engine closed its control socket")]
    Closed,
    /// An I/O error on the socket.
    #[error("control socket: {0}")]
    System(#[from] io::Error),
    /// A message exceeds the size limit.
    #[error("a message of {0} bytes from the engine exceeds the size limit")]
    TooLong(usize),
    /// A message is not valid JSON, or comes from an incompatible release.
    #[error("cannot decode a message from the engine: {0}")]
    Unreadable(#[source] serde_json::Error),
}

/// A connection to an engine's control socket. Dropping it closes the connection.
#[derive(Debug)]
pub struct Link {
    number: u64,
    outgoing: mpsc::Sender<Vec<u8>>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    /// Starts connecting to `socket`. All events of the link are sent to `events`.
    pub fn start(number: u64, socket: PathBuf, events: mpsc::Sender<LinkEvent>) -> Self {
        let (outgoing, queue) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        let task = tokio::spawn(run(number, socket, queue, events)).abort_handle();
        Self {
            number,
            outgoing,
            task,
        }
    }

    /// Returns the number that was passed to `start`.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Queues a message. Returns `false` if the engine is not reading, in which case the link should be
    /// abandoned.
    pub fn send(&self, message: &ToEngine) -> bool {
        let Ok(text) = serde_json::to_vec(message) else {
            tracing::error!("cannot encode a message to the engine");
            return false;
        };
        let Ok(length) = u32::try_from(text.len()) else {
            tracing::error!(bytes = text.len(), "a message to the engine is too long");
            return false;
        };
        let mut frame = Vec::with_capacity(4 + text.len());
        frame.extend_from_slice(&length.to_le_bytes());
        frame.extend_from_slice(&text);
        // A link that has ended is kept until the engine's last messages and its loss have been handled.
        !matches!(self.outgoing.try_send(frame), Err(TrySendError::Full(_)))
    }
}

async fn run(link: u64, socket: PathBuf, queue: mpsc::Receiver<Vec<u8>>, events: mpsc::Sender<LinkEvent>) {
    let stream = Arc::new(dial(&socket).await);
    let emit = |kind| events.send(LinkEvent { link, kind });
    let pid =
        rustix::net::sockopt::socket_peercred(&*stream).map_or(0, |peer| peer.pid.as_raw_nonzero().get());
    if emit(LinkEventKind::Up { pid }).await.is_err() {
        return;
    }
    let mut reader = Reader {
        stream: Arc::clone(&stream),
        bytes: Vec::new(),
        descriptor: None,
        is_first: true,
    };
    let error = tokio::select! {
        error = write(&stream, queue) => error,
        error = async {
            loop {
                match reader.next().await {
                    Ok((message, descriptor)) => {
                        if emit(LinkEventKind::Message(Box::new(message), descriptor)).await.is_err() {
                            return LinkError::Closed;
                        }
                    }
                    Err(error) => return error,
                }
            }
        } => error,
    };
    // This fails only if the volume's task has exited, in which case the event is not needed.
    drop(emit(LinkEventKind::Lost(error)).await);
}

/// Retries until the connection succeeds. The owner of the link drops it when the engine process exits.
async fn dial(socket: &Path) -> UnixStream {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        match UnixStream::connect(socket).await {
            Ok(stream) => return stream,
            Err(error) => {
                tracing::trace!(socket = %socket.display(), %error, "the engine is not listening yet");
            }
        }
        tokio::time::sleep(backoff).await;
        // Grow slowly, because the device is paused until the engine is configured.
        backoff = (backoff + backoff / 4).min(MAX_BACKOFF);
    }
}

/// Writes queued messages until the queue is closed. A failed write does not close the link: the engine's
/// last messages must still be read, and the reader then sees the end of the stream.
async fn write(stream: &UnixStream, mut queue: mpsc::Receiver<Vec<u8>>) -> LinkError {
    while let Some(frame) = queue.recv().await {
        let mut rest = frame.as_slice();
        while !rest.is_empty() {
            let written = stream
                .async_io(Interest::WRITABLE, || stream.try_write(rest))
                .await;
            match written {
                Ok(count) => rest = rest.get(count..).unwrap_or_default(),
                Err(error) => {
                    tracing::debug!(%error, "cannot write to the engine's control socket");
                    return std::future::pending().await;
                }
            }
        }
    }
    LinkError::Closed
}

struct Reader {
    stream: Arc<UnixStream>,
    bytes: Vec<u8>,
    descriptor: Option<OwnedFd>,
    is_first: bool,
}

impl Reader {
    async fn next(&mut self) -> Result<(FromEngine, Option<OwnedFd>), LinkError> {
        loop {
            if let Some(message) = self.take()? {
                // One read can return a descriptor together with earlier messages that have none.
                let has_descriptor =
                    std::mem::take(&mut self.is_first) || matches!(message, FromEngine::Client(_));
                return Ok((message, self.descriptor.take_if(|_| has_descriptor)));
            }
            let mut chunk = vec![0; READ_BUFFER_BYTES];
            let received = self
                .stream
                .async_io(Interest::READABLE, || {
                    fd_passing::receive(&*self.stream, &mut chunk)
                })
                .await?;
            if received.count == 0 {
                return Err(LinkError::Closed);
            }
            self.bytes
                .extend_from_slice(chunk.get(..received.count).unwrap_or_default());
            self.descriptor = received.fds.into_iter().last().or(self.descriptor.take());
        }
    }

    fn take(&mut self) -> Result<Option<FromEngine>, LinkError> {
        let Some(header) = self.bytes.first_chunk::<4>() else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_le_bytes(*header)).unwrap_or(usize::MAX);
        if length > MAX_MESSAGE {
            return Err(LinkError::TooLong(length));
        }
        let Some(text) = self.bytes.get(4..4 + length) else {
            return Ok(None);
        };
        let message = serde_json::from_slice(text).map_err(LinkError::Unreadable)?;
        self.bytes.drain(..4 + length);
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_to_an_engine_that_has_exited_does_not_cost_its_last_events() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("control");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let (sender, mut events) = mpsc::channel(8);
        let link = Link::start(1, socket, sender);
        drop(listener.accept().await.unwrap());
        link.outgoing.closed().await;
        assert!(link.send(&ToEngine::Stop), "the link would be dropped");
        let kinds = [events.recv().await, events.recv().await].map(|event| event.unwrap().kind);
        std::assert_matches!(kinds, [LinkEventKind::Up { .. }, LinkEventKind::Lost(_)]);
    }
}
