//! The trust bundle: the CA certificates that a node or controller trusts. It changes during a CA rotation:
//!
//! ```text
//! trusted CAs   issuing CA   effect
//! [old]         old
//! [new, old]    new          updated members trust both CAs; the others verify new certificates through the
//!                            cross-signed certificate (the new CA's key signed by the old CA), which is sent
//!                            with every certificate
//! [new]         new          the old CA is no longer trusted
//! ```
//!
//! The bundle also carries the revoked keys ([`RevokedKeys`]).

use rustls::pki_types::CertificateDer;

use crate::revocation::RevokedKeys;

/// The trusted CA certificates, the cross-signed certificate of a CA rotation, and the revoked keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustBundle {
    /// The trusted CA certificates. The first CA issues new certificates.
    pub ca_certificates: Vec<CertificateDer<'static>>,
    /// During a CA rotation: the first CA's key, signed by the second CA.
    pub cross_signed: Option<CertificateDer<'static>>,
    /// The revoked keys.
    pub revoked: RevokedKeys,
}

impl TrustBundle {
    /// Builds a bundle from the fields of a message. An empty `cross_signed` means that it is absent.
    pub fn new(ca_certificates: Vec<Vec<u8>>, cross_signed: Vec<u8>, revoked: &[u8]) -> Self {
        Self {
            ca_certificates: ca_certificates.into_iter().map(CertificateDer::from).collect(),
            cross_signed: (!cross_signed.is_empty()).then(|| cross_signed.into()),
            revoked: RevokedKeys::from_bytes(revoked),
        }
    }

    /// A hash of the bundle, for checking whether two members have the same one.
    pub fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        let parts = self.ca_certificates.iter().chain(&self.cross_signed);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        hasher.update(&self.revoked.to_bytes());
        hasher.finalize().to_hex().to_string()
    }

    /// The certificates sent after a member's own certificate, for peers that know only a CA fingerprint.
    pub(crate) fn chain(&self) -> impl Iterator<Item = CertificateDer<'static>> {
        // The cross-signed certificate is first, because some clients try only the first matching issuer.
        self.cross_signed.iter().chain(&self.ca_certificates).cloned()
    }
}

impl From<Vec<CertificateDer<'static>>> for TrustBundle {
    fn from(ca_certificates: Vec<CertificateDer<'static>>) -> Self {
        Self {
            ca_certificates,
            ..Self::default()
        }
    }
}
