//! The key that encrypts the sectors of a volume.

use std::fmt;

use ring::rand::{SecureRandom as _, SystemRandom};
use zeroize::Zeroizing;

use crate::{Error, Result};

pub(crate) const DATA_KEY_BYTES: usize = 64;

/// The two AES-256 keys of XTS: first the one for the data, then the one for the tweak. It is erased from
/// memory when dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey(pub(crate) Zeroizing<[u8; DATA_KEY_BYTES]>);

impl DataKey {
    /// Returns a new random key.
    pub fn generate() -> Result<Self> {
        random().map(|bytes| Self(Zeroizing::new(bytes)))
    }

    /// Returns the unprotected key as text, for a private file or socket on the node that uses the volume.
    pub fn expose(&self) -> Zeroizing<String> {
        // The text is allocated once. A reallocation would leave a copy of the key in freed memory.
        Zeroizing::new(hex::encode(self.0.as_slice()))
    }

    /// Reverses [`Self::expose`].
    pub fn from_exposed(text: &str) -> Result<Self> {
        let bytes = from_hex(text).ok_or(Error::Malformed)?;
        Ok(Self(Zeroizing::new(bytes)))
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::Crypto)?;
    Ok(bytes)
}

/// Decodes exactly `N` bytes. The format allows only lower-case digits, so that a key has one spelling.
pub(crate) fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let is_lower_case = !text.bytes().any(|digit| digit.is_ascii_uppercase());
    (is_lower_case && hex::decode_to_slice(text, &mut bytes).is_ok()).then_some(bytes)
}
