//! Identity of the peer of a connection.

use std::fmt;
use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;
use tonic::{Request, Status};

use crate::identity::{Identity, Role};

/// ID of a key: the hexadecimal BLAKE3 hash of the public key as encoded in certificates
/// (SubjectPublicKeyInfo).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyId(pub String);

impl KeyId {
    pub(crate) fn of(subject_public_key_info: &[u8]) -> Self {
        Self(blake3::hash(subject_public_key_info).to_hex().to_string())
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Extracts the peer's identity and key ID from a verified certificate chain.
pub(crate) fn identity_of(certificates: Option<&[CertificateDer<'_>]>) -> Option<(Identity, KeyId)> {
    let certificate = webpki::EndEntityCert::try_from(certificates?.first()?).ok()?;
    let identity = certificate.valid_dns_names().find_map(Identity::from_dns)?;
    Some((identity, KeyId::of(&certificate.subject_public_key_info())))
}

/// The client of a connection: its socket address and the identity from its verified certificate.
#[derive(Clone, Debug)]
pub struct Caller {
    address: Option<SocketAddr>,
    authenticated: Option<(Identity, KeyId)>,
}

impl Caller {
    /// `certificates` is the chain that the handshake verified, or `None` if the client presented no
    /// certificate.
    pub(crate) fn new(address: Option<SocketAddr>, certificates: Option<&[CertificateDer<'_>]>) -> Self {
        let authenticated = identity_of(certificates);
        Self {
            address,
            authenticated,
        }
    }

    /// The client's socket address.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// The client's identity, or `None` if it presented no certificate of this cluster.
    pub fn identity(&self) -> Option<&Identity> {
        self.authenticated.as_ref().map(|(identity, _)| identity)
    }

    /// The ID of the client's key, if it presented a certificate.
    pub fn key(&self) -> Option<&KeyId> {
        self.authenticated.as_ref().map(|(_, key)| key)
    }
}

impl Caller {
    /// Returns the key ID of a request's caller. For an unauthenticated caller, returns an empty ID that
    /// matches no key.
    pub fn key_of<T>(request: &Request<T>) -> KeyId {
        let caller = request.extensions().get::<Self>();
        caller
            .and_then(Self::key)
            .cloned()
            .unwrap_or_else(|| KeyId(String::new()))
    }

    /// Returns the identity of a request's caller, or a permission error if the caller does not have this
    /// role.
    pub fn require<T>(request: &Request<T>, role: Role) -> Result<&Identity, Status> {
        let caller = request.extensions().get::<Self>();
        match caller.and_then(Self::identity) {
            Some(identity) if identity.role == role => Ok(identity),
            _ => {
                let description = caller.map_or_else(|| "an unknown client".to_owned(), ToString::to_string);
                Err(Status::permission_denied(format!(
                    "permission denied: only a {} of the cluster may call this method, but the caller is \
                     {description}",
                    role.as_str()
                )))
            }
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.identity() {
            Some(identity) => write!(f, "{identity}")?,
            None => f.write_str("a client without a certificate")?,
        }
        match self.address {
            Some(address) => write!(f, " at {address}"),
            None => Ok(()),
        }
    }
}
