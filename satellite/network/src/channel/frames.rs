//! Frame decoder: reassembles messages from a byte stream that arrives in arbitrary chunks.

use stor_device::{Buf, BufPool, Shared};
use stor_replication::body::Body;
use stor_replication::wire::{Framed, HEADER, Header, Kind, WireError};

use super::tls::MAX_RECORD;
use crate::payload::Data;
use crate::receive_batch::LOOKAHEAD;

/// A payload of this size is not copied. For a smaller one, a system call of its own would cost more than the copy.
pub(super) const LARGE_PAYLOAD: usize = 32 << 10;

/// Received messages, in arrival order.
pub type Messages = Vec<(Header, Body<Data>)>;

/// A partly received payload: its frame header and the number of bytes received.
#[derive(Debug)]
pub(super) struct Partial {
    framed: Framed,
    pub(super) filled: usize,
}

impl Partial {
    pub(super) fn header(&self) -> &Header {
        &self.framed.header
    }

    /// The length of the whole payload.
    pub(super) fn len(&self) -> usize {
        self.framed.payload as usize
    }

    /// The number of missing bytes, with an allowance for the overhead of full TLS records.
    pub(super) fn missing_on_the_wire(&self) -> usize {
        let missing = self.len() - self.filled;
        missing + missing / 512
    }

    /// Returns a buffer for the payload. That for a large one also has room for any record that contains its end.
    fn buffer(&self, pool: &BufPool) -> Buf {
        if self.len() < LARGE_PAYLOAD {
            return pool.take(self.len());
        }
        pool.take(self.filled + self.missing_on_the_wire() + MAX_RECORD + LOOKAHEAD)
    }

    /// Builds the message for the complete payload at the start of `buffer`, after verifying its checksum.
    pub(super) fn into_message(self, buffer: Shared) -> Result<(Header, Body<Data>), WireError> {
        let data = Data::unchecked(buffer, 0..self.len());
        let kind = self.framed.header.kind;
        let data = if kind == Kind::Write {
            data.checked_by_sector()
        } else {
            data.checked()
        };
        self.framed.check_crc(data.crc())?;
        let body = match kind {
            Kind::Write | Kind::Read => Body::Data(data),
            _ => Body::Bytes(data.bytes().to_vec()),
        };
        Ok((self.framed.header, body))
    }
}

/// The decoder state of one connection.
#[derive(Debug)]
pub(super) struct Frames {
    /// A partly received header.
    header: [u8; HEADER],
    header_len: usize,
    partial: Option<(Partial, Buf)>,
    /// Whether the last header announced a large payload.
    pub(super) was_large: bool,
}

/// The decoder state without its pooled buffer, so that it can move to another thread.
#[derive(Debug)]
pub(super) struct DetachedFrames {
    header: [u8; HEADER],
    header_len: usize,
    /// The frame that is being received, and its payload so far.
    partial: Option<(Framed, Vec<u8>)>,
}

impl DetachedFrames {
    pub(super) fn attach(self, pool: &BufPool) -> Frames {
        let partial = self.partial.map(|(framed, bytes)| {
            let filled = bytes.len();
            let partial = Partial { framed, filled };
            let mut buf = partial.buffer(pool);
            if let Some(start) = buf.get_mut(..filled) {
                start.copy_from_slice(&bytes);
            }
            (partial, buf)
        });
        Frames {
            header: self.header,
            header_len: self.header_len,
            partial,
            was_large: false,
        }
    }
}

impl Frames {
    pub(super) fn new() -> Self {
        Self {
            header: [0; HEADER],
            header_len: 0,
            partial: None,
            was_large: false,
        }
    }

    pub(super) fn detach(self) -> DetachedFrames {
        let copy = |(partial, buf): (Partial, Buf)| {
            (
                partial.framed,
                buf.get(..partial.filled).unwrap_or_default().to_vec(),
            )
        };
        DetachedFrames {
            header: self.header,
            header_len: self.header_len,
            partial: self.partial.map(copy),
        }
    }

    /// Whether the next byte starts a new message.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.header_len == 0 && self.partial.is_none()
    }

    /// Consumes `bytes` and appends each completed message to `messages`.
    pub(super) fn feed(
        &mut self,
        mut bytes: &[u8],
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<(), WireError> {
        while !bytes.is_empty() {
            if let Some((mut partial, mut buf)) = self.partial.take() {
                let target = buf.get_mut(partial.filled..partial.len()).unwrap_or_default();
                let (chunk, rest) = bytes.split_at(bytes.len().min(target.len()));
                if let Some(target) = target.get_mut(..chunk.len()) {
                    target.copy_from_slice(chunk);
                }
                partial.filled += chunk.len();
                bytes = rest;
                if partial.filled < partial.len() {
                    self.partial = Some((partial, buf));
                } else {
                    messages.push(partial.into_message(buf.into())?);
                }
                continue;
            }
            let framed = match bytes.split_first_chunk::<HEADER>() {
                Some((header, rest)) if self.header_len == 0 => {
                    bytes = rest;
                    Framed::try_from(header)?
                }
                _ => {
                    let target = self.header.get_mut(self.header_len..).unwrap_or_default();
                    let (chunk, rest) = bytes.split_at(bytes.len().min(target.len()));
                    if let Some(target) = target.get_mut(..chunk.len()) {
                        target.copy_from_slice(chunk);
                    }
                    self.header_len += chunk.len();
                    bytes = rest;
                    if self.header_len < HEADER {
                        return Ok(());
                    }
                    self.header_len = 0;
                    Framed::try_from(&self.header)?
                }
            };
            self.was_large = framed.payload as usize >= LARGE_PAYLOAD;
            if framed.payload == 0 {
                messages.push((framed.header, Body::None));
            } else {
                let partial = Partial { framed, filled: 0 };
                let buf = partial.buffer(pool);
                self.partial = Some((partial, buf));
            }
        }
        Ok(())
    }

    /// Lends out the buffer of an incomplete large payload. The caller completes the message.
    pub(super) fn lend(&mut self) -> Option<(Partial, Buf)> {
        self.partial
            .take_if(|(partial, _)| partial.len() >= LARGE_PAYLOAD)
    }

    /// Takes back a lent buffer whose payload is still incomplete.
    pub(super) fn take_back(&mut self, partial: Partial, buf: Buf) {
        self.partial = Some((partial, buf));
    }
}
