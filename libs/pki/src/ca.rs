//! The cluster's certificate authority (CA).
//!
//! The CA is created with the cluster. Every controller has it, so that any leader can issue certificates.
//! Its certificate and key are stored only in the file `authority.pem`, never in the catalogue or its
//! backups.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, IpAddr as PkiIp, ServerName};
use thiserror::Error;
use time::OffsetDateTime;

use crate::identity::{Identity, Role};
use crate::public_key::PublicKey;
use crate::token::Pin;

/// Validity period of a node or controller certificate. It is renewed after a third of this time.
pub(crate) const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(365 * 24);
/// Validity period of the CA certificate.
const CA_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
/// Certificates are backdated by this much to tolerate clock skew.
pub(crate) const BACKDATE_MARGIN: Duration = Duration::from_hours(48);
/// Maximum number of host names and addresses in one certificate.
const MAX_HOSTS: usize = 16;

/// An error while loading the CA or issuing a certificate.
#[derive(Debug, Error)]
pub enum CaError {
    /// The PEM data does not contain a valid CA certificate and key.
    #[error("invalid CA certificate or key: {0}")]
    Invalid(String),
    /// Creating a certificate failed.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// There are too many host names for one certificate.
    #[error("cannot issue a certificate for {0} host names and addresses: at most {MAX_HOSTS} are allowed")]
    TooManyHosts(usize),
}

/// The CA's certificate and private key.
pub struct CertificateAuthority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAuthority")
            .field("pin", &self.pin())
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a new CA with a self-signed certificate.
    pub fn generate() -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = ca_params();
        (params.not_before, params.not_after) = validity(SystemTime::now(), CA_LIFETIME);
        let certificate = params.self_signed(&key)?;
        let pem = format!("{}{}", certificate.pem(), key.serialize_pem());
        Ok(Self {
            certificate: certificate.der().clone(),
            issuer: Issuer::new(ca_params(), key),
            pem,
        })
    }

    /// Parses the output of [`CertificateAuthority::to_pem`].
    pub fn from_pem(pem: &str) -> Result<Self, CaError> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| CaError::Invalid(error.to_string()))?;
        let key = pem
            .find("-----BEGIN PRIVATE KEY-----")
            .and_then(|at| pem.get(at..));
        let key = key.ok_or_else(|| CaError::Invalid("the private key is missing".to_owned()))?;
        let key = KeyPair::from_pem(key).map_err(|error| CaError::Invalid(error.to_string()))?;
        Ok(Self {
            certificate,
            issuer: Issuer::new(ca_params(), key),
            pem: pem.to_owned(),
        })
    }

    /// Encrypts `secret` so that only the holder of this CA's key can read it. `None` without random numbers.
    pub fn seal(&self, mut secret: Vec<u8>) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = ring::rand::generate(&ring::rand::SystemRandom::new())
            .ok()?
            .expose();
        let (key, unique) = (self.sealing_key()?, Nonce::assume_unique_for_key(nonce));
        key.seal_in_place_append_tag(unique, Aad::empty(), &mut secret)
            .ok()?;
        Some([&nonce[..], &secret].concat())
    }

    /// Decrypts the result of [`Self::seal`]. `None` if another CA has sealed it.
    pub fn unseal(&self, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(
            self.sealing_key()?
                .open_in_place(nonce, Aad::empty(), rest)
                .ok()?
                .to_vec(),
        )
    }

    /// Backups depend on this derivation, so it must never change.
    fn sealing_key(&self) -> Option<LessSafeKey> {
        let key = blake3::derive_key(
            "Stor 2027-01 secrets of a catalogue backup",
            self.issuer.key().serialized_der(),
        );
        UnboundKey::new(&CHACHA20_POLY1305, &key)
            .ok()
            .map(LessSafeKey::new)
    }

    /// The certificate and private key, for `authority.pem`. This secret gives full access to the cluster.
    pub fn to_pem(&self) -> &str {
        &self.pem
    }

    /// The CA certificate, which all cluster members trust.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The CA certificate in PEM format.
    pub fn certificate_pem(&self) -> String {
        certificate_pem(&self.certificate)
    }

    /// The CA fingerprint that tokens contain.
    pub fn pin(&self) -> Pin {
        Pin::of(&self.certificate)
    }

    /// Returns a certificate for this CA's key, signed by `signer`. A peer that trusts `signer` can use it to
    /// verify the certificates that this CA issues.
    pub fn cross_sign(&self, signer: &Self) -> Result<CertificateDer<'static>, CaError> {
        let mut params = ca_params();
        (params.not_before, params.not_after) = validity(SystemTime::now(), CA_LIFETIME);
        params.serial_number = Some(serial()?);
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(self.issuer.key(), &signer.issuer)?.der().clone())
    }

    /// Issues a certificate that is valid for one year. `hosts` are the DNS names and addresses at which
    /// clients reach a controller, in addition to its cluster-internal name. They are ignored for a node.
    /// Names in the cluster-internal domain are always ignored, so that they cannot be used to impersonate
    /// another member.
    pub fn issue(
        &self,
        identity: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<CertificateDer<'static>, CaError> {
        self.issue_at(SystemTime::now(), identity, key, hosts)
    }

    /// Like [`CertificateAuthority::issue`], with `at` as the time of issue.
    pub fn issue_at(
        &self,
        at: SystemTime,
        identity: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<CertificateDer<'static>, CaError> {
        if hosts.len() > MAX_HOSTS {
            return Err(CaError::TooManyHosts(hosts.len()));
        }
        let mut params = CertificateParams::new(vec![identity.dns(), identity.role.dns().to_owned()])?;
        let controller_hosts = hosts.iter().filter(|_| identity.role == Role::Controller);
        for host in controller_hosts.filter(|host| !is_reserved_name(host)) {
            // Skip a host that is neither a DNS name nor an IP address: no client can verify it.
            let name = match ServerName::try_from(host.as_str()) {
                Ok(ServerName::DnsName(name)) => SanType::DnsName(name.as_ref().try_into()?),
                Ok(ServerName::IpAddress(PkiIp::V4(ip))) => {
                    SanType::IpAddress(std::net::IpAddr::from(*ip.as_ref()))
                }
                Ok(ServerName::IpAddress(PkiIp::V6(ip))) => {
                    SanType::IpAddress(std::net::IpAddr::from(*ip.as_ref()))
                }
                Ok(_) | Err(_) => continue,
            };
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
        params.distinguished_name.remove(DnType::CommonName);
        params
            .distinguished_name
            .push(DnType::CommonName, identity.to_string());
        (params.not_before, params.not_after) = validity(at, CERTIFICATE_LIFETIME);
        params.serial_number = Some(serial()?);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.der().clone())
    }
}

/// Whether `host` is in the domain `stor`, which is reserved for cluster identities.
pub(crate) fn is_reserved_name(host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    host.rsplit('.').next() == Some("stor")
}

/// The common name of every cluster's CA. It ends the subject.
pub(crate) const CA_COMMON_NAME: &str = "cluster authority";

/// Parameters of the CA certificate. They also provide the issuer name in issued certificates. All CAs have
/// the same name, so a cross-signed certificate counts as self-issued and does not exceed the path length
/// constraint.
fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "Stor");
    params.distinguished_name.push(DnType::CommonName, CA_COMMON_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn validity(at: SystemTime, lifetime: Duration) -> (OffsetDateTime, OffsetDateTime) {
    let at = OffsetDateTime::from(at);
    (at - BACKDATE_MARGIN, at + lifetime)
}

/// Generates a serial number of 127 random bits, so that it is positive in DER.
fn serial() -> Result<SerialNumber, CaError> {
    let mut bytes = crate::token::random::<16>().ok_or(rcgen::Error::RingUnspecified)?;
    bytes[0] &= 0x7f;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Encodes a certificate in PEM format.
pub fn certificate_pem(certificate: &CertificateDer<'_>) -> String {
    pem("CERTIFICATE", certificate)
}

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}
