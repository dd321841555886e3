//! The stored form of a data key: AES-256-GCM under a key that Argon2id derives from the passphrase.

use std::fmt;
use std::str::FromStr;

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::data_key::{DATA_KEY_BYTES, from_hex, random};
use crate::{DataKey, Error, Passphrase, Result};

const MAGIC: &str = "stor-key";
const FORMAT: u32 = 1;
const ALGORITHMS: [&str; 3] = ["aes-256-xts", "aes-256-gcm", "argon2id"];
const MEMORY_KIB: u32 = 32 << 10;
const ITERATIONS: u32 = 3;
/// The limits keep a forged key from exhausting the node that tries it.
const MAX_MEMORY_KIB: u32 = 128 << 10;
const MAX_ITERATIONS: u32 = 8;
const SALT_BYTES: usize = 16;
const SEALED_BYTES: usize = DATA_KEY_BYTES + 16;

/// A parsed wrapped key. Its text is one line, with binary fields in hexadecimal:
///
/// `stor-key:1:aes-256-xts:aes-256-gcm:argon2id:MEMORY_KIB:ITERATIONS:SALT:NONCE:SEALED`
///
/// Everything before the last colon is the associated data of `SEALED`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrappedKey {
    memory_kib: u32,
    iterations: u32,
    salt: [u8; SALT_BYTES],
    nonce: [u8; NONCE_LEN],
    /// The encrypted data key and its tag.
    sealed: [u8; SEALED_BYTES],
}

impl DataKey {
    /// Returns the text that the catalogue stores. Blocks for the key derivation, about 0.1 s.
    pub fn wrap(&self, passphrase: &Passphrase) -> Result<String> {
        Ok(WrappedKey::seal(self, passphrase)?.to_string())
    }

    /// Reverses [`Self::wrap`], and blocks as long. Fails with [`Error::WrongKey`] for another passphrase.
    pub fn unwrap(wrapped: &str, passphrase: &Passphrase) -> Result<Self> {
        wrapped.parse::<WrappedKey>()?.open(passphrase)
    }
}

impl WrappedKey {
    pub(crate) fn seal(key: &DataKey, passphrase: &Passphrase) -> Result<Self> {
        Self::seal_with_cost(key, passphrase, MEMORY_KIB, ITERATIONS)
    }

    pub(crate) fn seal_with_cost(
        key: &DataKey,
        passphrase: &Passphrase,
        memory_kib: u32,
        iterations: u32,
    ) -> Result<Self> {
        let mut wrapped = Self {
            memory_kib,
            iterations,
            salt: random()?,
            nonce: random()?,
            sealed: [0; SEALED_BYTES],
        };
        let mut sealed = Zeroizing::new(Vec::with_capacity(SEALED_BYTES));
        sealed.extend(key.0.as_slice());
        let nonce = Nonce::assume_unique_for_key(wrapped.nonce);
        wrapped
            .wrapping_key(passphrase)?
            .seal_in_place_append_tag(nonce, Aad::from(wrapped.header()), &mut *sealed)
            .map_err(|_| Error::Crypto)?;
        wrapped.sealed = sealed.as_slice().try_into().map_err(|_| Error::Crypto)?;
        Ok(wrapped)
    }

    /// Returns the data key. Blocks for the key derivation.
    pub fn open(&self, passphrase: &Passphrase) -> Result<DataKey> {
        let mut sealed = Zeroizing::new(self.sealed);
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let opened = self
            .wrapping_key(passphrase)?
            .open_in_place(nonce, Aad::from(self.header()), sealed.as_mut_slice())
            .map_err(|_| Error::WrongKey)?;
        let bytes = (&*opened).try_into().map_err(|_| Error::Malformed)?;
        Ok(DataKey(Zeroizing::new(bytes)))
    }

    fn header(&self) -> String {
        format!(
            "{MAGIC}:{FORMAT}:{}:{}:{}:{}:{}",
            ALGORITHMS.join(":"),
            self.memory_kib,
            self.iterations,
            hex::encode(self.salt),
            hex::encode(self.nonce)
        )
    }

    fn wrapping_key(&self, passphrase: &Passphrase) -> Result<LessSafeKey> {
        let params = Params::new(self.memory_kib, self.iterations, 1, None).map_err(|_| Error::Malformed)?;
        let mut key = Zeroizing::new([0; 32]);
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(passphrase.bytes(), &self.salt, key.as_mut_slice())
            .map_err(|_| Error::Crypto)?;
        let key = UnboundKey::new(&AES_256_GCM, key.as_slice()).map_err(|_| Error::Crypto)?;
        Ok(LessSafeKey::new(key))
    }

    /// Parses the fields after the format number.
    fn from_fields<'a>(mut fields: impl Iterator<Item = &'a str>) -> Option<Self> {
        if !fields.by_ref().take(ALGORITHMS.len()).eq(ALGORITHMS) {
            return None;
        }
        let wrapped = Self {
            memory_kib: fields.next()?.parse().ok()?,
            iterations: fields.next()?.parse().ok()?,
            salt: from_hex(fields.next()?)?,
            nonce: from_hex(fields.next()?)?,
            sealed: from_hex(fields.next()?)?,
        };
        let is_within_limits = (Params::MIN_M_COST..=MAX_MEMORY_KIB).contains(&wrapped.memory_kib)
            && (1..=MAX_ITERATIONS).contains(&wrapped.iterations);
        is_within_limits.then_some(wrapped)
    }
}

impl FromStr for WrappedKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut fields = text.split(':');
        match (fields.next(), fields.next().map(str::parse)) {
            // Only one spelling is valid, because the header is authenticated as text.
            (Some(MAGIC), Some(Ok(FORMAT))) => Self::from_fields(fields)
                .filter(|wrapped| wrapped.to_string() == text)
                .ok_or(Error::Malformed),
            (Some(MAGIC), Some(Ok(format))) if format > FORMAT => Err(Error::UnsupportedFormat(format)),
            _ => Err(Error::Malformed),
        }
    }
}

impl fmt::Display for WrappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.header(), hex::encode(self.sealed))
    }
}
