//! The set of revoked keys. The key of a deleted or replaced node is rejected even if its certificate is valid.

use std::collections::BTreeSet;

use crate::peer_identity::KeyId;
use crate::token::unhex;

/// Length of a key ID.
const KEY_ID_BYTES: usize = 32;

/// IDs of revoked keys. Certificates for these keys are rejected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RevokedKeys(BTreeSet<[u8; KEY_ID_BYTES]>);

impl RevokedKeys {
    /// Decodes the output of [`RevokedKeys::to_bytes`]. An incomplete ID at the end is ignored.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.as_chunks::<KEY_ID_BYTES>().0.iter().copied().collect())
    }

    /// Encodes the set as concatenated key IDs.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flatten().copied().collect()
    }

    /// Whether a key is revoked.
    pub fn contains(&self, key: &KeyId) -> bool {
        unhex(&key.0).is_some_and(|key| self.0.contains(&key))
    }

    /// Adds all keys of another set.
    pub fn extend(&mut self, others: &Self) {
        self.0.extend(&others.0);
    }

    /// The key IDs in the form that the catalogue stores.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(|key| KeyId(hex::encode(key)))
    }
}

impl FromIterator<KeyId> for RevokedKeys {
    /// Malformed key IDs are skipped.
    fn from_iter<I: IntoIterator<Item = KeyId>>(keys: I) -> Self {
        Self(keys.into_iter().filter_map(|key| unhex(&key.0)).collect())
    }
}
