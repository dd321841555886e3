//! The set of revoked keys. The key of a deleted or replaced node is rejected even if its certificate is valid.

use std::collections::BTreeSet;

use crate::peer_identity::KeyId;
use crate::token::{hex, unhex};

/// Bytes that name a key.
const KEY: usize = 32;

/// Keys that are worth nothing any more, though there are certificates for them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Revoked(BTreeSet<[u8; KEY]>);

impl Revoked {
    /// From [`Revoked::to_bytes`]; what is left over at the end is dropped.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.as_chunks::<KEY>().0.iter().copied().collect())
    }

    /// One after the other.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flatten().copied().collect()
    }

    /// Whether a key is among them.
    pub fn contains(&self, key: &KeyId) -> bool {
        unhex(&key.0).is_some_and(|key| self.0.contains(&key))
    }

    /// Those of others, too.
    pub fn extend(&mut self, others: &Self) {
        self.0.extend(&others.0);
    }

    /// As the catalogue names them.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(|key| KeyId(hex(key)))
    }
}

impl FromIterator<KeyId> for Revoked {
    /// What names no key is passed over.
    fn from_iter<I: IntoIterator<Item = KeyId>>(keys: I) -> Self {
        Self(keys.into_iter().filter_map(|key| unhex(&key.0)).collect())
    }
}
