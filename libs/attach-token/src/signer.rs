//! A controller's private token signing key. It exists only in memory and in the bytes that
//! [`Signer::generate`] returns for the controller's key file.

use std::fmt;

use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use thiserror::Error;

use crate::{AttachToken, Claims, PublicKey};

/// An error while generating or loading a signing key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum KeyError {
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    Random,
    /// The bytes are corrupt or are not an Ed25519 key pair.
    #[error("the data is not a valid Ed25519 key pair in PKCS#8 format")]
    Invalid,
}

/// Signs attach tokens.
pub struct Signer {
    pair: Ed25519KeyPair,
    public: PublicKey,
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer")
            .field("key", &self.public.id())
            .finish_non_exhaustive()
    }
}

impl Signer {
    /// Generates a key pair. Returns the signer and its PKCS#8 encoding, which the caller must store as a
    /// secret.
    pub fn generate() -> Result<(Self, Vec<u8>), KeyError> {
        let secret = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(|_| KeyError::Random)?;
        let secret = secret.as_ref().to_vec();
        Ok((Self::from_pkcs8(&secret)?, secret))
    }

    /// Loads the PKCS#8 bytes returned by [`Signer::generate`]. Checks that the public key matches the
    /// private key.
    pub fn from_pkcs8(secret: &[u8]) -> Result<Self, KeyError> {
        let pair = Ed25519KeyPair::from_pkcs8(secret).map_err(|_| KeyError::Invalid)?;
        let public = pair
            .public_key()
            .as_ref()
            .try_into()
            .map_err(|_| KeyError::Invalid)?;
        Ok(Self {
            pair,
            public: PublicKey(public),
        })
    }

    /// The public key.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Creates an attach token. Signing is deterministic: the same claims produce the same bytes.
    pub fn sign(&self, claims: &Claims) -> AttachToken {
        let mut bytes = claims.encode(self.public.id());
        let signature = self.pair.sign(&bytes);
        bytes.extend(signature.as_ref());
        AttachToken(bytes)
    }
}
