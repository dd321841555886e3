//! Join tokens (`stor1-ID-SECRET-PIN`) and REST API tokens (`storapi1-ID-SECRET-PIN`).
//!
//! All three parts are lower-case hexadecimal: the token ID, the secret, and the CA fingerprint (BLAKE3 of
//! the CA certificate). The server must present a certificate of that CA, so the holder of a token trusts
//! only this cluster. The catalogue stores a hash of the secret. For a join token, it also records whether
//! the token was used, so that a token that leaks later cannot be reused.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::CertificateDer;
use thiserror::Error;

const JOIN_PREFIX: &str = "stor1";
const API_PREFIX: &str = "storapi1";
/// Environment variable that may contain a join token.
const JOIN_TOKEN_ENV_VAR: &str = "STOR_JOIN_TOKEN";

/// Returns secure random bytes, or `None` if the system's random number generator fails.
pub(crate) fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

/// Decodes exactly `N` bytes. Only lower-case digits are accepted, so that a token or a key ID has one spelling.
pub(crate) fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let is_lower_case = !text.bytes().any(|digit| digit.is_ascii_uppercase());
    (is_lower_case && hex::decode_to_slice(text, &mut bytes).is_ok()).then_some(bytes)
}

/// The fingerprint of a CA: the BLAKE3 hash of its certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pin([u8; 32]);

impl Pin {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(*blake3::hash(certificate).as_bytes())
    }
}

/// Computes the fingerprint of a CA certificate.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Pin {
    Pin::of(certificate)
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The ID of a token. It is not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TokenId([u8; 6]);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The secret of a token: 128 random bits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret([u8; 16]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Decodes a secret from a message. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// The hexadecimal BLAKE3 hash that the catalogue stores. The secret has too much entropy to be recovered
    /// from it by brute force.
    pub fn hash(&self) -> String {
        hex::encode(blake3::hash(&self.0).as_bytes())
    }
}

/// An error while parsing or generating a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TokenError {
    /// A join token is malformed.
    #[error(
        "invalid join token: expected the format {JOIN_PREFIX}-ID-SECRET-FINGERPRINT; check that the whole token \
         was copied"
    )]
    MalformedJoinToken,
    /// An API token is malformed.
    #[error(
        "invalid API token: expected the format {API_PREFIX}-ID-SECRET-FINGERPRINT; check that the whole token \
         was copied"
    )]
    MalformedApiToken,
    /// The system's random number generator failed.
    #[error("cannot generate a token: the system's random number generator failed")]
    Random,
}

/// An error while loading a join token from a file or the environment.
#[derive(Debug, Error)]
pub enum LoadTokenError {
    /// The token file cannot be read.
    #[error("cannot read the token file {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The token is malformed.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// Parses a token with the given prefix into its ID, secret and CA fingerprint.
fn parse_token(prefix: &str, text: &str) -> Option<(TokenId, Secret, Pin)> {
    let mut parts = text.trim().split('-');
    if parts.next()? != prefix {
        return None;
    }
    let fields = (
        TokenId(unhex(parts.next()?)?),
        Secret(unhex(parts.next()?)?),
        Pin(unhex(parts.next()?)?),
    );
    parts.next().is_none().then_some(fields)
}

fn format_token(prefix: &str, id: TokenId, secret: Secret, pin: Pin) -> String {
    format!("{prefix}-{id}-{}-{pin}", hex::encode(secret.0))
}

fn random_id_and_secret() -> Result<(TokenId, Secret), TokenError> {
    let id = random().ok_or(TokenError::Random)?;
    let secret = random().ok_or(TokenError::Random)?;
    Ok((TokenId(id), Secret(secret)))
}

/// A REST API token. It authenticates the client and pins the CA that the client uses to verify controllers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AccessToken {
    /// The token ID.
    pub id: TokenId,
    /// The secret that authenticates the holder.
    pub secret: Secret,
    /// Fingerprint of the CA to trust.
    pub pin: Pin,
}

/// Generates a 256-bit random nonce, in hexadecimal, from which an API token is derived.
pub fn nonce() -> Result<String, TokenError> {
    Ok(hex::encode(random::<32>().ok_or(TokenError::Random)?))
}

impl AccessToken {
    /// Derives a token deterministically from a name and a nonce, pinned to the CA `pin`.
    pub fn of(pin: Pin, name: &str, nonce: &str) -> Self {
        let material = format!("{name} {nonce}");
        let part = |context| blake3::derive_key(context, material.as_bytes());
        let (id_key, secret_key) = (part("stor 2026 API token id"), part("stor 2026 API token secret"));
        let (mut id, mut secret) = ([0; 6], [0; 16]);
        id.copy_from_slice(&id_key[..6]);
        secret.copy_from_slice(&secret_key[..16]);
        Self {
            id: TokenId(id),
            secret: Secret(secret),
            pin,
        }
    }

    /// Returns the same token pinned to another CA, or `None` if `fingerprint` is malformed.
    #[must_use]
    pub fn with_fingerprint(self, fingerprint: &str) -> Option<Self> {
        let pin = Pin(unhex(fingerprint)?);
        Some(Self { pin, ..self })
    }

    /// The token as text, for its user. It is a secret: never log it or pass it on a command line.
    pub fn reveal(&self) -> String {
        format_token(API_PREFIX, self.id, self.secret, self.pin)
    }
}

impl FromStr for AccessToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (id, secret, pin) = parse_token(API_PREFIX, text).ok_or(TokenError::MalformedApiToken)?;
        Ok(Self { id, secret, pin })
    }
}

/// A single-use token for joining the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// The token ID.
    pub id: TokenId,
    /// The secret that authenticates the holder.
    pub secret: Secret,
    /// Fingerprint of the CA to trust.
    pub pin: Pin,
}

impl JoinToken {
    /// Generates a token pinned to the CA `pin`.
    pub fn generate(pin: Pin) -> Result<Self, TokenError> {
        let (id, secret) = random_id_and_secret()?;
        Ok(Self { id, secret, pin })
    }

    /// Loads a token from `file`, or else from `STOR_JOIN_TOKEN`. Returns `None` if neither is set. A token
    /// is never accepted as a command-line argument, because all users of the machine could read it.
    pub fn load(file: Option<&Path>) -> Result<Option<Self>, LoadTokenError> {
        let text = match file {
            Some(path) => stor_input::text::read(path).map_err(|source| LoadTokenError::File {
                path: path.to_owned(),
                source,
            })?,
            None => std::env::var(JOIN_TOKEN_ENV_VAR).unwrap_or_default(),
        };
        if file.is_none() && text.trim().is_empty() {
            return Ok(None);
        }
        Ok(Some(text.parse()?))
    }

    /// The token as text, for the joining node or controller. It is a secret: never log it or pass it on a
    /// command line.
    pub fn reveal(&self) -> String {
        format_token(JOIN_PREFIX, self.id, self.secret, self.pin)
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (id, secret, pin) = parse_token(JOIN_PREFIX, text).ok_or(TokenError::MalformedJoinToken)?;
        Ok(Self { id, secret, pin })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_malformed_text_is_rejected() {
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        let text = token.reveal();
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        for length in 0..text.len() {
            assert_eq!(
                text[..length].parse::<JoinToken>(),
                Err(TokenError::MalformedJoinToken),
                "{length}"
            );
        }
        assert_eq!(
            format!("{text}-").parse::<JoinToken>(),
            Err(TokenError::MalformedJoinToken)
        );
        assert_eq!(
            text.to_uppercase().parse::<JoinToken>(),
            Err(TokenError::MalformedJoinToken)
        );
    }

    #[test]
    fn api_and_join_tokens_are_not_interchangeable() {
        let token = AccessToken::of(Pin([7; 32]), "ci", &nonce().unwrap());
        assert_eq!(token.reveal().parse(), Ok(token));
        assert_eq!(
            token.reveal().parse::<JoinToken>(),
            Err(TokenError::MalformedJoinToken)
        );
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        assert_eq!(
            token.reveal().parse::<AccessToken>(),
            Err(TokenError::MalformedApiToken)
        );
    }

    #[test]
    fn debug_output_hides_secret() {
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        let secret = hex::encode(token.secret.0);
        assert!(!format!("{token:?}").contains(&secret));
        assert_ne!(token.secret.hash(), secret);
    }
}
