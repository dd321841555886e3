//! Messages out of a stream of bytes that comes in any portions.

use stor_device::{Buf, BufPool, Shared};
use stor_replication::body::Body;
use stor_replication::wire::{Features, Framed, HEADER, Header, Kind, WireError};

use crate::payload::Data;

/// What was received: messages, in order.
pub(crate) type Messages = Vec<(Header, Body<Data>)>;

/// A payload that is not whole: whose, and how much of it is there.
#[derive(Debug)]
pub(super) struct Partial {
    framed: Framed,
    filled: usize,
}

impl Partial {
    /// Where the next byte goes.
    pub(super) fn filled(&self) -> usize {
        self.filled
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Frames {
    /// The beginning of a header.
    head: [u8; HEADER],
    have: usize,
    partial: Option<(Partial, Buf)>,
    /// From the last header; `None` before the first.
    pub(super) features: Option<Features>,
}

impl Frames {
    pub(super) fn new() -> Self {
        Self {
            head: [0; HEADER],
            have: 0,
            partial: None,
            features: None,
        }
    }

    /// The next byte is the first of a message.
    pub(super) fn is_between(&self) -> bool {
        self.have == 0 && self.partial.is_none()
    }

    /// Bytes missing of a payload that has begun.
    pub(super) fn lacking(&self) -> usize {
        let partial = self.partial.as_ref();
        partial.map_or(0, |(partial, buf)| buf.len() - partial.filled)
    }

    /// Takes the next bytes.
    pub(super) fn take(
        &mut self,
        mut bytes: &[u8],
        pool: &BufPool,
        messages: &mut Messages,
    ) -> Result<(), WireError> {
        while !bytes.is_empty() {
            if let Some((mut partial, mut buf)) = self.partial.take() {
                let room = buf.get_mut(partial.filled..).unwrap_or_default();
                let (now, rest) = bytes.split_at(bytes.len().min(room.len()));
                if let Some(room) = room.get_mut(..now.len()) {
                    room.copy_from_slice(now);
                }
                partial.filled += now.len();
                bytes = rest;
                self.give_back(partial, buf, messages)?;
                continue;
            }
            let framed = match bytes.split_first_chunk::<HEADER>() {
                Some((header, rest)) if self.have == 0 => {
                    bytes = rest;
                    Framed::try_from(header)?
                }
                _ => {
                    let room = self.head.get_mut(self.have..).unwrap_or_default();
                    let (now, rest) = bytes.split_at(bytes.len().min(room.len()));
                    if let Some(room) = room.get_mut(..now.len()) {
                        room.copy_from_slice(now);
                    }
                    self.have += now.len();
                    bytes = rest;
                    if self.have < HEADER {
                        return Ok(());
                    }
                    self.have = 0;
                    Framed::try_from(&self.head)?
                }
            };
            self.features = Some(framed.features);
            if framed.payload == 0 {
                messages.push((framed.header, Body::None));
            } else {
                let buf = pool.take(framed.payload as usize);
                self.partial = Some((Partial { framed, filled: 0 }, buf));
            }
        }
        Ok(())
    }

    /// A payload of which at least `rest` bytes are missing, to be received right where it will stay.
    pub(super) fn lend(&mut self, rest: usize) -> Option<(Partial, Buf)> {
        self.partial
            .take_if(|(partial, buf)| buf.len() - partial.filled >= rest)
    }

    /// It is back, with `count` bytes more.
    pub(super) fn received(
        &mut self,
        mut partial: Partial,
        count: usize,
        buf: Buf,
        messages: &mut Messages,
    ) -> Result<(), WireError> {
        partial.filled += count;
        self.give_back(partial, buf, messages)
    }

    fn give_back(&mut self, partial: Partial, buf: Buf, messages: &mut Messages) -> Result<(), WireError> {
        if partial.filled < buf.len() {
            self.partial = Some((partial, buf));
        } else {
            messages.push(message(&partial.framed, buf)?);
        }
        Ok(())
    }
}

/// A message whose payload is whole, if it is as it was sent.
fn message(framed: &Framed, buf: Buf) -> Result<(Header, Body<Data>), WireError> {
    let found = framed.check(&buf)?;
    let body = if matches!(framed.header.kind, Kind::Write | Kind::Read) {
        let range = 0..buf.len();
        Body::Data(Data {
            buffer: Shared::from(buf),
            range,
            crc: found,
        })
    } else {
        Body::Bytes(buf.to_vec())
    };
    Ok((framed.header, body))
}
