//! What a program shows and whom it believes: its key, its certificate, the certificates of the authorities it trusts, and
//! keys it does not, all in one file, so that they are replaced together.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use thiserror::Error;
use webpki::{EndEntityCert, KeyUsage};

use crate::ca::{Authority, AuthorityError, EARLIER, LIFETIME, is_ours, pem};
use crate::identity::Identity;
use crate::public_key::PublicKey;
use crate::revocation::Revoked;
use crate::secret_file::{SecretFileError, read as read_secret, write as write_secret};
use crate::trust_bundle::Believed;

/// What the file names beside keys and certificates.
const BRIDGE: &str = "STOR BRIDGE";
const REVOKED: &str = "STOR REVOKED KEYS";
/// At most between looks whether a certificate is to be renewed. Before a machine's clock is set it may be years off, and nobody takes
/// what was issued by it.
const LOOK: Duration = Duration::from_mins(1);

/// The key of a program that has no certificate yet.
pub struct PrivateKey(KeyPair);

impl std::fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PrivateKey")
    }
}

impl PrivateKey {
    /// A new one.
    pub fn generate() -> Result<Self, CredentialsError> {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CredentialsError::Make)?;
        Ok(Self(pair))
    }

    /// That of `path`, or a new one that is there from then on: who is asked twice for a certificate is asked with the
    /// same key.
    pub fn open(path: &Path) -> Result<Self, CredentialsError> {
        if let Some(bytes) = read_secret(path)? {
            // One that is damaged was shown to nobody.
            if let Ok(pair) = KeyPair::from_pem(&String::from_utf8_lossy(&bytes)) {
                return Ok(Self(pair));
            }
        }
        let key = Self::generate()?;
        write_secret(path, key.0.serialize_pem().as_bytes())?;
        Ok(key)
    }

    /// The public half.
    pub fn public(&self) -> Result<PublicKey, CredentialsError> {
        PublicKey::from_bytes(self.0.public_key_raw())
            .ok_or(CredentialsError::Make(rcgen::Error::RingUnspecified))
    }
}

/// There are no credentials.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// The file.
    #[error(transparent)]
    File(#[from] SecretFileError),
    /// Not what it should be.
    #[error("{0} is no key with its certificate and those of the cluster")]
    Damaged(String),
    /// No key.
    #[error("a key could not be made: {0}")]
    Make(#[source] rcgen::Error),
    /// No certificate.
    #[error(transparent)]
    Issue(#[from] AuthorityError),
}

/// Credentials that can't be used.
#[derive(Debug, Error)]
pub enum TrustError {
    /// Key, certificate and authorities do not fit together.
    #[error("the key and certificate can't be used: {0}")]
    Tls(#[from] rustls::Error),
    /// No client can be checked.
    #[error("the authorities' certificates can't be used: {0}")]
    Roots(#[from] rustls::client::VerifierBuilderError),
}

/// See the module.
#[derive(Debug)]
pub struct Credentials {
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) believed: Believed,
}

impl Clone for Credentials {
    fn clone(&self) -> Self {
        Self {
            key: self.key.clone_key(),
            certificate: self.certificate.clone(),
            believed: self.believed.clone(),
        }
    }
}

impl Credentials {
    /// Of a key and what was issued for it.
    pub fn new(
        key: &PrivateKey,
        certificate: CertificateDer<'static>,
        believed: impl Into<Believed>,
    ) -> Result<Self, CredentialsError> {
        let key = PrivateKeyDer::try_from(key.0.serialize_der())
            .map_err(|error| CredentialsError::Damaged(format!("the key ({error})")))?;
        Ok(Self {
            key,
            certificate,
            believed: believed.into(),
        })
    }

    /// The same key with a new certificate, and whom to believe today.
    pub(crate) fn renewed(&self, certificate: CertificateDer<'static>, believed: Believed) -> Self {
        Self {
            key: self.key.clone_key(),
            certificate,
            believed,
        }
    }

    /// The same key and certificate, which believe others from now on. `None`: another authority issues certificates now, and a
    /// new one is needed.
    #[must_use]
    pub fn believing(&self, believed: &Believed) -> Option<Self> {
        (self.believed.authorities.first() == believed.authorities.first())
            .then(|| self.renewed(self.certificate.clone(), believed.clone()))
    }

    /// The public half of its key.
    pub fn public_key(&self) -> Result<PublicKey, CredentialsError> {
        let pair = KeyPair::try_from(&self.key).map_err(CredentialsError::Make)?;
        PrivateKey(pair).public()
    }

    /// For a program beside the authority itself: a new key, and a certificate for it.
    pub fn issue(authority: &Authority, who: &Identity, hosts: &[String]) -> Result<Self, CredentialsError> {
        let key = PrivateKey::generate()?;
        let certificate = authority.issue(who, &key.public()?, hosts)?;
        Self::new(&key, certificate, vec![authority.certificate().clone()])
    }

    /// Those of a file; `None` when there is none.
    pub fn load(path: &Path) -> Result<Option<Self>, CredentialsError> {
        let Some(pem) = read_secret(path)? else {
            return Ok(None);
        };
        let damaged = || CredentialsError::Damaged(path.display().to_string());
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| damaged())?;
        let mut certificates = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| damaged())?
            .into_iter();
        let certificate = certificates.next().ok_or_else(damaged)?;
        let roots: Vec<_> = certificates.collect();
        if roots.is_empty() {
            return Err(damaged());
        }
        let others = pem::parse_many(&pem).map_err(|_| damaged())?;
        let other = |label: &str| {
            others
                .iter()
                .find(|one| one.tag() == label)
                .map(pem::Pem::contents)
        };
        let believed = Believed {
            authorities: roots,
            bridge: other(BRIDGE).map(|der| der.to_vec().into()),
            revoked: other(REVOKED).map(Revoked::from_bytes).unwrap_or_default(),
        };
        Ok(Some(Self {
            key,
            certificate,
            believed,
        }))
    }

    /// Into a file that only its owner reads: key, certificate, authorities, and the rest.
    pub fn store(&self, path: &Path) -> Result<(), CredentialsError> {
        Ok(write_secret(path, self.text().as_bytes())?)
    }

    fn text(&self) -> String {
        let mut text = pem("PRIVATE KEY", self.key.secret_der());
        text.push_str(&pem("CERTIFICATE", &self.certificate));
        for root in self.roots() {
            text.push_str(&pem("CERTIFICATE", root));
        }
        if let Some(bridge) = &self.believed.bridge {
            text.push_str(&pem(BRIDGE, bridge));
        }
        let revoked = self.believed.revoked.to_bytes();
        if !revoked.is_empty() {
            text.push_str(&pem(REVOKED, &revoked));
        }
        text
    }

    /// The authorities that are believed.
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.believed.authorities
    }

    /// The same, and who is not believed.
    pub fn believed(&self) -> &Believed {
        &self.believed
    }

    /// Its own certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Whether its certificate names this host, or no certificate can.
    pub fn covers(&self, host: &str) -> bool {
        let Some(name) = ServerName::try_from(host).ok().filter(|_| !is_ours(host)) else {
            return true;
        };
        let certificate = EndEntityCert::try_from(&self.certificate);
        certificate.is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// Whether its certificate is to be renewed by now: a third of its time is over, or none of it has begun.
    pub fn is_due(&self) -> bool {
        self.due_in().is_zero()
    }

    /// How long ago its certificate expired, if it has.
    pub fn expired(&self) -> Option<Duration> {
        SystemTime::now().duration_since(end(&self.certificate)).ok()
    }

    /// For whoever has just renewed the certificate, or tried to, when it was due: how long until he has to look again.
    pub fn next_look(&self) -> Duration {
        match self.due_in() {
            Duration::ZERO => LOOK,
            left => left.min(LOOK),
        }
    }

    fn due_in(&self) -> Duration {
        let due = end(&self.certificate) - LIFETIME * 2 / 3;
        let left = due.duration_since(SystemTime::now()).unwrap_or_default();
        // Issued by a clock that was ahead: nobody takes it yet.
        if left > LIFETIME / 3 + EARLIER {
            Duration::ZERO
        } else {
            left
        }
    }
}

/// Until when a certificate is good. One that can't be read never was.
fn end(certificate: &CertificateDer<'_>) -> SystemTime {
    // It is said only to those who come too late.
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    let checked = EndEntityCert::try_from(certificate).and_then(|certificate| {
        let usage = KeyUsage::client_auth();
        let path = certificate.verify_for_usage(&[], &[], &[], never, usage, None, None);
        path.map(drop)
    });
    let seconds = match checked {
        Err(webpki::Error::CertExpired { not_after, .. }) => not_after.as_secs(),
        Ok(()) | Err(_) => 0,
    };
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// From [`certificate_pem`].
pub fn certificate_from_pem(text: &str) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn a_certificate_is_renewed_when_a_third_of_its_time_is_over() {
        let authority = Authority::generate().unwrap();
        let key = PrivateKey::generate().unwrap();
        let aged = |days| {
            let at = SystemTime::now() - DAY * days;
            let who = Identity::node("s1");
            let certificate = authority.issue_at(at, &who, &key.public().unwrap(), &[]);
            Credentials::new(&key, certificate.unwrap(), vec![authority.certificate().clone()]).unwrap()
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
            assert_eq!(aged.next_look(), LOOK, "{days}");
        }
        let soon = SystemTime::now() - LIFETIME / 3 + LOOK / 2;
        let certificate = authority.issue_at(soon, &Identity::node("s1"), &key.public().unwrap(), &[]);
        let soon = aged(0).renewed(certificate.unwrap(), Believed::default());
        assert!(!soon.is_due() && soon.next_look() < LOOK);
        for (days, is_due) in [(1, false), (3, true)] {
            let then = SystemTime::now() + DAY * days;
            let certificate = authority.issue_at(then, &Identity::node("s1"), &key.public().unwrap(), &[]);
            let ahead = aged(0).renewed(certificate.unwrap(), Believed::default());
            assert_eq!(ahead.is_due(), is_due, "in {days} days");
        }
    }
}
