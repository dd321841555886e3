//! Public key infrastructure of a cluster: identities, certificates, tokens and mutual TLS.
//!
//! ```text
//! CertificateAuthority (on every controller) --issues--> certificate of an Identity ("node s1")
//! Credentials (key, certificate, trust bundle; one file) --> Trust --> Incoming, channels: mutual TLS 1.3
//!                                      data connections: the same, with their own settings (data_tls.rs)
//! JoinToken: a secret for one name, and the fingerprint of the cluster's CA
//! ```
//!
//! Guarantees:
//!
//! * A private key never leaves its machine. The exception is the CA key, which is sent to other controllers.
//! * A connection is returned only if the peer presented a certificate of this cluster for the expected name.
//!   A server also accepts clients without a certificate and treats them as unauthenticated.
//! * Credentials can be replaced while connections are open.
//!
//! Non-goals: authorization and token storage. The catalogue handles both.

mod accept;
mod api_certificate;
mod ca;
mod connect;
mod credentials;
mod data_stream;
mod data_tls;
mod enrollment;
mod identity;
mod peer_identity;
mod preauth_limit;
mod public_key;
mod refusals;
mod revocation;
mod secret_file;
mod tls;
mod token;
mod trust_bundle;
mod verifier;

pub use accept::{Incoming, TlsConnection};
pub use api_certificate::{ApiCertificate, ApiCertificateError, CertificateFiles};
pub use ca::{CaError, CertificateAuthority, certificate_pem};
pub use connect::{Connector, connect_tcp};
pub use credentials::{Credentials, CredentialsError, PrivateKey, TrustError, certificate_from_pem};
pub use data_stream::DataStream;
pub use data_tls::{Wire, data_name, node_of};
pub use enrollment::{JoinError, enrollment_status, fetch_ca, join, rejoin, renew};
pub use identity::{Identity, Role};
pub use peer_identity::{Caller, KeyId};
pub use preauth_limit::network;
pub use public_key::PublicKey;
pub use refusals::{Refusal, Refusals};
pub use revocation::RevokedKeys;
pub use secret_file::{SecretFileError, read as read_secret, write as write_secret};
pub use tls::{Trust, api_client};
pub use token::{
    AccessToken, JoinToken, LoadTokenError, Pin, Secret, TokenError, TokenId, fingerprint, nonce,
};
pub use trust_bundle::TrustBundle;

/// Extracts `host:port` from a user-supplied address by removing white space, the scheme and trailing
/// slashes.
pub fn host_and_port(address: &str) -> &str {
    let address = address.trim().trim_end_matches('/');
    address.split_once("://").map_or(address, |(_, rest)| rest)
}
