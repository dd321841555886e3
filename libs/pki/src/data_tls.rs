//! Data connections: between engines and replicas, and between nodes that copy snapshots. Both ends are nodes, and each
//! shows its certificate.
//!
//! What follows the handshake is encrypted, unless both ends were told that it need not be. They agree on that in the
//! handshake itself (ALPN), so that nobody in between can talk them into it.
//!
//! **Dates do not count here.** A certificate says who somebody is; what he may do, a signed right says, which is short-lived.
//! A node whose clock is wrong, or that has heard no controller for a year, keeps the access to data it has: else a
//! flat battery, or an outage of the control plane that nobody mends, would end in an outage of every volume.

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
use crate::peer_identity::identity_of;
use crate::verifier::Direct;

/// What the two ends of a data connection speak after the handshake, as ALPN names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wire {
    /// Everything is encrypted.
    Sealed,
    /// Nothing is: both ends were told that the network is theirs alone.
    Plain,
}

impl Wire {
    const ALL: [Self; 2] = [Self::Sealed, Self::Plain];

    fn protocol(self) -> &'static [u8] {
        match self {
            Self::Sealed => b"stor-data",
            Self::Plain => b"stor-data-plain",
        }
    }

    /// What the handshake came to; `None`: the other end speaks something else.
    pub fn agreed(protocol: Option<&[u8]>) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|wire| protocol == Some(wire.protocol()))
    }

    /// What an end offers or takes, the best first.
    fn offered(plain: bool) -> Vec<Vec<u8>> {
        let all: &[Self] = if plain {
            &[Self::Plain, Self::Sealed]
        } else {
            &[Self::Sealed]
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
        chain.extend(credentials.believed.bridge.clone());
        let revoked = Arc::new(credentials.believed.revoked.clone());
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(Arc::new(Direct::undated(clients, &revoked)))
            .with_single_cert(chain.clone(), credentials.key.clone_key())?;
        // Nothing comes after the handshake but what the two ends say.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Direct::undated(servers, &revoked)))
            .with_client_auth_cert(chain, credentials.key.clone_key())?;
        client.resumption = Resumption::disabled();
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

/// AES with a key of 128 bits takes a quarter less than with one of 256, and is as far out of reach. X25519 takes a fraction
/// of P-384, which the provider names first; nobody else is spoken with, so nothing else is offered.
fn fastest(mut provider: CryptoProvider) -> CryptoProvider {
    provider.kx_groups = vec![kx_group::X25519];
    let is_slower = |suite: CipherSuite| suite != CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider
        .cipher_suites
        .sort_by_key(|suite| is_slower(suite.suite()));
    provider
}

/// What the certificate of a node has to say for a data connection to it.
pub fn data_name(node: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(Identity::node(node).dns()).map_err(io::Error::other)
}

/// The node that a checked certificate is of; `None`: it is no node's.
pub fn node_of(certificates: Option<&[CertificateDer<'_>]>) -> Option<String> {
    let (who, _) = identity_of(certificates)?;
    (who.role == Role::Node).then_some(who.name)
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, ServerConnection};

    use super::*;
    use crate::{Authority, Trust};

    #[test]
    fn the_cheapest_sums_are_done() {
        let authority = Authority::generate().unwrap();
        let trust =
            |node| Trust::new(Credentials::issue(&authority, &Identity::node(node), &[]).unwrap()).unwrap();
        let client = trust("k1").data_client(false);
        let mut client = ClientConnection::new(client, data_name("s1").unwrap()).unwrap();
        let mut server = ServerConnection::new(trust("s1").data_server(false)).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let (mut there, mut back) = (Vec::new(), Vec::new());
            client.write_tls(&mut there).unwrap();
            server.read_tls(&mut &*there).unwrap();
            server.process_new_packets().unwrap();
            while server.wants_write() {
                server.write_tls(&mut back).unwrap();
            }
            client.read_tls(&mut &*back).unwrap();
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
