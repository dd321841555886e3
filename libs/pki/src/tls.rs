//! TLS configurations built from credentials. The credentials can be replaced at any time; open connections
//! keep the configuration they started with.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    version,
};

use crate::ca::CA_COMMON_NAME;
use crate::credentials::{Credentials, TrustError};
use crate::data_tls::DataSettings;
use crate::identity::Role;
use crate::refusals::Refusals;
use crate::token::Pin;
use crate::trust_bundle::TrustBundle;
use crate::verifier::ClusterVerifier;

/// ALPN protocol for gRPC: HTTP/2.
const GRPC_PROTOCOLS: &[&[u8]] = &[b"h2"];
/// ALPN protocol for the REST API: HTTP/1.1.
const HTTP1: &[u8] = b"http/1.1";

#[derive(Debug)]
struct Settings {
    credentials: Credentials,
    server: Arc<ServerConfig>,
    api: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    data: DataSettings,
}

/// Shared handle to the current credentials and their TLS configurations. Cheap to clone; replacing the
/// credentials affects all clones.
#[derive(Clone, Debug)]
pub struct Trust {
    settings: Arc<RwLock<Arc<Settings>>>,
    refusals: Arc<Refusals>,
}

impl Trust {
    /// Builds the TLS configurations from `credentials`.
    pub fn new(credentials: Credentials) -> Result<Self, TrustError> {
        let refusals = Arc::default();
        let settings = Arc::new(settings(credentials, &refusals)?);
        Ok(Self {
            settings: Arc::new(RwLock::new(settings)),
            refusals,
        })
    }

    /// Replaces the credentials for all later connections.
    pub fn replace(&self, credentials: Credentials) -> Result<(), TrustError> {
        let settings = Arc::new(settings(credentials, &self.refusals)?);
        *self.settings.write().unwrap_or_else(PoisonError::into_inner) = settings;
        Ok(())
    }

    /// The peers that were refused recently.
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// The current credentials.
    pub fn credentials(&self) -> Credentials {
        self.current().credentials.clone()
    }

    /// The current trust bundle.
    pub fn trust_bundle(&self) -> TrustBundle {
        self.current().credentials.trust_bundle().clone()
    }

    /// Whether the current trust bundle lists the key as revoked.
    pub fn is_revoked(&self, key: &crate::KeyId) -> bool {
        self.current().credentials.trust_bundle().revoked.contains(key)
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().server)
    }

    /// Server configuration for REST API clients, which authenticate with tokens.
    pub(crate) fn api(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().api)
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current().client)
    }

    /// Configuration for an incoming data connection. `plain` allows plaintext after the handshake.
    pub fn data_server(&self, plain: bool) -> Arc<ServerConfig> {
        self.current().data.server(plain)
    }

    /// Configuration for an outgoing data connection. Use it with a name from
    /// [`data_name`](crate::data_tls::data_name).
    pub fn data_client(&self, plain: bool) -> Arc<ClientConfig> {
        self.current().data.client(plain)
    }

    fn current(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read().unwrap_or_else(PoisonError::into_inner))
    }
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; another provider needs a C toolchain and cmake"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn settings(credentials: Credentials, refusals: &Arc<Refusals>) -> Result<Settings, TrustError> {
    let mut roots = RootCertStore::empty();
    for root in credentials.roots() {
        roots.add(root.clone())?;
    }
    let roots = Arc::new(roots);
    let data = DataSettings::new(&credentials, Arc::clone(&roots), &provider())?;
    // Send the CA certificates too, for clients that know only a CA fingerprint.
    let mut chain = vec![credentials.certificate.clone()];
    chain.extend(credentials.trust_bundle.chain());
    let revoked = Arc::new(credentials.trust_bundle.revoked.clone());
    // A joining client has no certificate yet. Each RPC checks the caller's identity itself.
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
        .allow_unauthenticated()
        .build()?;
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(Arc::new(ClusterVerifier::enforcing_validity(
            clients, &revoked, refusals,
        )))
        .with_single_cert(chain.clone(), credentials.key.clone_key())?;
    server.alpn_protocols = GRPC_PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    // Disable session resumption, so that every connection verifies the certificate.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let api = api_server(chain.clone(), credentials.key.clone_key())?;
    let servers = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ClusterVerifier::enforcing_validity(
            servers, &revoked, refusals,
        )))
        .with_client_auth_cert(chain, credentials.key.clone_key())?;
    client.alpn_protocols = GRPC_PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    client.resumption = Resumption::disabled();
    Ok(Settings {
        credentials,
        server: Arc::new(server),
        api,
        client: Arc::new(client),
        data,
    })
}

/// TLS configuration for the REST API's server.
pub(crate) fn api_server(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut api = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    api.alpn_protocols = vec![HTTP1.to_vec()];
    Ok(Arc::new(api))
}

/// How a client without a cluster certificate verifies the server.
#[derive(Clone, Debug)]
pub(crate) enum ServerTrust {
    /// Trust the CA with this fingerprint, and accept a controller certificate that it issued.
    Pinned(Pin),
    /// Trust these CAs, and accept a certificate that they issued for a controller or for the requested host
    /// name.
    Roots(Arc<RootCertStore>),
    /// Reject every server: the client has no CA configured.
    RejectAll,
    /// Accept every server without verification.
    AcceptAll,
}

/// TLS configuration for a REST API client. It trusts `ca_certificates` if any are given, otherwise the CA
/// that the client's token pins.
pub fn api_client(
    ca_certificates: &[CertificateDer<'_>],
    pin: Option<Pin>,
) -> Result<ClientConfig, TrustError> {
    let mut roots = RootCertStore::empty();
    for certificate in ca_certificates {
        roots.add(certificate.clone().into_owned())?;
    }
    let expects_cluster_ca = roots.is_empty()
        || roots
            .roots
            .iter()
            .any(|root| root.subject.ends_with(CA_COMMON_NAME.as_bytes()));
    let server_trust = match pin {
        _ if !roots.is_empty() => ServerTrust::Roots(Arc::new(roots)),
        Some(pin) => ServerTrust::Pinned(pin),
        None => ServerTrust::RejectAll,
    };
    let mut client = unauthenticated_client(server_trust)?;
    // A controller that has two certificates selects one by this; see `api_certificate.rs`.
    client.alpn_protocols = if expects_cluster_ca {
        Vec::new()
    } else {
        vec![HTTP1.to_vec()]
    };
    Ok(client)
}

/// TLS configuration for a client that presents no certificate.
pub(crate) fn unauthenticated_client(server_trust: ServerTrust) -> Result<ClientConfig, TrustError> {
    let verifier = Arc::new(ServerVerifier {
        server_trust,
        provider: provider(),
    });
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    client.alpn_protocols = GRPC_PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    client.resumption = Resumption::disabled();
    Ok(client)
}

/// Verifies the server according to a [`ServerTrust`]. With a pin, it takes the CA certificate with that
/// fingerprint from the server's chain and verifies the chain against it.
#[derive(Debug)]
struct ServerVerifier {
    server_trust: ServerTrust,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let roots = match &self.server_trust {
            ServerTrust::AcceptAll => return Ok(ServerCertVerified::assertion()),
            ServerTrust::RejectAll => return Err(CertificateError::UnknownIssuer.into()),
            ServerTrust::Roots(roots) => Arc::clone(roots),
            ServerTrust::Pinned(pin) => {
                let root = intermediates
                    .iter()
                    .find(|certificate| Pin::of(certificate) == *pin);
                let root = root.ok_or(CertificateError::UnknownIssuer)?;
                let mut roots = RootCertStore::empty();
                roots.add(root.clone().into_owned())?;
                Arc::new(roots)
            }
        };
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let verify = |name: &ServerName<'_>| {
            verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        };
        // A controller may be reached under a name that is not in its certificate, so also accept the
        // controller role name. No node certificate contains that name.
        verify(server_name)
            .or_else(|name_error| verify(&Role::Controller.server_name()).map_err(|_| name_error))
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
