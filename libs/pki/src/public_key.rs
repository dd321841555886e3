//! The public key for which a certificate is requested.

use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};

use crate::peer_identity::KeyId;

/// Bytes of a public key: a point of P-256, uncompressed.
const POINT: usize = 65;

/// The public half of a program's key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey([u8; POINT]);

impl PublicKey {
    /// From a message.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let point: [u8; POINT] = bytes.try_into().ok()?;
        (point.first() == Some(&4)).then_some(Self(point))
    }

    /// For a message.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// As certificates name it.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.subject_public_key_info())
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
