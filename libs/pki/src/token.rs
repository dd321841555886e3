//! Tokens: `stor1-ID-SECRET-PIN` to join with, `storapi1-ID-SECRET-PIN` for the REST API.
//!
//! All lower-case hexadecimal: which token, what proves it, and the fingerprint of the authority (BLAKE3 of its
//! certificate) that whoever takes the token must show. So whoever has one believes nobody but this cluster. The
//! catalogue keeps a hash of the secret; of a token to join with also whether it was used, so that nobody who hears it
//! later has anything.

use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::CertificateDer;
use thiserror::Error;

const JOIN: &str = "stor1";
const ACCESS: &str = "storapi1";
/// Where a token may be given.
const VARIABLE: &str = "STOR_JOIN_TOKEN";

/// Random bytes; `None` when the system has none.
pub(crate) fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a String does not fail.
        let _ok = write!(text, "{byte:02x}");
        text
    })
}

pub(crate) fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits = text.as_bytes();
    if digits.len() != 2 * N || !digits.iter().all(|d| matches!(d, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}

/// The fingerprint of an authority: BLAKE3 of its certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pin([u8; 32]);

impl Pin {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(*blake3::hash(certificate).as_bytes())
    }
}

/// Names an authority by its certificate.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Pin {
    Pin::of(certificate)
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

/// Names a token; no secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TokenId([u8; 6]);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

/// What proves a token: 128 random bits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret([u8; 16]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// From a message.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// What is kept of it: BLAKE3, hexadecimal. There is too much chance in it to be guessed from that.
    pub fn hash(&self) -> String {
        hex(blake3::hash(&self.0).as_bytes())
    }
}

/// Not a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TokenError {
    /// Its form.
    #[error(
        "this is no token to join with: it has the form {JOIN}-ID-SECRET-FINGERPRINT; copy the whole of it"
    )]
    Form,
    /// The same of one for the API.
    #[error(
        "this is no token for the API: it has the form {ACCESS}-ID-SECRET-FINGERPRINT; copy the whole of it"
    )]
    AccessForm,
    /// No randomness.
    #[error("the system gives no random numbers for a token")]
    Random,
}

/// A token was given and can't be read.
#[derive(Debug, Error)]
pub enum GivenError {
    /// Its file.
    #[error("cannot read the token in {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// What is in it.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// What a token is made of, out of its text or new.
fn read(prefix: &str, text: &str) -> Option<(TokenId, Secret, Pin)> {
    let mut parts = text.trim().split('-');
    if parts.next()? != prefix {
        return None;
    }
    let read = (
        TokenId(unhex(parts.next()?)?),
        Secret(unhex(parts.next()?)?),
        Pin(unhex(parts.next()?)?),
    );
    parts.next().is_none().then_some(read)
}

fn write(prefix: &str, id: TokenId, secret: Secret, pin: Pin) -> String {
    format!("{prefix}-{id}-{}-{pin}", hex(&secret.0))
}

fn draw() -> Result<(TokenId, Secret), TokenError> {
    let id = random().ok_or(TokenError::Random)?;
    let secret = random().ok_or(TokenError::Random)?;
    Ok((TokenId(id), Secret(secret)))
}

/// What a client of the REST API shows: who it is, and by which authority it knows the controllers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AccessToken {
    /// Which.
    pub id: TokenId,
    /// Proves it.
    pub secret: Secret,
    /// Whom to believe.
    pub pin: Pin,
}

/// Chance for a token, as text: 256 bits.
pub fn nonce() -> Result<String, TokenError> {
    Ok(hex(&random::<32>().ok_or(TokenError::Random)?))
}

impl AccessToken {
    /// The one that a name and a nonce make, for the cluster of an authority.
    pub fn of(pin: Pin, name: &str, nonce: &str) -> Self {
        let material = format!("{name} {nonce}");
        let part = |context| blake3::derive_key(context, material.as_bytes());
        let (of_id, of_secret) = (part("stor 2026 API token id"), part("stor 2026 API token secret"));
        let (mut id, mut secret) = ([0; 6], [0; 16]);
        id.copy_from_slice(&of_id[..6]);
        secret.copy_from_slice(&of_secret[..16]);
        Self {
            id: TokenId(id),
            secret: Secret(secret),
            pin,
        }
    }

    /// The same token, of a cluster that has another authority now; `None`: that is no fingerprint.
    #[must_use]
    pub fn naming(self, fingerprint: &str) -> Option<Self> {
        let pin = Pin(unhex(fingerprint)?);
        Some(Self { pin, ..self })
    }

    /// The text that is given to whoever uses it. A secret: for no log and no command line.
    pub fn reveal(&self) -> String {
        write(ACCESS, self.id, self.secret, self.pin)
    }
}

impl FromStr for AccessToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (id, secret, pin) = read(ACCESS, text).ok_or(TokenError::AccessForm)?;
        Ok(Self { id, secret, pin })
    }
}

/// What somebody joins the cluster with, once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Which.
    pub id: TokenId,
    /// Proves it.
    pub secret: Secret,
    /// Whom to believe.
    pub pin: Pin,
}

impl JoinToken {
    /// A new one for the cluster of an authority.
    pub fn generate(pin: Pin) -> Result<Self, TokenError> {
        let (id, secret) = draw()?;
        Ok(Self { id, secret, pin })
    }

    /// What somebody who joins was given: in a file, or in the environment (`STOR_JOIN_TOKEN`). Never as an argument,
    /// which everybody on the machine can see.
    pub fn given(file: Option<&Path>) -> Result<Option<Self>, GivenError> {
        let text = match file {
            Some(path) => stor_input::text::read(path).map_err(|source| GivenError::File {
                path: path.to_owned(),
                source,
            })?,
            None => std::env::var(VARIABLE).unwrap_or_default(),
        };
        if file.is_none() && text.trim().is_empty() {
            return Ok(None);
        }
        Ok(Some(text.parse()?))
    }

    /// The text that is given to whoever joins. A secret: for no log and no command line.
    pub fn reveal(&self) -> String {
        write(JOIN, self.id, self.secret, self.pin)
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (id, secret, pin) = read(JOIN, text).ok_or(TokenError::Form)?;
        Ok(Self { id, secret, pin })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_was_written_and_only_whole() {
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        let text = token.reveal();
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        for cut in 0..text.len() {
            assert_eq!(text[..cut].parse::<JoinToken>(), Err(TokenError::Form), "{cut}");
        }
        assert_eq!(format!("{text}-").parse::<JoinToken>(), Err(TokenError::Form));
        assert_eq!(text.to_uppercase().parse::<JoinToken>(), Err(TokenError::Form));
    }

    #[test]
    fn nobody_joins_with_a_token_for_the_api() {
        let token = AccessToken::of(Pin([7; 32]), "ci", &nonce().unwrap());
        assert_eq!(token.reveal().parse(), Ok(token));
        assert_eq!(token.reveal().parse::<JoinToken>(), Err(TokenError::Form));
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        assert_eq!(token.reveal().parse::<AccessToken>(), Err(TokenError::AccessForm));
    }

    #[test]
    fn its_secret_is_in_no_debug_output() {
        let token = JoinToken::generate(Pin([7; 32])).unwrap();
        let secret = hex(&token.secret.0);
        assert!(!format!("{token:?}").contains(&secret));
        assert_ne!(token.secret.hash(), secret);
    }
}
