//! The little-endian encoding that map pages and manifests share.
//!
//! Both begin with a table of attempt IDs, so that a reference to a pack takes 8 bytes instead of 20.

use std::collections::BTreeSet;

use bytes::BufMut as _;
use uuid::Uuid;

use super::blob::{self, Address};
use super::names::PackId;

pub(super) struct Writer {
    pub(super) bytes: Vec<u8>,
    attempts: Vec<Uuid>,
}

impl Writer {
    /// Writes the table for all packs that the object refers to.
    pub(super) fn new(packs: impl Iterator<Item = PackId>) -> Self {
        let mut attempts = BTreeSet::new();
        attempts.extend(packs.map(|pack| pack.attempt));
        let mut writer = Self {
            bytes: Vec::new(),
            attempts: attempts.iter().copied().collect(),
        };
        writer.count(attempts.len());
        for attempt in attempts {
            writer.bytes.put_slice(attempt.as_bytes());
        }
        writer
    }

    pub(super) fn count(&mut self, count: usize) {
        self.bytes.put_u32_le(u32::try_from(count).unwrap_or(u32::MAX));
    }

    pub(super) fn text(&mut self, text: &str) {
        self.count(text.len());
        self.bytes.put_slice(text.as_bytes());
    }

    pub(super) fn pack(&mut self, pack: PackId) {
        self.count(self.attempts.binary_search(&pack.attempt).unwrap_or(usize::MAX));
        self.bytes.put_u32_le(pack.number);
    }

    pub(super) fn address(&mut self, address: Address) {
        self.pack(address.pack);
        self.bytes.put_u32_le(address.offset);
        self.bytes.put_u32_le(address.length);
    }
}

pub(super) struct Reader<'a> {
    rest: &'a [u8],
    attempts: Vec<Uuid>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Self {
            rest: bytes,
            attempts: Vec::new(),
        };
        for _ in 0..reader.u32()? {
            let attempt = reader.uuid()?;
            reader.attempts.push(attempt);
        }
        Some(reader)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*head)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn uuid(&mut self) -> Option<Uuid> {
        self.array().map(Uuid::from_bytes)
    }

    pub(super) fn text(&mut self) -> Option<String> {
        let length = self.u32()? as usize;
        let (text, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        str::from_utf8(text).ok().map(str::to_owned)
    }

    pub(super) fn pack(&mut self) -> Option<PackId> {
        let index = self.u32()? as usize;
        Some(PackId {
            attempt: *self.attempts.get(index)?,
            number: self.u32()?,
        })
    }

    pub(super) fn address(&mut self) -> Option<Address> {
        Some(Address {
            pack: self.pack()?,
            offset: self.u32()?,
            length: self
                .u32()
                .filter(|length| (1..=blob::MAX_STORED).contains(length))?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}
