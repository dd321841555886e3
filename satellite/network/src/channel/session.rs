//! The TLS session of a connection, without I/O.
//!
//! ```text
//! handshake ---> encrypted   every frame is encrypted
//!     |    `---> plaintext   both ends are configured for a private network
//!     `--------> error       the peer is unauthenticated or is not the expected node
//! ```
//!
//! No data passes in either direction before the peer is authenticated as a node.

use std::ops::Range;

use stor_device::{BufPool, Segment};
use stor_pki::Wire;

use super::record_writer::RecordWriter;
use super::records::{Envelope, Records};
use super::tls::{Tls, TlsError};

#[derive(Debug)]
pub(super) enum Stage {
    Handshake(Box<Tls>),
    Encrypted(Box<Records>),
    Plaintext,
    /// The handshake has ended with an error.
    Failed,
}

/// Turns received bytes into data, and data into bytes to send.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) stage: Stage,
    /// The peer's node name, once the handshake has completed.
    pub(super) peer: Option<String>,
    /// The key with which it has authenticated.
    pub(super) peer_key: Option<stor_pki::KeyId>,
    /// Pending TLS protocol messages. They are sent before any further data.
    pub(super) output: Vec<u8>,
    envelopes: Vec<Envelope>,
}

impl Session {
    /// Starts the handshake. A client then has its first message as output.
    pub(super) fn new(mut tls: Tls) -> Result<Self, TlsError> {
        let mut output = Vec::new();
        tls.feed(&mut [], &mut output)?;
        Ok(Self {
            stage: Stage::Handshake(Box::new(tls)),
            peer: None,
            peer_key: None,
            output,
            envelopes: Vec::new(),
        })
    }

    /// Consumes what it can from the start of `buf[unread]`. The data in it is appended to `buf[..filled]`, even if
    /// an error follows.
    pub(super) fn receive(
        &mut self,
        buf: &mut [u8],
        filled: &mut usize,
        unread: &mut Range<usize>,
    ) -> Result<(), TlsError> {
        if let Stage::Handshake(tls) = &mut self.stage {
            unread.start += tls.feed(buf.get_mut(unread.clone()).unwrap_or_default(), &mut self.output)?;
            if tls.is_complete()
                && let Stage::Handshake(tls) = std::mem::replace(&mut self.stage, Stage::Failed)
            {
                let ((peer, key), wire) = tls.peer()?;
                self.stage = match wire {
                    Wire::Encrypted => Stage::Encrypted(Box::new(tls.into_records()?)),
                    Wire::Plain => Stage::Plaintext,
                };
                (self.peer, self.peer_key) = (Some(peer), Some(key));
            }
        }
        match &mut self.stage {
            Stage::Handshake(_) => Ok(()),
            Stage::Encrypted(records) => records.open(buf, filled, unread, &mut self.output),
            Stage::Plaintext => {
                // Only the bytes that arrive with the end of the handshake have to move.
                if unread.start != *filled {
                    buf.copy_within(unread.clone(), *filled);
                }
                *filled += unread.len();
                *unread = *filled..*filled;
                Ok(())
            }
            Stage::Failed => Err(TlsError::NotANode),
        }
    }

    /// Appends the pending protocol messages to `output`, and then the `len` bytes of `data`. There must be no data
    /// before the peer is authenticated.
    pub(super) fn send(
        &mut self,
        mut data: impl Iterator<Item = Segment>,
        len: usize,
        pool: &BufPool,
        output: &mut Vec<Segment>,
    ) -> Result<(), TlsError> {
        if let Stage::Encrypted(records) = &mut self.stage {
            records.update_key(&mut self.output)?;
        }
        if !self.output.is_empty() {
            output.push(Segment::Bytes(std::mem::take(&mut self.output).into()));
        }
        match &mut self.stage {
            Stage::Encrypted(records) => {
                let mut writer = RecordWriter::new(records, len, pool, output, &mut self.envelopes);
                data.try_for_each(|piece| writer.write(piece))?;
                writer.flush()?;
            }
            Stage::Plaintext => output.extend(data),
            Stage::Handshake(_) | Stage::Failed => debug_assert_eq!(len, 0, "the peer is not authenticated"),
        }
        Ok(())
    }
}
