//! Credentials of a node or controller: its private key, its certificate, the trusted CA certificates and the
//! revoked keys. They are stored in one file, so that they are replaced atomically.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use thiserror::Error;
use webpki::{EndEntityCert, KeyUsage};

use crate::ca::{
    BACKDATE_MARGIN, CERTIFICATE_LIFETIME, CaError, CertificateAuthority, is_reserved_name, pem,
};
use crate::identity::Identity;
use crate::public_key::PublicKey;
use crate::revocation::RevokedKeys;
use crate::secret_file::{SecretFileError, read as read_secret, write as write_secret};
use crate::trust_bundle::TrustBundle;

/// PEM labels of the cross-signed certificate and the revoked keys in the credentials file.
const CROSS_SIGNED_LABEL: &str = "STOR BRIDGE";
const REVOKED_LABEL: &str = "STOR REVOKED KEYS";
/// Maximum time between two checks for certificate renewal. It is short because a clock can be wrong by years
/// until it is set, and peers reject a certificate that was issued with such a clock.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// The private key of a node or controller that has no certificate yet.
pub struct PrivateKey(KeyPair);

impl std::fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PrivateKey")
    }
}

impl PrivateKey {
    /// Generates a new key.
    pub fn generate() -> Result<Self, CredentialsError> {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CredentialsError::Key)?;
        Ok(Self(pair))
    }

    /// Loads the key from `path`, or generates one and stores it there. A repeated certificate request
    /// therefore uses the same key.
    pub fn open(path: &Path) -> Result<Self, CredentialsError> {
        if let Some(bytes) = read_secret(path)? {
            // A corrupt key was never used in a request, so it is safe to replace.
            if let Ok(pair) = KeyPair::from_pem(&String::from_utf8_lossy(&bytes)) {
                return Ok(Self(pair));
            }
        }
        let key = Self::generate()?;
        write_secret(path, key.0.serialize_pem().as_bytes())?;
        Ok(key)
    }

    /// The public key.
    pub fn public(&self) -> Result<PublicKey, CredentialsError> {
        PublicKey::from_bytes(self.0.public_key_raw())
            .ok_or(CredentialsError::Key(rcgen::Error::RingUnspecified))
    }
}

/// An error while creating, loading or storing credentials.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// The credentials file cannot be read or written.
    #[error(transparent)]
    File(#[from] SecretFileError),
    /// The credentials are corrupt or incomplete.
    #[error(
        "{0} is corrupt or incomplete: expected a private key, its certificate and the cluster's CA \
         certificates"
    )]
    Invalid(String),
    /// Generating or decoding a key failed.
    #[error("cannot create a key pair: {0}")]
    Key(#[source] rcgen::Error),
    /// Issuing a certificate failed.
    #[error(transparent)]
    Issue(#[from] CaError),
}

/// An error while building a TLS configuration from credentials.
#[derive(Debug, Error)]
pub enum TrustError {
    /// The key, the certificate or a CA certificate is invalid, or they do not match.
    #[error("cannot use the key and certificate for TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// No certificate verifier can be built from the CA certificates.
    #[error("cannot use the CA certificates: {0}")]
    Roots(#[from] rustls::client::VerifierBuilderError),
}

/// A private key, its certificate and the trust bundle.
#[derive(Debug)]
pub struct Credentials {
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) trust_bundle: TrustBundle,
}

impl Clone for Credentials {
    fn clone(&self) -> Self {
        Self {
            key: self.key.clone_key(),
            certificate: self.certificate.clone(),
            trust_bundle: self.trust_bundle.clone(),
        }
    }
}

impl Credentials {
    /// Combines a key, the certificate issued for it and a trust bundle.
    pub fn new(
        key: &PrivateKey,
        certificate: CertificateDer<'static>,
        trust_bundle: impl Into<TrustBundle>,
    ) -> Result<Self, CredentialsError> {
        let key = PrivateKeyDer::try_from(key.0.serialize_der())
            .map_err(|error| CredentialsError::Invalid(format!("the private key ({error})")))?;
        Ok(Self {
            key,
            certificate,
            trust_bundle: trust_bundle.into(),
        })
    }

    /// Returns credentials with the same key, a new certificate and a new trust bundle.
    pub(crate) fn renewed(&self, certificate: CertificateDer<'static>, trust_bundle: TrustBundle) -> Self {
        Self {
            key: self.key.clone_key(),
            certificate,
            trust_bundle,
        }
    }

    /// Returns the same key and certificate with a new trust bundle. Returns `None` if the bundle has a
    /// different issuing CA, in which case a new certificate is needed.
    #[must_use]
    pub fn with_trust_bundle(&self, trust_bundle: &TrustBundle) -> Option<Self> {
        (self.trust_bundle.ca_certificates.first() == trust_bundle.ca_certificates.first())
            .then(|| self.renewed(self.certificate.clone(), trust_bundle.clone()))
    }

    /// The public key.
    pub fn public_key(&self) -> Result<PublicKey, CredentialsError> {
        let pair = KeyPair::try_from(&self.key).map_err(CredentialsError::Key)?;
        PrivateKey(pair).public()
    }

    /// Generates a key and issues a certificate for it, for a process that has the CA key locally.
    pub fn issue(
        ca: &CertificateAuthority,
        identity: &Identity,
        hosts: &[String],
    ) -> Result<Self, CredentialsError> {
        let key = PrivateKey::generate()?;
        let certificate = ca.issue(identity, &key.public()?, hosts)?;
        Self::new(&key, certificate, vec![ca.certificate().clone()])
    }

    /// Loads credentials from a file. Returns `None` if the file does not exist.
    pub fn load(path: &Path) -> Result<Option<Self>, CredentialsError> {
        let Some(pem) = read_secret(path)? else {
            return Ok(None);
        };
        let invalid = || CredentialsError::Invalid(path.display().to_string());
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| invalid())?;
        let mut certificates = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| invalid())?
            .into_iter();
        let certificate = certificates.next().ok_or_else(invalid)?;
        let roots: Vec<_> = certificates.collect();
        if roots.is_empty() {
            return Err(invalid());
        }
        let sections = pem::parse_many(&pem).map_err(|_| invalid())?;
        let section = |label: &str| {
            sections
                .iter()
                .find(|block| block.tag() == label)
                .map(pem::Pem::contents)
        };
        let trust_bundle = TrustBundle {
            ca_certificates: roots,
            cross_signed: section(CROSS_SIGNED_LABEL).map(|der| der.to_vec().into()),
            revoked: section(REVOKED_LABEL).map_or_default(RevokedKeys::from_bytes),
        };
        Ok(Some(Self {
            key,
            certificate,
            trust_bundle,
        }))
    }

    /// Writes the key, the certificate and the trust bundle to a file that only its owner can read.
    pub fn store(&self, path: &Path) -> Result<(), CredentialsError> {
        Ok(write_secret(path, self.to_pem().as_bytes())?)
    }

    fn to_pem(&self) -> String {
        let mut text = pem("PRIVATE KEY", self.key.secret_der());
        text.push_str(&pem("CERTIFICATE", &self.certificate));
        for root in self.roots() {
            text.push_str(&pem("CERTIFICATE", root));
        }
        if let Some(bridge) = &self.trust_bundle.cross_signed {
            text.push_str(&pem(CROSS_SIGNED_LABEL, bridge));
        }
        let revoked = self.trust_bundle.revoked.to_bytes();
        if !revoked.is_empty() {
            text.push_str(&pem(REVOKED_LABEL, &revoked));
        }
        text
    }

    /// The trusted CA certificates.
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.trust_bundle.ca_certificates
    }

    /// The trusted CA certificates and the revoked keys.
    pub fn trust_bundle(&self) -> &TrustBundle {
        &self.trust_bundle
    }

    /// The certificate of this node or controller.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Whether the certificate is valid for `host`. Also true for a host that no certificate can contain: an
    /// invalid or reserved name.
    pub fn covers(&self, host: &str) -> bool {
        let Some(name) = ServerName::try_from(host)
            .ok()
            .filter(|_| !is_reserved_name(host))
        else {
            return true;
        };
        let certificate = EndEntityCert::try_from(&self.certificate);
        certificate.is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// Whether the certificate is due for renewal: a third of its lifetime has passed, or it is not valid
    /// yet.
    pub fn is_due(&self) -> bool {
        self.due_in().is_zero()
    }

    /// The time since the certificate expired, or `None` if it has not expired.
    pub fn expired(&self) -> Option<Duration> {
        SystemTime::now()
            .duration_since(expiry_time(&self.certificate))
            .ok()
    }

    /// How long to wait before the next renewal check. The caller must first attempt the renewal if it is
    /// due.
    pub fn next_renewal_check(&self) -> Duration {
        match self.due_in() {
            Duration::ZERO => RENEWAL_CHECK_INTERVAL,
            remaining => remaining.min(RENEWAL_CHECK_INTERVAL),
        }
    }

    fn due_in(&self) -> Duration {
        let due = expiry_time(&self.certificate) - CERTIFICATE_LIFETIME * 2 / 3;
        let remaining = due.duration_since(SystemTime::now()).unwrap_or_default();
        // The issuer's clock was ahead, so the certificate would live too long.
        if remaining > CERTIFICATE_LIFETIME / 3 + BACKDATE_MARGIN {
            Duration::ZERO
        } else {
            remaining
        }
    }
}

/// Returns the expiry time of a certificate, or the Unix epoch if it cannot be parsed.
pub(crate) fn expiry_time(certificate: &CertificateDer<'_>) -> SystemTime {
    // webpki exposes the expiry time only in its `CertExpired` error, so verify at a time far in the future.
    let far_future = UnixTime::since_unix_epoch(Duration::MAX);
    let checked = EndEntityCert::try_from(certificate).and_then(|certificate| {
        let usage = KeyUsage::client_auth();
        let path = certificate.verify_for_usage(&[], &[], &[], far_future, usage, None, None);
        path.map(drop)
    });
    let seconds = match checked {
        Err(webpki::Error::CertExpired { not_after, .. }) => not_after.as_secs(),
        Ok(()) | Err(_) => 0,
    };
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Parses a certificate in PEM format, as written by [`crate::ca::certificate_pem`].
pub fn certificate_from_pem(text: &str) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn certificate_is_due_for_renewal_after_a_third_of_lifetime() {
        let ca = CertificateAuthority::generate().unwrap();
        let key = PrivateKey::generate().unwrap();
        let aged = |days| {
            let at = SystemTime::now() - DAY * days;
            let identity = Identity::node("s1");
            let certificate = ca.issue_at(at, &identity, &key.public().unwrap(), &[]);
            Credentials::new(&key, certificate.unwrap(), vec![ca.certificate().clone()]).unwrap()
        };
        for (days, is_due, expired) in [
            (0, false, None),
            (121, false, None),
            (122, true, None),
            (364, true, None),
            (400, true, Some(35)),
        ] {
            let aged = aged(days);
            assert_eq!(aged.is_due(), is_due, "{days}");
            assert_eq!(aged.expired().map(|ago| ago.as_secs() / DAY.as_secs()), expired);
            assert_eq!(aged.next_renewal_check(), RENEWAL_CHECK_INTERVAL, "{days}");
        }
        let soon = SystemTime::now() - CERTIFICATE_LIFETIME / 3 + RENEWAL_CHECK_INTERVAL / 2;
        let certificate = ca.issue_at(soon, &Identity::node("s1"), &key.public().unwrap(), &[]);
        let soon = aged(0).renewed(certificate.unwrap(), TrustBundle::default());
        assert!(!soon.is_due() && soon.next_renewal_check() < RENEWAL_CHECK_INTERVAL);
        for (days, is_due) in [(1, false), (3, true)] {
            let then = SystemTime::now() + DAY * days;
            let certificate = ca.issue_at(then, &Identity::node("s1"), &key.public().unwrap(), &[]);
            let ahead = aged(0).renewed(certificate.unwrap(), TrustBundle::default());
            assert_eq!(ahead.is_due(), is_due, "in {days} days");
        }
    }
}
