//! Hashing and authenticated encryption.
//!
//! Each blob and each object has its own AES-256-GCM key, derived from its ID or its key in the store. An
//! object therefore cannot replace another, and no key encrypts enough messages for random nonces to collide.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::BlobId;
use crate::error::{Error, Result};

/// The keys of a repository.
#[derive(Clone)]
pub(crate) enum Keys {
    Plain,
    Encrypted { hash: [u8; 32], encryption: [u8; 32] },
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

pub(super) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Error::local("the system has no random numbers"))?;
    Ok(bytes)
}

fn cipher(key: &[u8; 32]) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, key).ok().map(LessSafeKey::new)
}

/// Returns the ciphertext, followed by the tag and the nonce.
pub(super) fn encrypt(key: &[u8; 32], mut data: Vec<u8>) -> Result<Vec<u8>> {
    let nonce = random::<NONCE_LEN>()?;
    data.reserve_exact(AES_256_GCM.tag_len() + NONCE_LEN);
    let unique = Nonce::assume_unique_for_key(nonce);
    cipher(key)
        .and_then(|cipher| {
            cipher
                .seal_in_place_append_tag(unique, Aad::empty(), &mut data)
                .ok()
        })
        .ok_or_else(|| Error::local("encryption failed"))?;
    data.extend_from_slice(&nonce);
    Ok(data)
}

pub(super) fn decrypt(key: &[u8; 32], mut data: Vec<u8>) -> Option<Vec<u8>> {
    let (sealed, nonce) = data.split_last_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let length = cipher(key)?
        .open_in_place(nonce, Aad::empty(), sealed)
        .ok()?
        .len();
    data.truncate(length);
    Some(data)
}

impl Keys {
    pub(crate) fn derive(master: &[u8]) -> Self {
        Self::Encrypted {
            hash: blake3::derive_key("stor backup format 1 blob id", master),
            encryption: blake3::derive_key("stor backup format 1 encryption", master),
        }
    }

    pub(crate) fn id(&self, data: &[u8]) -> BlobId {
        match self {
            Self::Plain => blake3::hash(data).into(),
            Self::Encrypted { hash, .. } => blake3::keyed_hash(hash, data).into(),
        }
    }

    /// Encrypts data if the repository is encrypted. `name` is a blob ID or an object key.
    pub(crate) fn seal(&self, name: &[u8], data: Vec<u8>) -> Result<Vec<u8>> {
        match self {
            Self::Plain => Ok(data),
            Self::Encrypted { encryption, .. } => {
                encrypt(blake3::keyed_hash(encryption, name).as_bytes(), data)
            }
        }
    }

    /// Reverses [`Self::seal`]. Returns `None` if the data is not authentic.
    pub(crate) fn open(&self, name: &[u8], data: Vec<u8>) -> Option<Vec<u8>> {
        match self {
            Self::Plain => Some(data),
            Self::Encrypted { encryption, .. } => {
                decrypt(blake3::keyed_hash(encryption, name).as_bytes(), data)
            }
        }
    }
}
