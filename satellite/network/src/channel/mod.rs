//! One framed connection of the replication protocol, driven by the reactor.
//!
//! One receive is always in flight, and at most one send. Outgoing frames are queued until [`Channel::flush`], so
//! that a batch of work costs one system call. They stay queued until the peer is authenticated. Any failed check
//! closes the connection with a [`ChannelError`].

mod frames;
#[doc(hidden)]
pub mod fuzzing;
mod handover;
mod inbox;
mod record_writer;
mod records;
mod session;
#[cfg(test)]
mod socket_tests;
#[cfg(test)]
mod tests;
pub mod tls;

use std::io;
use std::time::Duration;

use stor_device::{Buf, BufPool, Completion, Fd, Outcome, Reactor, Segment};
use stor_host::release::TooOld;
use stor_replication::body::Body;
use stor_replication::ids::OpId;
use stor_replication::time::Time;
use stor_replication::wire::{HEADER, Header, WireError, crc32c};
use thiserror::Error;

use self::frames::Frames;
pub use self::frames::Messages;
pub use self::handover::Detached;
use self::inbox::Inbox;
use self::session::Session;
use self::tls::{Tls, TlsError};
use crate::payload::Data;
use crate::receive_batch::ReceiveBatch;

/// Maximum number of bytes queued for sending. Far more than both sides have in flight, so a larger backlog
/// means that the peer is not reading.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A send takes frames until they reach this many bytes, so that the encryption of a backlog neither doubles its
/// memory use nor stalls other work on the thread.
const SEND_BATCH_BYTES: usize = 512 << 10;
/// Capacity, in pieces, that an empty send queue keeps.
const IDLE_QUEUE_CAPACITY: usize = 256;

/// The interval between the progress notices for one message. An engine then has no reason to ping or probe (L1).
const NOTICE_INTERVAL: Duration = Duration::from_millis(250);

/// An error that closes the connection.
#[derive(Debug, Error)]
pub enum ChannelError {
    /// The peer or the network closed the connection.
    #[error("the connection was closed")]
    Closed,
    /// A system call failed.
    #[error("{0}")]
    System(#[from] io::Error),
    /// The peer violated the wire protocol.
    #[error("{0}")]
    Wire(#[from] WireError),
    /// The peer's release is older than the previous one.
    #[error("{0}")]
    TooOld(Box<TooOld>),
    /// TLS failed, for example because the peer is not a node of this cluster or not the expected node.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// The peer rejected this node's certificate.
    #[error("the peer rejected this node's certificate")]
    CertificateRejected,
    /// The send queue exceeded [`MAX_QUEUED_BYTES`].
    #[error("the send queue is full because the peer is not reading")]
    SendQueueFull,
}

impl ChannelError {
    /// The error for an invalid message from `node`.
    pub fn of_message(error: WireError, node: &str) -> Self {
        if let WireError::TooOld(_) = error {
            // A header has no release number.
            Self::TooOld(Box::new(TooOld::new(format!("the peer on node {node}"), "")))
        } else {
            Self::Wire(error)
        }
    }
}

/// An authenticated connection that sends and receives replication messages.
#[derive(Debug)]
pub struct Channel {
    fd: Fd,
    recv_token: u64,
    send_token: u64,
    session: Session,
    inbox: Inbox,
    out: Vec<Segment>,
    out_bytes: usize,
    sending: bool,
    /// The last message that was found incomplete, and the time of that or of its last notice.
    incomplete: (OpId, Time),
}

impl Channel {
    /// Takes ownership of a connection, starts the handshake and submits the first receive.
    pub fn new(
        fd: Fd,
        tls: Tls,
        tokens: (u64, u64),
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> Result<Self, ChannelError> {
        let (inbox, buf) = Inbox::new(Frames::new(), &[], pool);
        let mut channel = Self::with(fd, tokens, Session::new(tls)?, inbox);
        channel.flush(reactor, pool)?;
        channel.receive_next(buf, reactor);
        Ok(channel)
    }

    fn with(fd: Fd, (recv_token, send_token): (u64, u64), session: Session, inbox: Inbox) -> Self {
        Self {
            fd,
            recv_token,
            send_token,
            session,
            inbox,
            out: Vec::new(),
            out_bytes: 0,
            sending: false,
            incomplete: Default::default(),
        }
    }

    /// The connection's descriptor.
    pub fn fd(&self) -> Fd {
        self.fd
    }

    /// The peer's node name. `Some` once the peer is authenticated and the connection is usable.
    pub fn peer(&self) -> Option<&str> {
        self.session.peer.as_deref()
    }

    /// The key with which the peer has authenticated.
    pub fn peer_key(&self) -> Option<&stor_pki::KeyId> {
        self.session.peer_key.as_ref()
    }

    /// Handles a completed receive: appends the decoded messages, with those that have arrived since, and
    /// submits the next receive. There may be data to send afterwards.
    pub fn received(
        &mut self,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<(), ChannelError> {
        let (mut buf, mut count) = received_bytes(completion)?;
        let mut batch = ReceiveBatch::default();
        loop {
            let was_full = self.inbox.receive_offset() + count == buf.len();
            buf = self.decode_bytes(buf, count, reactor, pool, messages)?;
            let from = self.inbox.receive_offset();
            count = if batch.continues(count, messages.len()) && was_full {
                reactor.recv_now(self.fd, buf.get_mut(from..).unwrap_or_default())
            } else {
                0
            };
            if count == 0 {
                self.receive_next(buf, reactor);
                return Ok(());
            }
        }
    }

    /// Like [`Channel::received`], but submits no receive. Returns the buffer for [`Channel::receive_next`] or
    /// [`Channel::detach`].
    pub fn decode(
        &mut self,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<Buf, ChannelError> {
        let (buf, count) = received_bytes(completion)?;
        self.decode_bytes(buf, count, reactor, pool, messages)
    }

    /// Decodes `count` new bytes in `buf`, and returns the buffer for the next receive.
    fn decode_bytes(
        &mut self,
        buf: Buf,
        count: usize,
        reactor: &mut Reactor,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<Buf, ChannelError> {
        let decoded = self.inbox.decode(buf, count, &mut self.session, pool, messages);
        decoded.map_err(|error| {
            self.send_alert(reactor);
            match (error, self.peer()) {
                (ChannelError::Wire(error), Some(node)) => ChannelError::of_message(error, node),
                (error, _) => error,
            }
        })
    }

    /// Returns a progress notice if a large message is taking long to arrive. Call this after each receive.
    //= docs/dev/replication.md#L1
    pub fn progress_notice(&mut self, now: impl FnOnce() -> Time) -> Option<Header> {
        let (header, now) = (self.inbox.incomplete()?, now());
        let (op, since) = self.incomplete;
        if op == header.op && now.since(since) < NOTICE_INTERVAL {
            return None;
        }
        self.incomplete = (header.op, now);
        (op == header.op).then(|| Header::progress_notice(header.volume, header.replica, op))
    }

    /// Submits the next receive. `buf` is the result of [`Channel::decode`].
    pub fn receive_next(&self, buf: Buf, reactor: &mut Reactor) {
        reactor.recv(self.fd, buf, self.inbox.receive_offset(), self.recv_token);
    }

    /// Sends the pending TLS alert before the connection closes, if there is one and it fits in the socket
    /// buffer.
    fn send_alert(&self, reactor: &mut Reactor) {
        if self.session.output.is_empty() || self.sending {
            return;
        }
        if let Some(socket) = reactor.descriptor(self.fd) {
            let flags = rustix::net::SendFlags::DONTWAIT | rustix::net::SendFlags::NOSIGNAL;
            let _best_effort = rustix::net::send(socket, &self.session.output, flags);
        }
    }

    /// Queues a message.
    pub fn push(&mut self, header: &Header, body: Body<Data>) {
        let piece = match body {
            Body::None => None,
            Body::Data(data) => {
                let (len, crc) = (data.len(), data.crc());
                Some((Segment::Shared(data.buffer, data.range), len, crc))
            }
            Body::Bytes(bytes) if bytes.is_empty() => None,
            Body::Bytes(bytes) => {
                let (len, crc) = (bytes.len(), crc32c(&bytes));
                Some((Segment::Bytes(bytes.into()), len, crc))
            }
        };
        let (len, crc) = piece.as_ref().map_or((0, 0), |(_, len, crc)| (*len, *crc));
        self.out.push(Segment::copy(
            &header.encode(u32::try_from(len).unwrap_or(u32::MAX), crc),
        ));
        self.out.extend(piece.map(|(piece, ..)| piece));
        self.out_bytes += HEADER + len;
    }

    /// Sends the queued data. If a send is in flight, its completion sends the data instead.
    pub fn flush(&mut self, reactor: &mut Reactor, pool: &BufPool) -> Result<(), ChannelError> {
        if self.out_bytes > MAX_QUEUED_BYTES {
            return Err(ChannelError::SendQueueFull);
        }
        if self.sending || !self.has_more() {
            return Ok(());
        }
        let (mut count, mut bytes) = (0, 0);
        for piece in self.out.iter().filter(|_| self.session.peer.is_some()) {
            if bytes >= SEND_BATCH_BYTES {
                break;
            }
            (count, bytes) = (count + 1, bytes + piece.as_slice().len());
        }
        let mut pieces = reactor.segment_vec();
        self.session
            .send(self.out.drain(..count), bytes, pool, &mut pieces)?;
        self.out_bytes = self.out_bytes.saturating_sub(bytes);
        if self.out.is_empty() {
            self.out.shrink_to(IDLE_QUEUE_CAPACITY);
        }
        self.sending = true;
        reactor.send(self.fd, pieces, self.send_token);
        Ok(())
    }

    /// Whether any queued data is ready to be sent.
    pub fn has_more(&self) -> bool {
        (!self.out.is_empty() && self.session.peer.is_some()) || !self.session.output.is_empty()
    }

    /// Whether a send is in flight or data is ready to be sent.
    pub fn is_sending(&self) -> bool {
        self.sending || self.has_more()
    }

    /// Handles a completed send.
    pub fn sent(
        &mut self,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> Result<(), ChannelError> {
        completion.result?;
        self.sending = false;
        self.flush(reactor, pool)
    }
}

/// The buffer of a completed receive, and the number of new bytes in it.
fn received_bytes(completion: Completion) -> Result<(Buf, usize), ChannelError> {
    match (completion.result?, completion.buf) {
        (Outcome::Count(count @ 1..), Some(buf)) => Ok((buf, count)),
        _ => Err(ChannelError::Closed),
    }
}
