//! Attach tokens: claims that a controller signs and that every replica verifies before it accepts requests
//! from an engine (R14).
//!
//! ```text
//! controller --[Signer::sign]--> AttachToken --agent, engine, Open--> replica --[Keyring::verify]--> Authorised
//! ```
//!
//! Each controller has its own key pair ([`Signer`]). The private key never leaves the controller's
//! directory. The catalogue holds the public keys of all controllers, and every satellite stores them
//! ([`Keyring`]).
//!
//! Guarantees: only a key in the keyring can sign a valid token. A token is valid for one volume and one
//! epoch. Invalid input returns an error and never causes a panic.
//!
//! Non-goals: file or socket I/O, and deciding which node may attach which volume. The catalogue decides
//! that.

mod claims;
mod keyring;
mod signer;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

pub use claims::{Claims, KeyId, MAX_NODE_NAME_BYTES, MAX_TOKEN_BYTES, Scope};
pub use keyring::{
    Keyring, MAX_CLOCK_SKEW, MAX_KEYS, OpenRequest, ParseKeyError, PublicKey, TrustedKey, VerifiedToken,
};
pub use signer::{KeyError, Signer};

/// A wall-clock time in seconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Seconds(pub u64);

impl Seconds {
    /// The current time of this machine. A clock set before 1970 yields 0.
    pub fn now() -> Self {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self(since.map_or(0, |since| since.as_secs()))
    }

    /// Returns this time plus `duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_secs()))
    }
}

/// An encoded, signed attach token. It is a credential: present it only to replicas. The [`fmt::Debug`]
/// output omits its content.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AttachToken(Vec<u8>);

impl AttachToken {
    /// Wraps the bytes from a message without validation. Replicas verify the token.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// The encoded token, for use in a message.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether the token is absent.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for AttachToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AttachToken({} bytes)", self.0.len())
    }
}
