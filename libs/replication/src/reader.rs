//! A bounds-checked reader for the wire and disk formats.

use uuid::Uuid;

use crate::ids::{ConfigSeq, ReplicaId};
use crate::volume_row::MAX_REPLICAS;

/// Reads little-endian values from the front of an untrusted byte slice.
#[derive(Debug)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    pub(crate) fn uuid(&mut self) -> Option<Uuid> {
        self.take().map(Uuid::from_bytes)
    }

    pub(crate) fn digest(&mut self) -> Option<[u8; 32]> {
        self.take()
    }

    pub(crate) fn flag(&mut self) -> Option<bool> {
        match self.take()? {
            [0] => Some(false),
            [1] => Some(true),
            _ => None,
        }
    }

    pub(crate) fn absent(&mut self) -> Option<Vec<(ReplicaId, ConfigSeq)>> {
        let count = self.u16().filter(|count| usize::from(*count) <= MAX_REPLICAS)?;
        (0..count)
            .map(|_| Some((ReplicaId(self.u32()?), ConfigSeq(self.u64()?))))
            .collect()
    }
}
