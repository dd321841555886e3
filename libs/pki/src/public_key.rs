//! The public key for which a certificate is requested.

use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};

use crate::peer_identity::KeyId;

/// Length of a public key: an uncompressed P-256 point.
const POINT_BYTES: usize = 65;

/// The public key of a node or controller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey([u8; POINT_BYTES]);

impl PublicKey {
    /// Decodes a key from a message. Returns `None` unless the bytes have the format of an uncompressed
    /// point.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let point: [u8; POINT_BYTES] = bytes.try_into().ok()?;
        (point.first() == Some(&4)).then_some(Self(point))
    }

    /// Encodes the key for a message.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// The key ID, equal to the one computed from a certificate for this key.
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
