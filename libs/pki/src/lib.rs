//! Who is who in a cluster, and how its programs speak to each other without anybody else.
//!
//! ```text
//! Authority (CA, on every controller) --issues--> certificate of an Identity ("node s1")
//! Credentials (key, certificate, whom to believe; one file) --> Trust --> Incoming, channels: TLS 1.3, both sides shown
//!                                              data connections: the same, with settings of their own (data_tls.rs)
//! JoinToken: a secret for one name, and the fingerprint of the authority it is good with
//! ```
//!
//! Promises: a private key never leaves its machine, except that of the authority, which goes to other controllers;
//! a connection is given out only when the other side has shown a certificate of this cluster for the name that was
//! expected, or, to a server, when it has shown none and is treated as nobody. Credentials can be replaced while
//! connections are open. Does not: decide what somebody may do, or keep tokens; that is the catalogue's.

mod accept;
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
mod revocation;
mod secret_file;
mod tls;
mod token;
mod trust_bundle;
mod verifier;

pub use accept::{Incoming, Secured};
pub use ca::{Authority, AuthorityError, certificate_pem};
pub use connect::Connector;
pub use credentials::{Credentials, CredentialsError, PrivateKey, TrustError, certificate_from_pem};
pub use data_stream::DataStream;
pub use data_tls::{Wire, data_name, node_of};
pub use enrollment::{JoinError, authority, join, renew};
pub use identity::{Identity, Role};
pub use peer_identity::{Caller, KeyId};
pub use preauth_limit::network;
pub use public_key::PublicKey;
pub use revocation::Revoked;
pub use secret_file::{SecretFileError, read as read_secret, write as write_secret};
pub use tls::{Trust, api_client};
pub use token::{AccessToken, GivenError, JoinToken, Pin, Secret, TokenError, TokenId, fingerprint, nonce};
pub use trust_bundle::Believed;

/// `host:port` out of an address as people give it: `https://host:port`, with or without what is around.
pub fn bare(address: &str) -> &str {
    let address = address.trim().trim_end_matches('/');
    address.split_once("://").map_or(address, |(_, rest)| rest)
}
