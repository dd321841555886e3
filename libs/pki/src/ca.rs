//! The cluster's certificate authority.
//!
//! Made with the cluster; every controller has it, so that the one that leads can issue. It is a file of a
//! certificate and a key, `authority.pem`, and nowhere else: not in the catalogue, not in backups of it.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, IpAddr as PkiIp, ServerName};
use thiserror::Error;
use time::OffsetDateTime;

use crate::identity::{Identity, Role};
use crate::public_key::PublicKey;
use crate::token::Pin;

/// How long a certificate of a program is good. It is renewed when a third of that is over.
pub(crate) const LIFETIME: Duration = Duration::from_hours(365 * 24);
/// How long that of the authority is.
const OWN_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
/// Certificates begin to be good this long before they are made: clocks differ.
pub(crate) const EARLIER: Duration = Duration::from_hours(48);
/// Host names and addresses in one certificate.
const MAX_HOSTS: usize = 16;

/// No authority, or no certificate of it.
#[derive(Debug, Error)]
pub enum AuthorityError {
    /// The file is not what it should be.
    #[error("it holds no certificate and key of an authority: {0}")]
    Damaged(String),
    /// A certificate could not be made.
    #[error("a certificate could not be made: {0}")]
    Issue(#[from] rcgen::Error),
    /// More names than fit.
    #[error("{0} host names and addresses are more than the {MAX_HOSTS} that fit into a certificate")]
    Hosts(usize),
}

/// Issues certificates.
pub struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("pin", &self.pin())
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// A new one.
    pub fn generate() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = own();
        (params.not_before, params.not_after) = validity(SystemTime::now(), OWN_LIFETIME);
        let certificate = params.self_signed(&key)?;
        let pem = format!("{}{}", certificate.pem(), key.serialize_pem());
        Ok(Self {
            certificate: certificate.der().clone(),
            issuer: Issuer::new(own(), key),
            pem,
        })
    }

    /// From [`Authority::to_pem`].
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| AuthorityError::Damaged(error.to_string()))?;
        let key = pem
            .find("-----BEGIN PRIVATE KEY-----")
            .and_then(|at| pem.get(at..));
        let key = key.ok_or_else(|| AuthorityError::Damaged("the key is missing".to_owned()))?;
        let key = KeyPair::from_pem(key).map_err(|error| AuthorityError::Damaged(error.to_string()))?;
        Ok(Self {
            certificate,
            issuer: Issuer::new(own(), key),
            pem: pem.to_owned(),
        })
    }

    /// Certificate and private key, for `authority.pem`. Whoever has it is the cluster.
    pub fn to_pem(&self) -> &str {
        &self.pem
    }

    /// Its certificate: what everybody believes.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The same for people and other programs.
    pub fn certificate_pem(&self) -> String {
        certificate_pem(&self.certificate)
    }

    /// Its fingerprint, for tokens.
    pub fn pin(&self) -> Pin {
        Pin::of(&self.certificate)
    }

    /// The key of this authority, vouched for by another one: whoever believes that one believes this one's certificates.
    pub fn bridge(&self, by: &Self) -> Result<CertificateDer<'static>, AuthorityError> {
        let mut params = own();
        (params.not_before, params.not_after) = validity(SystemTime::now(), OWN_LIFETIME);
        params.serial_number = Some(serial()?);
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(self.issuer.key(), &by.issuer)?.der().clone())
    }

    /// A certificate, good for a year from now. `hosts`: DNS names and addresses under which people reach a controller,
    /// besides its name in the cluster. A node has none, and nobody a name that stands for a member of the cluster.
    pub fn issue(
        &self,
        who: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        self.issue_at(SystemTime::now(), who, key, hosts)
    }

    /// The one that was, or will be, issued at another time.
    pub fn issue_at(
        &self,
        at: SystemTime,
        who: &Identity,
        key: &PublicKey,
        hosts: &[String],
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        if hosts.len() > MAX_HOSTS {
            return Err(AuthorityError::Hosts(hosts.len()));
        }
        let mut params = CertificateParams::new(vec![who.dns(), who.role.dns().to_owned()])?;
        let theirs = hosts.iter().filter(|_| who.role == Role::Controller);
        for host in theirs.filter(|host| !is_ours(host)) {
            // What is neither name nor address can't be expected of anybody.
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
            .push(DnType::CommonName, who.to_string());
        (params.not_before, params.not_after) = validity(at, LIFETIME);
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

/// A name that only the cluster gives.
pub(crate) fn is_ours(host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    host.rsplit('.').next() == Some("stor")
}

/// What its certificate says; its issuer's name in others is taken from here. All authorities have one name: so a bridge
/// counts as issued by itself, and the length of the path stays what this allows.
fn own() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "Stor");
    params
        .distinguished_name
        .push(DnType::CommonName, "cluster authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn validity(at: SystemTime, lifetime: Duration) -> (OffsetDateTime, OffsetDateTime) {
    let at = OffsetDateTime::from(at);
    (at - EARLIER, at + lifetime)
}

/// 127 random bits: positive in DER.
fn serial() -> Result<SerialNumber, AuthorityError> {
    let mut bytes = crate::token::random::<16>().ok_or(rcgen::Error::RingUnspecified)?;
    bytes[0] &= 0x7f;
    Ok(SerialNumber::from_slice(&bytes))
}

/// A certificate as text.
pub fn certificate_pem(certificate: &CertificateDer<'_>) -> String {
    pem("CERTIFICATE", certificate)
}

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}
