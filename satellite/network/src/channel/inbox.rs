//! The receive buffers of a connection, without I/O.
//!
//! ```text
//! | data | already decrypted | unread: an incomplete record | space for the next receive |
//! ```
//!
//! Small messages arrive many at a time in a buffer of [`INBOX_SIZE`], and are copied out of it. A large payload
//! is received into its own buffer, where decryption closes the gaps between its records. That receive ends
//! [`LOOKAHEAD`] bytes after the payload. It therefore gets the next header, but little of the next payload.

use std::ops::Range;

use stor_device::{Buf, BufPool, Shared};
use stor_replication::wire::Header;

use super::ChannelError;
use super::frames::{Frames, Messages, Partial};
use super::session::{Session, Stage};
use super::tls::{MAX_RECORD, record_len};
use crate::receive_batch::LOOKAHEAD;

/// Size of one receive of small messages. Holds seven 4 KiB writes, and more than one TLS record.
pub(super) const INBOX_SIZE: usize = 32 << 10;
/// The first bytes of an encrypted TLS record. In plaintext mode, such a record is the peer's alert that it
/// rejects this node's certificate.
const TLS_RECORD_PREFIX: [u8; 3] = [23, 3, 3];

/// Turns received bytes into messages. The caller holds the current buffer, and receives into it from
/// [`Inbox::receive_offset`] to its end.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) frames: Frames,
    /// The payload that the current buffer holds, if any.
    direct: Option<Partial>,
    unread: Range<usize>,
}

impl Inbox {
    /// Returns the inbox and its first buffer. `unread` was received after the bytes that `frames` has seen.
    pub(super) fn new(frames: Frames, unread: &[u8], pool: &BufPool) -> (Self, Buf) {
        let mut inbox = Self {
            frames,
            direct: None,
            unread: 0..0,
        };
        let buf = inbox.next_buffer(unread, pool);
        (inbox, buf)
    }

    /// Returns the arguments for [`Inbox::new`]. `buf` is the current buffer.
    pub(super) fn into_parts(mut self, buf: Buf) -> (Frames, Vec<u8>) {
        let unread = buf.get(self.unread).unwrap_or_default().to_vec();
        if let Some(partial) = self.direct {
            self.frames.take_back(partial, buf);
        }
        (self.frames, unread)
    }

    /// The header of the message whose large payload is being received.
    pub(super) fn incomplete(&self) -> Option<&Header> {
        self.direct.as_ref().map(Partial::header)
    }

    pub(super) fn receive_offset(&self) -> usize {
        self.unread.end
    }

    /// Decodes `count` new bytes in `buf`, and returns the buffer for the next receive. Even with an error,
    /// `messages` has those that arrived before it.
    pub(super) fn decode(
        &mut self,
        mut buf: Buf,
        count: usize,
        session: &mut Session,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<Buf, ChannelError> {
        self.unread.end += count;
        let mut filled = self.direct.as_ref().map_or(0, |partial| partial.filled);
        let received = session.receive(&mut buf, &mut filled, &mut self.unread);
        if let Some(partial) = self.direct.as_mut().filter(|partial| filled < partial.len()) {
            received?;
            partial.filled = filled;
            // Only a peer with very short records uses up the spare capacity.
            if self.unread.start + MAX_RECORD > buf.capacity() {
                buf.copy_within(self.unread.clone(), filled);
                self.unread = filled..filled + self.unread.len();
            }
            return Ok(self.sized(buf));
        }
        let (buf, mut start) = (Shared::from(buf), 0);
        if let Some(partial) = self.direct.take() {
            start = partial.len();
            messages.push(partial.into_message(buf.clone())?);
        }
        let data = buf.get(start..filled).unwrap_or_default();
        let is_plaintext = matches!(session.stage, Stage::Plaintext);
        if is_plaintext && self.frames.is_at_boundary() && data.starts_with(&TLS_RECORD_PREFIX) {
            return Err(ChannelError::CertificateRejected);
        }
        self.frames.feed(data, pool, messages)?;
        received?;
        Ok(self.next_buffer(buf.get(self.unread.clone()).unwrap_or_default(), pool))
    }

    /// Continues in the buffer of an incomplete large payload, or else in a new one.
    fn next_buffer(&mut self, unread: &[u8], pool: &BufPool) -> Buf {
        let (direct, mut buf) = match self.frames.lend() {
            Some((partial, buf)) => (Some(partial), buf),
            None => (None, pool.take(INBOX_SIZE)),
        };
        let start = direct.as_ref().map_or(0, |partial| partial.filled);
        (self.direct, self.unread) = (direct, start..start + unread.len());
        buf.set_len(buf.capacity());
        if let Some(space) = buf.get_mut(self.unread.clone()) {
            space.copy_from_slice(unread);
        }
        self.sized(buf)
    }

    /// Ends the buffer where the next receive is to end.
    fn sized(&self, mut buf: Buf) -> Buf {
        let expected = match &self.direct {
            Some(partial) => partial.missing_on_the_wire(),
            // The next payload is probably large too.
            None if self.frames.was_large => 0,
            None => INBOX_SIZE,
        };
        let record = record_len(buf.get(self.unread.clone()).unwrap_or_default());
        let len = expected.max(record.ok().flatten().unwrap_or(0)) + LOOKAHEAD;
        buf.set_len(buf.capacity().min(self.unread.start + len));
        buf
    }
}
