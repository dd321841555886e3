//! One connection of the replication protocol over the reactor: frames in, frames out.
//!
//! ```text
//! shaking hands ---> sealed   every frame is encrypted
//!       |      `---> plain    none is: both ends were told that the network is theirs alone
//!       `----------> an error: the other end is nobody, or not who was expected
//! ```
//!
//! One receive is always under way, one send at most. What is received comes into an inbox of [`INBOX`] bytes or more, many
//! messages at a time; the rest of a large payload is received where it will stay, unless it has to be decrypted. Frames
//! to be sent gather until [`Channel::flush`], so that one batch of work costs one system call, and none leaves before
//! it is known who the other end is. What does not check out ends the connection: [`ChannelError`].

mod frames;
#[cfg(test)]
mod socket_tests;
#[cfg(test)]
mod tests;
pub(crate) mod tls;

use std::io;

use stor_device::{Buf, BufPool, Completion, Fd, Outcome, Piece, Reactor};
use stor_pki::Wire;
use stor_replication::body::Body;
use stor_replication::wire::{Features, HEADER, Header, WireError, crc32c};
use thiserror::Error;

pub(crate) use self::frames::Messages;
use self::frames::{Frames, Partial};
use self::tls::{Failed, Tls, TlsError};
use crate::payload::Data;

/// Bytes received at once. Holds seven 4 KiB writes, and more than one TLS record.
const INBOX: usize = 32 << 10;
/// A payload that lacks more than that is received straight into its place.
const DIRECT: usize = INBOX / 2;
/// The inbox while a payload that lacks more than that has to be decrypted first: a quarter of the system calls.
const LARGE: usize = 4 * INBOX;
/// Bytes that may wait to be sent. Far above what both sides have in flight; a peer that lets more pile up
/// does not read.
const OUTBOX: usize = 256 << 20;
/// Frames are encrypted for one send until they are as many bytes as this: a backlog neither takes its memory twice nor holds
/// up everybody else on the thread.
const SEALED: usize = 512 << 10;
/// Pieces a connection keeps room for while none waits.
const ROOM: usize = 256;
/// How an encrypted message of TLS begins. In plain mode it is the other end's word that it does not take our certificate.
const RECORD: [u8; 3] = [23, 3, 3];

/// Why a connection is of no more use.
#[derive(Debug, Error)]
pub(crate) enum ChannelError {
    /// The peer closed it, or the network did.
    #[error("the connection ended")]
    Ended,
    /// The system said no.
    #[error("{0}")]
    System(#[from] io::Error),
    /// Not the protocol.
    #[error("{0}")]
    Wire(#[from] WireError),
    /// Nobody of the cluster, or not who was expected.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// The peer does not take our certificate.
    #[error("the other end refuses this node's certificate")]
    Refused,
    /// The peer does not read.
    #[error("the peer does not take its messages")]
    Stuffed,
}

impl From<Failed> for ChannelError {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::Tls(error) => Self::Tls(error),
            Failed::Wire(error) => Self::Wire(error),
        }
    }
}

/// What goes over the wire now.
#[derive(Debug)]
enum Stage {
    /// The handshake. Frames wait.
    Shaking(Box<Tls>),
    Sealed(Box<Tls>),
    Plain,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Channel {
    fd: Fd,
    recv_token: u64,
    send_token: u64,
    stage: Stage,
    /// The node at the other end, once the handshake is over.
    peer: Option<String>,
    frames: Frames,
    /// Bytes of an unfinished record at the start of the inbox.
    have: usize,
    /// The inbox, and the payload that is received right into its place meanwhile.
    direct: Option<(Buf, Partial)>,
    /// TLS's own messages: they go before everything else.
    notes: Vec<u8>,
    out: Vec<Piece>,
    out_bytes: usize,
    sending: bool,
}

impl Channel {
    /// Takes a connection over, begins to shake hands and to receive.
    pub(crate) fn new(
        fd: Fd,
        tls: Tls,
        (recv_token, send_token): (u64, u64),
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> Result<Self, ChannelError> {
        let mut channel = Self {
            fd,
            recv_token,
            send_token,
            stage: Stage::Shaking(Box::new(tls)),
            peer: None,
            frames: Frames::new(),
            have: 0,
            direct: None,
            notes: Vec::new(),
            out: Vec::new(),
            out_bytes: 0,
            sending: false,
        };
        // The client speaks first.
        channel.take(&mut [], pool, &mut Messages::new())?;
        channel.flush(reactor, pool)?;
        reactor.recv(fd, pool.take(INBOX), 0, recv_token);
        Ok(channel)
    }

    /// The connection's descriptor.
    pub(crate) fn fd(&self) -> Fd {
        self.fd
    }

    /// The node at the other end, once that is known: then the connection can be used.
    pub(crate) fn peer(&self) -> Option<&str> {
        self.peer.as_deref()
    }

    /// The features that both ends support; `None` until the peer has sent a message.
    pub(crate) fn features(&self) -> Option<Features> {
        self.frames.features
    }

    /// A receive completed: appends the messages it brought and goes on receiving. There may be something to send then.
    pub(crate) fn received(
        &mut self,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<(), ChannelError> {
        let (Outcome::Count(count @ 1..), Some(mut buf)) = (completion.result?, completion.buf) else {
            return Err(ChannelError::Ended);
        };
        if let Some((inbox, partial)) = self.direct.take() {
            self.frames.received(partial, count, buf, messages)?;
            buf = inbox;
        } else {
            let have = self.have + count;
            let received = buf.get_mut(..have).unwrap_or_default();
            let known = messages.len();
            let taken = self.take(received, pool, messages);
            if taken.is_err() {
                self.say_last(reactor);
                // What came with the end of the handshake was opened before it was known that it is of nobody.
                if self.peer.is_none() {
                    messages.truncate(known);
                }
            }
            let taken = taken?;
            buf.copy_within(taken..have, 0);
            self.have = have - taken;
        }
        if matches!(self.stage, Stage::Plain)
            && let Some((partial, place)) = self.frames.lend(DIRECT)
        {
            let from = partial.filled();
            self.direct = Some((buf, partial));
            reactor.recv(self.fd, place, from, self.recv_token);
        } else {
            let inbox = self.fitting(buf, pool);
            reactor.recv(self.fd, inbox, self.have, self.recv_token);
        }
        Ok(())
    }

    /// An inbox of the size that what comes next asks for, with what is in this one.
    fn fitting(&self, inbox: Buf, pool: &BufPool) -> Buf {
        let size = match self.stage {
            Stage::Sealed(_) if self.frames.lacking() > DIRECT => LARGE,
            Stage::Shaking(_) | Stage::Sealed(_) | Stage::Plain => INBOX,
        };
        if inbox.len() == size {
            return inbox;
        }
        let mut other = pool.take(size);
        // Less than a record.
        if let (Some(room), Some(there)) = (other.get_mut(..self.have), inbox.get(..self.have)) {
            room.copy_from_slice(there);
        }
        other
    }

    /// Takes what it can of these bytes; answers how many.
    fn take(
        &mut self,
        received: &mut [u8],
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<usize, ChannelError> {
        let frames = &mut self.frames;
        let mut used = 0;
        if let Stage::Shaking(tls) | Stage::Sealed(tls) = &mut self.stage {
            let take = &mut |plain: &[u8]| frames.take(plain, pool, messages);
            used = tls.open(received, &mut self.notes, take)?;
        }
        if let Stage::Shaking(tls) = &self.stage
            && tls.is_ready()
        {
            let (peer, wire) = tls.peer()?;
            self.peer = Some(peer);
            self.stage = match (wire, std::mem::replace(&mut self.stage, Stage::Plain)) {
                (Wire::Sealed, Stage::Shaking(tls)) => Stage::Sealed(tls),
                (Wire::Sealed | Wire::Plain, _) => Stage::Plain,
            };
        }
        if matches!(self.stage, Stage::Plain) {
            let plain = received.get(used..).unwrap_or_default();
            if self.frames.is_between() && plain.starts_with(&RECORD) {
                return Err(ChannelError::Refused);
            }
            self.frames.take(plain, pool, messages)?;
            used = received.len();
        }
        Ok(used)
    }

    /// Tells the other end why this one goes, if there is something to tell and it fits into the socket.
    fn say_last(&self, reactor: &mut Reactor) {
        if self.notes.is_empty() || self.sending {
            return;
        }
        if let Some(socket) = reactor.descriptor(self.fd) {
            let flags = rustix::net::SendFlags::DONTWAIT | rustix::net::SendFlags::NOSIGNAL;
            let _courtesy = rustix::net::send(socket, &self.notes, flags);
        }
    }

    /// Queues a message.
    pub(crate) fn push(&mut self, header: &Header, body: Body<Data>) {
        let piece = match body {
            Body::None => None,
            Body::Data(data) => Some((
                Piece::Shared(data.buffer.clone(), data.range.clone()),
                data.len(),
                data.crc,
            )),
            Body::Bytes(bytes) if bytes.is_empty() => None,
            Body::Bytes(bytes) => {
                let (len, crc) = (bytes.len(), crc32c(&bytes));
                Some((Piece::Bytes(bytes.into()), len, crc))
            }
        };
        let (len, crc) = piece.as_ref().map_or((0, 0), |(_, len, crc)| (*len, *crc));
        self.out.push(Piece::copy(
            &header.encode(u32::try_from(len).unwrap_or(u32::MAX), crc),
        ));
        self.out.extend(piece.map(|(piece, ..)| piece));
        self.out_bytes += HEADER + len;
    }

    /// Sends what is queued, unless a send is under way: then its end sends it.
    pub(crate) fn flush(&mut self, reactor: &mut Reactor, pool: &BufPool) -> Result<(), ChannelError> {
        if self.out_bytes > OUTBOX {
            return Err(ChannelError::Stuffed);
        }
        if self.sending || !self.has_more() {
            return Ok(());
        }
        let mut pieces = reactor.pieces();
        if !self.notes.is_empty() {
            pieces.push(Piece::Bytes(std::mem::take(&mut self.notes).into()));
        }
        match &mut self.stage {
            Stage::Shaking(_) => {}
            Stage::Sealed(tls) => {
                let mut bytes = 0;
                let portion = self.out.iter().take_while(|piece| {
                    let fits = bytes < SEALED;
                    bytes += if fits { piece.as_slice().len() } else { 0 };
                    fits
                });
                let count = portion.count();
                tls.seal(self.out.get(..count).unwrap_or_default(), pool, &mut pieces)?;
                self.out.drain(..count);
                self.out_bytes = self.out_bytes.saturating_sub(bytes);
                if self.out.is_empty() {
                    self.out.shrink_to(ROOM);
                }
            }
            Stage::Plain if pieces.is_empty() => {
                std::mem::swap(&mut pieces, &mut self.out);
                self.out_bytes = 0;
            }
            Stage::Plain => {
                pieces.append(&mut self.out);
                self.out_bytes = 0;
            }
        }
        self.sending = true;
        reactor.send(self.fd, pieces, self.send_token);
        Ok(())
    }

    /// There is something that could be sent now.
    pub(crate) fn has_more(&self) -> bool {
        let frames = !self.out.is_empty() && !matches!(self.stage, Stage::Shaking(_));
        frames || !self.notes.is_empty()
    }

    /// Something has not left yet.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending || self.has_more()
    }

    /// A send completed.
    pub(crate) fn sent(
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
