//! Credentials at work: the TLS settings made of them, which can be replaced at any time. Connections that are open go
//! on with what they began with.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    version,
};

use crate::credentials::{Credentials, TrustError};
use crate::data_tls::DataSettings;
use crate::identity::Role;
use crate::token::Pin;
use crate::trust_bundle::Believed;
use crate::verifier::Direct;

/// HTTP/2, which gRPC speaks.
const PROTOCOLS: &[&[u8]] = &[b"h2"];
/// HTTP/1.1, which the REST API speaks.
const HTTP1: &[u8] = b"http/1.1";

#[derive(Debug)]
struct Settings {
    credentials: Credentials,
    server: Arc<ServerConfig>,
    api: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    data: DataSettings,
}

/// See the module. Cheap to clone; all clones change together.
#[derive(Clone, Debug)]
pub struct Trust {
    settings: Arc<RwLock<Arc<Settings>>>,
}

impl Trust {
    /// Of credentials.
    pub fn new(credentials: Credentials) -> Result<Self, TrustError> {
        let settings = Arc::new(settings(credentials)?);
        Ok(Self {
            settings: Arc::new(RwLock::new(settings)),
        })
    }

    /// From now on shows and believes others.
    pub fn replace(&self, credentials: Credentials) -> Result<(), TrustError> {
        let settings = Arc::new(settings(credentials)?);
        *self.settings.write().unwrap_or_else(PoisonError::into_inner) = settings;
        Ok(())
    }

    /// What it shows and believes now.
    pub fn credentials(&self) -> Credentials {
        self.now().credentials.clone()
    }

    /// Whom it believes now.
    pub fn believed(&self) -> Believed {
        self.now().credentials.believed().clone()
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.now().server)
    }

    /// For clients of the REST API, who prove themselves by tokens.
    pub(crate) fn api(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.now().api)
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.now().client)
    }

    /// For a data connection that comes in; `plain`: it need not be encrypted.
    pub fn data_server(&self, plain: bool) -> Arc<ServerConfig> {
        self.now().data.server(plain)
    }

    /// For one that goes out, to a name of [`data_name`](crate::data_tls::data_name).
    pub fn data_client(&self, plain: bool) -> Arc<ClientConfig> {
        self.now().data.client(plain)
    }

    fn now(&self) -> Arc<Settings> {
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

fn settings(credentials: Credentials) -> Result<Settings, TrustError> {
    let mut roots = RootCertStore::empty();
    for root in credentials.roots() {
        roots.add(root.clone())?;
    }
    let roots = Arc::new(roots);
    let data = DataSettings::new(&credentials, Arc::clone(&roots), &provider())?;
    // The authorities go along for those who know only a fingerprint.
    let mut chain = vec![credentials.certificate.clone()];
    chain.extend(credentials.believed.shown());
    let revoked = Arc::new(credentials.believed.revoked.clone());
    // Those who have no certificate yet come for one; what they may do else is decided by call.
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
        .allow_unauthenticated()
        .build()?;
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(Arc::new(Direct::dated(clients, &revoked)))
        .with_single_cert(chain.clone(), credentials.key.clone_key())?;
    server.alpn_protocols = PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    // Everybody is checked anew at every connection.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let mut api = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), credentials.key.clone_key())?;
    api.alpn_protocols = vec![HTTP1.to_vec()];
    let servers = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Direct::dated(servers, &revoked)))
        .with_client_auth_cert(chain, credentials.key.clone_key())?;
    client.alpn_protocols = PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    client.resumption = Resumption::disabled();
    Ok(Settings {
        credentials,
        server: Arc::new(server),
        api: Arc::new(api),
        client: Arc::new(client),
        data,
    })
}

/// Whom a client believes that has no certificate of the cluster.
#[derive(Clone, Debug)]
pub(crate) enum Whom {
    /// The authority with this fingerprint, and a controller it vouches for.
    Pinned(Pin),
    /// These authorities, and a controller they vouch for, or whoever has the name that was dialled.
    Known(Arc<RootCertStore>),
    /// Nobody: the client was not told whom.
    Nobody,
    /// Anybody.
    Anybody,
}

/// For clients of the REST API: who is believed is the authority of their token, or those of a file.
pub fn api_client(authorities: &[CertificateDer<'_>], pin: Option<Pin>) -> Result<ClientConfig, TrustError> {
    let mut roots = RootCertStore::empty();
    for one in authorities {
        roots.add(one.clone().into_owned())?;
    }
    let whom = match pin {
        _ if !roots.is_empty() => Whom::Known(Arc::new(roots)),
        Some(pin) => Whom::Pinned(pin),
        None => Whom::Nobody,
    };
    let mut client = stranger(whom)?;
    // The HTTP client says what it speaks.
    client.alpn_protocols.clear();
    Ok(client)
}

/// For a client that shows nothing.
pub(crate) fn stranger(whom: Whom) -> Result<ClientConfig, TrustError> {
    let verifier = Arc::new(Stranger {
        whom,
        provider: provider(),
    });
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    client.alpn_protocols = PROTOCOLS.iter().map(|p| p.to_vec()).collect();
    client.resumption = Resumption::disabled();
    Ok(client)
}

/// Takes the authority with the right fingerprint out of what the server shows, and checks everything else against it.
#[derive(Debug)]
struct Stranger {
    whom: Whom,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Stranger {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let roots = match &self.whom {
            Whom::Anybody => return Ok(ServerCertVerified::assertion()),
            Whom::Nobody => return Err(CertificateError::UnknownIssuer.into()),
            Whom::Known(roots) => Arc::clone(roots),
            Whom::Pinned(pin) => {
                let root = intermediates.iter().find(|one| Pin::of(one) == *pin);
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
        // A controller may be reached under a name it does not know of; no node has a controller's certificate.
        verify(server_name).or_else(|why| verify(&Role::Controller.server_name()).map_err(|_| why))
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is spoken".to_owned()))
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
