//! The public keys that a replica trusts, and verification of attach tokens.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use ring::signature::{ED25519, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use stor_replication::authorization::{AttachTokenRejection, Authorised};
use stor_replication::ids::{Epoch, VolumeId};
use thiserror::Error;

use crate::{Claims, KeyId, Scope, Seconds, claims};

/// Maximum clock skew between a replica's node and the controllers. With a larger skew, replicas on that node
/// reject new attachments. Existing attachments keep working.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_mins(5);

/// Maximum number of keys in a keyring. A cluster has only a few controllers; the other keys belong to
/// removed controllers.
pub const MAX_KEYS: usize = 64;

/// The public part of a controller's token signing key. Its text form is 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(pub [u8; 32]);

/// A string is not a valid public key.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("invalid public key {0:?}: expected 64 hexadecimal digits")]
pub struct ParseKeyError(String);

impl PublicKey {
    /// The ID by which attach tokens refer to this key.
    pub fn id(&self) -> KeyId {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.0);
        KeyId(digest.as_ref().first_chunk().copied().unwrap_or_default())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for PublicKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        hex::FromHex::from_hex(text)
            .map(Self)
            .map_err(|_| ParseKeyError(text.chars().take(80).collect()))
    }
}

impl TryFrom<String> for PublicKey {
    type Error = ParseKeyError;

    fn try_from(text: String) -> Result<Self, ParseKeyError> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        key.to_string()
    }
}

/// A trusted signing key and its status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TrustedKey {
    /// The public key.
    pub key: PublicKey,
    /// The controller has replaced this key or was removed, so the key cannot open a new epoch. Tokens for
    /// the epoch that a replica already serves stay valid; otherwise, removing a controller could make a
    /// volume unavailable.
    pub retired: bool,
}

/// An engine's request to open a replica, together with the replica's stored fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenRequest<'a> {
    /// The requesting node, as named in its certificate.
    pub node: &'a str,
    /// The volume in the Open message.
    pub volume: VolumeId,
    /// The epoch in the Open message.
    pub epoch: Epoch,
    /// The highest epoch for which this replica has been opened
    /// ([`stor_replication::metadata_format::Superblock::fence`]).
    pub fenced: Epoch,
}

/// A verified attach token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedToken {
    /// Proof of authorization for the replica's state machine.
    pub authorised: Authorised,
    /// The token's claims.
    pub claims: Claims,
}

/// The token signing keys of a cluster's controllers, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keyring(Vec<TrustedKey>);

impl Keyring {
    /// Creates a keyring. If there are more than [`MAX_KEYS`] keys, it keeps the newest.
    pub fn new(mut keys: Vec<TrustedKey>) -> Self {
        keys.drain(..keys.len().saturating_sub(MAX_KEYS));
        Self(keys)
    }

    /// The keys, oldest first.
    pub fn keys(&self) -> &[TrustedKey] {
        &self.0
    }

    /// Verifies an attach token for an Open. The signature is checked last, because Ed25519 verification
    /// costs a few hundred times as much as all other checks.
    ///
    /// The validity period is checked only if the epoch is above the replica's stored fence. For the epoch
    /// that the replica was already opened for, a token of any age is valid: the engine keeps running for as
    /// long as the volume is attached, and no controller may be available to renew the token. The replica's
    /// state machine rejects older epochs (R5).
    //= docs/dev/replication.md#R14
    pub fn verify(
        &self,
        token: &[u8],
        request: OpenRequest<'_>,
        now: Seconds,
    ) -> Result<VerifiedToken, AttachTokenRejection> {
        let parsed = claims::parse(token)?;
        let trusted = self.0.iter().find(|trusted| trusted.key.id() == parsed.key);
        let trusted = trusted.ok_or(AttachTokenRejection::UnknownKey)?;
        let claims = parsed.claims;
        if claims.scope != Scope::Open {
            return Err(AttachTokenRejection::WrongPurpose);
        }
        if claims.volume != request.volume {
            return Err(AttachTokenRejection::WrongVolume);
        }
        if claims.epoch != request.epoch {
            return Err(AttachTokenRejection::WrongEpoch);
        }
        if claims.node != request.node {
            return Err(AttachTokenRejection::WrongNode);
        }
        if request.epoch > request.fenced {
            if trusted.retired {
                return Err(AttachTokenRejection::RetiredKey);
            }
            if now > claims.expires.after(MAX_CLOCK_SKEW) {
                return Err(AttachTokenRejection::Expired);
            }
            if claims.issued > now.after(MAX_CLOCK_SKEW) {
                return Err(AttachTokenRejection::NotYetValid);
            }
        }
        verify_signature(trusted, parsed.signed, parsed.signature)?;
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the only place that verifies the signature"
        )]
        let authorised = Authorised::checked(claims.volume, claims.epoch);
        Ok(VerifiedToken { authorised, claims })
    }

    /// Verifies the token that allows a secondary attachment to forward requests to the volume's engine. The
    /// token's age is not checked: the engine knows its secondary attachments and disconnects one that has
    /// been detached.
    //= docs/dev/replication.md#R14
    pub fn verify_secondary(
        &self,
        token: &[u8],
        node: &str,
        volume: VolumeId,
    ) -> Result<Claims, AttachTokenRejection> {
        let parsed = claims::parse(token)?;
        let trusted = self.0.iter().find(|trusted| trusted.key.id() == parsed.key);
        let trusted = trusted.ok_or(AttachTokenRejection::UnknownKey)?;
        let claims = parsed.claims;
        if claims.scope != Scope::Forward {
            return Err(AttachTokenRejection::WrongPurpose);
        }
        if claims.volume != volume {
            return Err(AttachTokenRejection::WrongVolume);
        }
        if claims.node != node {
            return Err(AttachTokenRejection::WrongNode);
        }
        verify_signature(trusted, parsed.signed, parsed.signature)?;
        Ok(claims)
    }
}

fn verify_signature(
    trusted: &TrustedKey,
    signed: &[u8],
    signature: &[u8],
) -> Result<(), AttachTokenRejection> {
    UnparsedPublicKey::new(&ED25519, trusted.key.0)
        .verify(signed, signature)
        .map_err(|_| AttachTokenRejection::InvalidSignature)
}
