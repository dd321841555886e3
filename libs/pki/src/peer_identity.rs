//! Who is at the other end of a connection.

use std::fmt;
use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;
use tonic::{Request, Status};

use crate::identity::{Identity, Role};

/// Names a key: BLAKE3 of its public half, as certificates have it (SubjectPublicKeyInfo), hexadecimal.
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

/// Who shows these certificates, which were checked, and with which key.
pub(crate) fn identity_of(certificates: Option<&[CertificateDer<'_>]>) -> Option<(Identity, KeyId)> {
    let certificate = webpki::EndEntityCert::try_from(certificates?.first()?).ok()?;
    let who = certificate.valid_dns_names().find_map(Identity::from_dns)?;
    Some((who, KeyId::of(&certificate.subject_public_key_info())))
}

/// What a server knows of a client: from its certificate, which the handshake has checked, and the socket.
#[derive(Clone, Debug)]
pub struct Caller {
    address: Option<SocketAddr>,
    shown: Option<(Identity, KeyId)>,
}

impl Caller {
    /// `certificates`: what the handshake took; nothing for a client that showed none.
    pub(crate) fn new(address: Option<SocketAddr>, certificates: Option<&[CertificateDer<'_>]>) -> Self {
        let shown = identity_of(certificates);
        Self { address, shown }
    }

    /// Where the connection comes from.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Who it is; `None` for a client without a certificate of this cluster.
    pub fn identity(&self) -> Option<&Identity> {
        self.shown.as_ref().map(|(who, _)| who)
    }

    /// With which key.
    pub fn key(&self) -> Option<&KeyId> {
        self.shown.as_ref().map(|(_, key)| key)
    }

    /// Whether it is any of a role.
    pub fn is_a(&self, role: Role) -> bool {
        self.identity().is_some_and(|who| who.role == role)
    }
}

impl Caller {
    /// The key that the maker of a call has shown; one that nobody has for somebody who showed none.
    pub fn key_of<T>(request: &Request<T>) -> KeyId {
        let caller = request.extensions().get::<Self>();
        caller
            .and_then(Self::key)
            .cloned()
            .unwrap_or_else(|| KeyId(String::new()))
    }

    /// Who makes a call. Refuses whoever has not this role.
    pub fn require<T>(request: &Request<T>, role: Role) -> Result<&Identity, Status> {
        let caller = request.extensions().get::<Self>();
        match caller.and_then(Self::identity) {
            Some(who) if who.role == role => Ok(who),
            _ => {
                let whom = caller.map_or_else(|| "somebody unknown".to_owned(), ToString::to_string);
                Err(Status::permission_denied(format!(
                    "this is for a {} of the cluster, not for {whom}",
                    role.word()
                )))
            }
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.identity() {
            Some(who) => write!(f, "{who}")?,
            None => f.write_str("somebody without a certificate")?,
        }
        match self.address {
            Some(address) => write!(f, " at {address}"),
            None => Ok(()),
        }
    }
}
