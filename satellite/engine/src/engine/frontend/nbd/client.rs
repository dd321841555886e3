//! One NBD client connection on the engine's socket: parses requests and sends replies.
//!
//! Receiving pauses while the engine is at its request limits (see [`Client::received`]). Further requests
//! then stay in the client's socket. One receive can hold a thousand large reads, so parsed requests wait in a queue
//! until the engine has room for them.

use std::collections::VecDeque;
use std::io;

use stor_device::{Buf, BufPool, Completion, Fd, Outcome, Reactor, Segment};
use stor_replication::engine::IoError;
use stor_satellite_control::engine_control::NbdConnection;
use stor_satellite_network::receive_batch::{LOOKAHEAD, ReceiveBatch};
use stor_transport::nbd::{
    self, Command, ContextId, Cookie, ErrorCode, Export, Handshake, NbdError, Negotiated, Progress,
    REQUEST_BYTES, Request,
};
use thiserror::Error;

use crate::engine::frontend::is_interrupted;
use crate::engine::request::{Outcome as Done, ReplyKind};

/// Size of one receive, except for large payloads. Larger than the longest handshake option with its header,
/// and enough for a few small writes.
const INBOX_SIZE: usize = 32 << 10;

/// An error that closes a client connection.
#[derive(Debug, Error)]
pub(super) enum ClientError {
    /// The client closed the connection.
    #[error("the client disconnected")]
    Disconnected,
    /// A system call failed.
    #[error("{0}")]
    System(#[from] io::Error),
    /// The client violated the NBD protocol.
    #[error("{0}")]
    Protocol(#[from] NbdError),
}

/// A received request, with its payload if it is a write.
pub(super) type Incoming = (Request, Option<Buf>);

#[derive(Debug)]
enum Stage {
    Handshake(Box<Handshake>),
    Transmission(Negotiated),
}

/// A rejected request. Its reply waits until the payload has been read, because clients such as libnbd treat
/// a reply to a request that they are still sending as a protocol error.
#[derive(Debug)]
struct Rejected {
    /// Bytes of the payload that have not arrived yet.
    unread: u32,
    reply: Vec<u8>,
}

/// The state of one NBD connection.
#[derive(Debug)]
pub(super) struct Client {
    fd: Fd,
    recv_token: u64,
    send_token: u64,
    stage: Stage,
    buffered: usize,
    /// The inbox, while a payload is being received into its own buffer or receiving is paused.
    idle_inbox: Option<Buf>,
    payload: Option<(Request, usize)>,
    /// A rejected request whose payload is still being skipped.
    rejected: Option<Rejected>,
    /// The requests that the engine has not taken yet. Receiving pauses for them, so there are at most two batches.
    pub(super) incoming: VecDeque<Incoming>,
    paused: bool,
    out: Vec<Segment>,
    /// Bytes queued and not yet handed to a send.
    out_bytes: usize,
    sending: bool,
    /// The client has requested a disconnect. The connection closes once all requests are answered.
    disconnecting: bool,
    /// Number of unanswered requests.
    waiting: usize,
}

impl Client {
    /// Takes ownership of a connection and sends the NBD greeting.
    pub(super) fn new(
        fd: Fd,
        export: &Export,
        tokens: (u64, u64),
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> Result<Self, nbd::ExportError> {
        let mut handshake = Handshake::new(export)?;
        let mut greeting = Vec::new();
        if let Err(error) = handshake.feed(&[], &mut greeting) {
            tracing::error!(%error, "cannot create the NBD greeting");
        }
        let mut client = Self::at(Stage::Handshake(Box::new(handshake)), fd, tokens);
        client.out.push(Segment::Bytes(greeting.into()));
        client.flush(reactor);
        reactor.recv(fd, pool.take(INBOX_SIZE), 0, tokens.0);
        Ok(client)
    }

    /// Takes ownership of a connection that the previous engine handed over.
    pub(super) fn continued(
        fd: Fd,
        connection: &NbdConnection,
        tokens: (u64, u64),
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> Self {
        let negotiated = Negotiated {
            structured: connection.structured,
            meta_base_allocation: connection.allocation_context.map(ContextId),
            no_zeroes: true,
        };
        let mut client = Self::at(Stage::Transmission(negotiated), fd, tokens);
        let mut inbox = pool.take(INBOX_SIZE);
        for (to, from) in inbox.iter_mut().zip(&connection.received) {
            *to = *from;
            client.buffered += 1;
        }
        reactor.recv(fd, inbox, client.buffered, tokens.0);
        client
    }

    fn at(stage: Stage, fd: Fd, tokens: (u64, u64)) -> Self {
        Self {
            fd,
            recv_token: tokens.0,
            send_token: tokens.1,
            stage,
            buffered: 0,
            idle_inbox: None,
            payload: None,
            rejected: None,
            incoming: VecDeque::new(),
            paused: false,
            out: Vec::new(),
            out_bytes: 0,
            sending: false,
            disconnecting: false,
            waiting: 0,
        }
    }

    /// Cancels the receive in flight, which pauses the client. A partly received write is completed first.
    pub(super) fn interrupt(&self, reactor: &mut Reactor) {
        if !self.paused && self.payload.is_none() {
            reactor.cancel_reads(self.fd);
        }
    }

    /// Whether the client is paused and has been sent all replies.
    pub(super) fn is_at_rest(&self) -> bool {
        self.paused && self.waiting == 0 && !self.sending && self.out.is_empty()
    }

    /// The state with which the next engine continues a client that is at rest. `None` during the handshake, a
    /// disconnect or an invalid request.
    pub(super) fn connection(&self) -> Option<NbdConnection> {
        let (Stage::Transmission(negotiated), None, false) =
            (&self.stage, &self.rejected, self.disconnecting)
        else {
            return None;
        };
        Some(NbdConnection {
            structured: negotiated.structured,
            allocation_context: negotiated.meta_base_allocation.map(|context| context.0),
            received: self.idle_inbox.as_ref()?.get(..self.buffered)?.to_vec(),
        })
    }

    pub(super) fn fd(&self) -> Fd {
        self.fd
    }

    /// Handles a completed receive. With `pause`, no further receive is submitted until [`Client::resume`].
    pub(super) fn received(
        &mut self,
        completion: Completion,
        pause: bool,
        reactor: &mut Reactor,
        pool: &BufPool,
        export: &Export,
    ) -> Result<(), ClientError> {
        if completion.result.as_ref().is_err_and(is_interrupted) {
            (self.idle_inbox, self.paused) = (completion.buf, true);
            return Ok(());
        }
        let (Outcome::Count(mut count @ 1..), Some(mut buf)) = (completion.result?, completion.buf) else {
            return Err(ClientError::Disconnected);
        };
        let mut batch = ReceiveBatch::default();
        loop {
            let was_full = self.receive_offset() + count == buf.len();
            buf = self.decode(buf, count, pool, export)?;
            if pause && self.payload.is_none() {
                self.idle_inbox = Some(buf);
                self.paused = true;
                return Ok(());
            }
            let from = self.receive_offset();
            count = if batch.continues(count, self.incoming.len()) && was_full && !pause {
                reactor.recv_now(self.fd, buf.get_mut(from..).unwrap_or_default())
            } else {
                0
            };
            if count == 0 {
                reactor.recv(self.fd, buf, from, self.recv_token);
                return Ok(());
            }
        }
    }

    /// The position in the current receive buffer where new bytes go.
    fn receive_offset(&self) -> usize {
        self.payload.map_or(self.buffered, |(_, filled)| filled)
    }

    /// Parses `count` new bytes in `buf`. Returns the buffer for the next receive: an incomplete payload, or
    /// the inbox.
    fn decode(
        &mut self,
        mut buf: Buf,
        count: usize,
        pool: &BufPool,
        export: &Export,
    ) -> Result<Buf, ClientError> {
        let mut inbox = match self.payload.take() {
            Some((request, filled)) if filled + count < buf.len() => {
                self.payload = Some((request, filled + count));
                return Ok(buf);
            }
            Some((request, _)) => {
                self.arrived(request, Some(buf));
                let mut inbox = self.idle_inbox.take().unwrap_or_else(|| pool.take(INBOX_SIZE));
                // The next request is probably a large write too.
                inbox.set_len(if request.payload_len() as usize >= INBOX_SIZE {
                    LOOKAHEAD
                } else {
                    INBOX_SIZE
                });
                inbox
            }
            None => {
                self.buffered += count;
                buf.set_len(INBOX_SIZE);
                buf
            }
        };
        let start = self.parse(&inbox, pool, export)?;
        inbox.copy_within(start.at..self.buffered, 0);
        self.buffered -= start.at;
        let Some((request, payload, filled)) = start.partial else {
            return Ok(inbox);
        };
        self.payload = Some((request, filled));
        self.idle_inbox = Some(inbox);
        Ok(payload)
    }

    /// Whether the client sends requests faster than it reads their replies.
    pub(super) fn is_backlogged(&self, max_replies: usize) -> bool {
        self.out_bytes > max_replies
    }

    /// Whether no more requests may be read from the client, whatever room the engine has.
    pub(super) fn must_wait(&self, max_replies: usize) -> bool {
        self.is_backlogged(max_replies) || !self.incoming.is_empty()
    }

    /// Resumes receiving.
    pub(super) fn resume(&mut self, reactor: &mut Reactor) {
        if std::mem::take(&mut self.paused)
            && let Some(inbox) = self.idle_inbox.take()
        {
            let buffered = self.buffered;
            reactor.recv(self.fd, inbox, buffered, self.recv_token);
        }
    }

    /// Parses all complete requests in the inbox.
    fn parse(&mut self, inbox: &Buf, pool: &BufPool, export: &Export) -> Result<Parsed, ClientError> {
        let mut at = 0;
        loop {
            let rest = inbox.get(at..self.buffered).unwrap_or_default();
            if let Some(mut rejected) = self.rejected.take() {
                let skipped = rejected.unread.min(u32::try_from(rest.len()).unwrap_or(u32::MAX));
                rejected.unread -= skipped;
                at += skipped as usize;
                if rejected.unread > 0 {
                    self.rejected = Some(rejected);
                    return Ok(Parsed { at, partial: None });
                }
                self.out_bytes += rejected.reply.len();
                self.out.push(Segment::Bytes(rejected.reply.into()));
                continue;
            }
            let negotiated = match &mut self.stage {
                Stage::Handshake(handshake) => {
                    let mut reply = Vec::new();
                    let (consumed, progress) = handshake.feed(rest, &mut reply)?;
                    at += consumed;
                    if !reply.is_empty() {
                        self.out.push(Segment::Bytes(reply.into()));
                    }
                    match progress {
                        Progress::NeedMore => return Ok(Parsed { at, partial: None }),
                        Progress::Ready(negotiated) => self.stage = Stage::Transmission(negotiated),
                        Progress::Closed(_) => self.disconnecting = true,
                    }
                    if self.disconnecting {
                        return Ok(Parsed {
                            at: self.buffered,
                            partial: None,
                        });
                    }
                    continue;
                }
                Stage::Transmission(negotiated) => *negotiated,
            };
            let Some(header) = rest.first_chunk::<REQUEST_BYTES>() else {
                return Ok(Parsed { at, partial: None });
            };
            let request = nbd::parse_request(header)?;
            at += REQUEST_BYTES;
            let len = request.payload_len() as usize;
            if let Err(rejection) = request.check(export, &negotiated) {
                let mut reply = Vec::new();
                nbd::rejection(&negotiated, request.cookie, rejection, &mut reply);
                let unread = request.payload_len();
                self.rejected = Some(Rejected { unread, reply });
                continue;
            }
            if len == 0 {
                self.arrived(request, None);
                continue;
            }
            let available = inbox.get(at..self.buffered).unwrap_or_default();
            let mut payload = pool.take(len);
            let filled = available.len().min(len);
            if let (Some(to), Some(from)) = (payload.get_mut(..filled), available.get(..filled)) {
                to.copy_from_slice(from);
            }
            at += filled;
            if filled < len {
                return Ok(Parsed {
                    at,
                    partial: Some((request, payload, filled)),
                });
            }
            self.arrived(request, Some(payload));
        }
    }

    /// Handles a completely received request.
    fn arrived(&mut self, request: Request, payload: Option<Buf>) {
        if request.command == Command::Disconnect {
            self.disconnecting = true;
        } else {
            self.waiting += 1;
            self.incoming.push_back((request, payload));
        }
    }

    /// Queues the reply to a request.
    pub(super) fn reply(&mut self, cookie: Cookie, reply_kind: ReplyKind, outcome: Done) {
        self.waiting = self.waiting.saturating_sub(1);
        let Stage::Transmission(negotiated) = &self.stage else {
            return;
        };
        match (outcome, reply_kind) {
            (Ok(Some(data)), ReplyKind::Read { offset }) => {
                let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
                self.out.push(if negotiated.structured {
                    Segment::copy(&nbd::read_data(cookie, true, offset, len))
                } else {
                    Segment::copy(&nbd::simple(cookie, None))
                });
                self.out_bytes += data.len();
                self.out.push(Segment::Shared(data.buffer, data.range));
            }
            (Ok(_), _) => self.out.push(Segment::copy(&nbd::success(cookie))),
            (Err(error), _) => {
                let (code, message) = match error {
                    IoError::Fenced => (ErrorCode::Shutdown, "the volume was taken over by another node"),
                    IoError::Media => (ErrorCode::Io, "no replica can read the requested range"),
                    IoError::Failed => (
                        ErrorCode::Io,
                        "acknowledged writes were lost; detach the volume and attach it again",
                    ),
                };
                let mut reply = Vec::new();
                nbd::failure(negotiated, cookie, code, message, &mut reply);
                self.out.push(Segment::Bytes(reply.into()));
            }
        }
    }

    /// Queues the reply to a `BLOCK_STATUS` request. Without a metadata context, the request was already
    /// rejected on arrival.
    pub(super) fn extents(&mut self, request: &Request, found: &[stor_replication::extents::Extent]) {
        self.waiting = self.waiting.saturating_sub(1);
        let Stage::Transmission(negotiated) = &self.stage else {
            return;
        };
        let Some(context) = negotiated.meta_base_allocation else {
            return;
        };
        let extents = found.iter().map(|extent| nbd::Extent {
            length: u64::from(extent.length),
            state: if extent.hole {
                nbd::ExtentState::Hole
            } else {
                nbd::ExtentState::Data
            },
        });
        let mut reply = Vec::new();
        nbd::block_status(context, request, extents, &mut reply);
        self.out_bytes += reply.len();
        self.out.push(Segment::Bytes(reply.into()));
    }

    /// Sends the queued replies. Returns `true` if the client has requested a disconnect and all replies have
    /// been sent.
    pub(super) fn flush(&mut self, reactor: &mut Reactor) -> bool {
        if !self.sending && !self.out.is_empty() {
            self.sending = true;
            self.out_bytes = 0;
            let spare = reactor.segment_vec();
            reactor.send(self.fd, std::mem::replace(&mut self.out, spare), self.send_token);
        }
        self.disconnecting && self.waiting == 0 && !self.sending
    }

    /// Handles a completed send.
    pub(super) fn sent(&mut self, completion: Completion) -> Result<(), ClientError> {
        completion.result?;
        self.sending = false;
        Ok(())
    }
}

/// The number of inbox bytes consumed, and the write whose payload is incomplete, if any.
struct Parsed {
    at: usize,
    partial: Option<(Request, Buf, usize)>,
}
