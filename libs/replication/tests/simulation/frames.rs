//! Wire encoding of simulated messages. Every message must survive a round trip unchanged, and a corrupted
//! one must be rejected.

use std::sync::Arc;

use stor_replication::body::Body;
use stor_replication::ids::Epoch;
use stor_replication::wire::{Framed, HEADER, Header, WireError, crc32c};

use super::disk::{BLOCK, Data};
use super::rng::Rng;

/// An encoded message in transit.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    header: [u8; HEADER],
    /// The encoded payload. For volume data, eight bytes represent each 4 KiB block.
    payload: Vec<u8>,
    /// For volume data, the epoch of the sender. Only the checks use it, and a real payload does not contain
    /// it.
    data: Option<Epoch>,
}

/// Encodes a header and decodes it again.
pub(crate) fn round_trip(header: &Header, body: &Body<Data>) -> Result<Header, WireError> {
    let length = match body {
        Body::None => 0,
        Body::Data(data) => data.blocks.len() as u64 * BLOCK,
        Body::Bytes(bytes) => bytes.len() as u64,
    };
    let bytes = header.encode(u32::try_from(length).unwrap(), 0);
    Ok(Framed::try_from(&bytes)?.header)
}

impl Frame {
    pub(crate) fn new(header: &Header, body: &Body<Data>) -> Self {
        let (payload, length, data) = match body {
            Body::None => (Vec::new(), 0, None),
            Body::Data(data) => {
                let bytes = data.blocks.iter().flat_map(|block| block.to_le_bytes()).collect();
                (bytes, data.blocks.len() as u64 * BLOCK, Some(data.epoch))
            }
            Body::Bytes(bytes) => (bytes.clone(), bytes.len() as u64, None),
        };
        // As in the real driver, an empty payload has no checksum.
        let crc = if payload.is_empty() { 0 } else { crc32c(&payload) };
        let header = header.encode(u32::try_from(length).unwrap(), crc);
        Self {
            header,
            payload,
            data,
        }
    }

    /// Decodes and verifies the message as the receiver does.
    pub(crate) fn read(&self) -> Result<(Header, Body<Data>), WireError> {
        let framed = Framed::try_from(&self.header)?;
        if framed.payload == 0 {
            return Ok((framed.header, Body::None));
        }
        framed.check(&self.payload)?;
        let body = match self.data {
            Some(epoch) => {
                let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
                let blocks: Arc<[u64]> = self.payload.chunks(8).map(word).collect();
                Body::Data(Data { epoch, blocks })
            }
            None => Body::Bytes(self.payload.clone()),
        };
        Ok((framed.header, body))
    }

    /// Flips one random bit.
    pub(crate) fn corrupt(&mut self, rng: &mut Rng) {
        // Choose the header and the payload equally often, because simulated payload lengths are not
        // realistic.
        let bytes = if self.payload.is_empty() || rng.chance(50) {
            &mut self.header[..]
        } else {
            &mut self.payload[..]
        };
        let at = rng.index(bytes.len());
        bytes[at] ^= 1 << rng.below(8);
    }
}
