//! Whom a program of the cluster believes.
//!
//! ```text
//! authorities      certificates are by    who believes whom
//! [old]            the old one
//! [new, old]       the new one            who has heard of it believes both; who has not believes it by the bridge,
//!                                         its key vouched for by the old one, which goes along with every certificate
//! [new]            the new one            the old one's key is worth nothing
//! ```
//!
//! The bundle also carries the revoked keys ([`Revoked`]).

use rustls::pki_types::CertificateDer;

use crate::revocation::Revoked;

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Believed {
    /// Certificates of the authorities. The first issues those of programs.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The first one's key, vouched for by the second.
    pub bridge: Option<CertificateDer<'static>>,
    /// Keys that are not believed.
    pub revoked: Revoked,
}

impl Believed {
    /// Out of a message, where no bridge is an empty one.
    pub fn new(authorities: Vec<Vec<u8>>, bridge: Vec<u8>, revoked: &[u8]) -> Self {
        Self {
            authorities: authorities.into_iter().map(CertificateDer::from).collect(),
            bridge: (!bridge.is_empty()).then(|| bridge.into()),
            revoked: Revoked::from_bytes(revoked),
        }
    }

    /// Tells whether two programs believe the same.
    pub fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        let parts = self.authorities.iter().chain(&self.bridge);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        hasher.update(&self.revoked.to_bytes());
        hasher.finalize().to_hex().to_string()
    }

    /// What is shown behind a program's own certificate to somebody who may know only a fingerprint.
    pub(crate) fn shown(&self) -> impl Iterator<Item = CertificateDer<'static>> {
        // The bridge first: some clients look no further than the first that fits.
        self.bridge.iter().chain(&self.authorities).cloned()
    }
}

impl From<Vec<CertificateDer<'static>>> for Believed {
    fn from(authorities: Vec<CertificateDer<'static>>) -> Self {
        Self {
            authorities,
            ..Self::default()
        }
    }
}
