//! TLS for data connections: between engines and replicas, and between nodes that copy snapshots. Both ends
//! are nodes, and each presents its certificate.
//!
//! Traffic after the handshake is encrypted unless both ends are configured to allow plaintext. They
//! negotiate this inside the handshake (ALPN), so an attacker on the network cannot force a downgrade.
//!
//! **Certificate validity periods are not checked here.** A certificate only authenticates the peer; a
//! short-lived attach token authorizes it. A node keeps its existing access to data even if its clock is
//! wrong or it has not reached a controller for a year. Otherwise a dead clock battery or a long control
//! plane outage would make every volume unavailable.

use std::io;
use std::sync::Arc;

use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig, version};

use crate::credentials::{Credentials, TrustError};
use crate::identity::{Identity, Role};
use crate::peer_identity::{KeyId, identity_of};
use crate::verifier::ClusterVerifier;

/// The protocol of a data connection after the handshake, negotiated with ALPN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wire {
    /// All traffic is encrypted.
    Encrypted,
    /// Traffic is plaintext. Both ends are configured to treat the network as trusted.
    Plain,
}

impl Wire {
    const ALL: [Self; 2] = [Self::Encrypted, Self::Plain];

    fn protocol(self) -> &'static [u8] {
        match self {
            Self::Encrypted => b"stor-data",
            Self::Plain => b"stor-data-plain",
        }
    }

    /// Maps the negotiated ALPN protocol. Returns `None` if it is absent or not a data protocol.
    pub fn from_alpn(protocol: Option<&[u8]>) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|wire| protocol == Some(wire.protocol()))
    }

    /// The ALPN protocols to offer or accept, in order of preference.
    fn offered(plain: bool) -> Vec<Vec<u8>> {
        let all: &[Self] = if plain {
            &[Self::Plain, Self::Encrypted]
        } else {
            &[Self::Encrypted]
        };
        all.iter().map(|wire| wire.protocol().to_vec()).collect()
    }
}

/// TLS settings of data connections.
#[derive(Debug)]
pub(crate) struct DataSettings {
    server: ServerConfig,
    client: ClientConfig,
}

impl DataSettings {
    pub(crate) fn new(
        credentials: &Credentials,
        roots: Arc<RootCertStore>,
        provider: &CryptoProvider,
    ) -> Result<Self, TrustError> {
        let provider = Arc::new(fastest(provider.clone()));
        let mut chain = vec![credentials.certificate.clone()];
        chain.extend(credentials.trust_bundle.cross_signed.clone());
        let revoked = Arc::new(credentials.trust_bundle.revoked.clone());
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(Arc::new(ClusterVerifier::ignoring_validity(clients, &revoked)))
            .with_single_cert(chain.clone(), credentials.key.clone_key())?;
        // Disable session tickets, so that only application data follows the handshake.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ClusterVerifier::ignoring_validity(servers, &revoked)))
            .with_client_auth_cert(chain, credentials.key.clone_key())?;
        client.resumption = Resumption::disabled();
        // Engines and replica servers encrypt the records themselves, to avoid copies.
        (server.enable_secret_extraction, client.enable_secret_extraction) = (true, true);
        Ok(Self { server, client })
    }

    pub(crate) fn server(&self, plain: bool) -> Arc<ServerConfig> {
        let mut config = self.server.clone();
        config.alpn_protocols = Wire::offered(plain);
        Arc::new(config)
    }

    pub(crate) fn client(&self, plain: bool) -> Arc<ClientConfig> {
        let mut config = self.client.clone();
        config.alpn_protocols = Wire::offered(plain);
        Arc::new(config)
    }
}

/// Selects the fastest algorithms. AES-128 takes a quarter less time than AES-256 and is equally infeasible
/// to break. X25519 takes a fraction of the time of P-384, which the provider prefers. All peers are Stor
/// nodes, so no other key exchange is offered.
fn fastest(mut provider: CryptoProvider) -> CryptoProvider {
    provider.kx_groups = vec![kx_group::X25519];
    let is_slower = |suite: CipherSuite| suite != CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider
        .cipher_suites
        .sort_by_key(|suite| is_slower(suite.suite()));
    provider
}

/// The name that a node's certificate must contain for a data connection to that node.
pub fn data_name(node: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(Identity::node(node).dns()).map_err(io::Error::other)
}

/// Returns the node name and the key from a verified certificate, or `None` if it is not a node certificate.
pub fn node_of(certificates: Option<&[CertificateDer<'_>]>) -> Option<(String, KeyId)> {
    let (identity, key) = identity_of(certificates)?;
    (identity.role == Role::Node).then_some((identity.name, key))
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, ServerConnection};

    use super::*;
    use crate::{CertificateAuthority, Trust};

    #[test]
    fn handshake_negotiates_x25519_and_aes_128() {
        let ca = CertificateAuthority::generate().unwrap();
        let trust = |node| Trust::new(Credentials::issue(&ca, &Identity::node(node), &[]).unwrap()).unwrap();
        let client = trust("k1").data_client(false);
        let mut client = ClientConnection::new(client, data_name("s1").unwrap()).unwrap();
        let mut server = ServerConnection::new(trust("s1").data_server(false)).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
            client.write_tls(&mut to_server).unwrap();
            server.read_tls(&mut &*to_server).unwrap();
            server.process_new_packets().unwrap();
            while server.wants_write() {
                server.write_tls(&mut to_client).unwrap();
            }
            client.read_tls(&mut &*to_client).unwrap();
            client.process_new_packets().unwrap();
        }
        let group = client
            .negotiated_key_exchange_group()
            .map(rustls::crypto::SupportedKxGroup::name);
        assert_eq!(group, Some(rustls::NamedGroup::X25519));
        let suite = client.negotiated_cipher_suite().map(|suite| suite.suite());
        assert_eq!(suite, Some(CipherSuite::TLS13_AES_128_GCM_SHA256));
    }
}
