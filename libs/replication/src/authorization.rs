//! Authorization to open a replica (R14): the proof that the driver verified an attach token, and the reasons
//! for rejecting a token.
//!
//! This module has no keys, signatures or clock. The state machine trusts [`Authorised`] and only compares it
//! with the request.

use thiserror::Error;

use crate::ids::{Epoch, VolumeId};

/// Proof that an engine may open the replicas of one volume at one epoch: a controller signed an attach
/// token, and the signature was verified. An Open request has no effect without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Authorised {
    volume: VolumeId,
    epoch: Epoch,
}

impl Authorised {
    /// Creates the proof. Only the token verifier and tests may call this; a lint forbids all other uses.
    pub fn checked(volume: VolumeId, epoch: Epoch) -> Self {
        Self { volume, epoch }
    }

    /// Returns whether the authorization is for this volume and epoch.
    pub(crate) fn covers(self, volume: VolumeId, epoch: Epoch) -> bool {
        (self.volume, self.epoch) == (volume, epoch)
    }
}

/// The reason why a replica rejected an attach token. Sent as a number in the `length` field of the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[repr(u32)]
pub enum AttachTokenRejection {
    /// The Open request contains no token.
    #[error("no token was presented; the node's agent has not received one from a controller")]
    Missing = 1,
    /// The token cannot be parsed.
    #[error("the token is malformed")]
    Malformed = 2,
    /// The token has a newer format than this version supports.
    #[error("the token has a newer format: upgrade the replica's satellite")]
    UnsupportedVersion = 3,
    /// The token is signed with a key that this node does not have.
    #[error(
        "the replica's node does not have the token's signing key yet; it receives the key when it reaches \
         a controller"
    )]
    UnknownKey = 4,
    /// The token is for a different volume.
    #[error("the token is for a different volume")]
    WrongVolume = 5,
    /// The token is for a different epoch.
    #[error("the token is for a different epoch")]
    WrongEpoch = 6,
    /// The signing key was retired and cannot open new epochs.
    #[error("the controller that signed the token was removed from the cluster")]
    RetiredKey = 7,
    /// The token has expired.
    #[error(
        "the token has expired: no controller has renewed it, or the clock of the replica's node is ahead"
    )]
    Expired = 8,
    /// The token's issue time is in the future.
    #[error("the token is not valid yet: the clock of the replica's node is behind the controllers' clocks")]
    NotYetValid = 9,
    /// The signature does not verify.
    #[error("the token's signature is invalid")]
    InvalidSignature = 10,
    /// The replica runs a newer version and sent a reason code that this version does not know.
    #[error("the replica's satellite gave an unknown reason")]
    Unknown = 11,
    /// The token was issued to a different node than the one that presents it.
    #[error("the token was issued to a different node")]
    WrongNode = 12,
    /// A token for opening replicas was presented for forwarding I/O, or the reverse.
    #[error("the token was issued for a different purpose")]
    WrongPurpose = 13,
}

impl AttachTokenRejection {
    /// Returns the wire code.
    pub fn code(self) -> u32 {
        self as u32
    }

    /// Decodes a wire code. A code from a newer version becomes [`AttachTokenRejection::Unknown`].
    pub fn from_code(code: u32) -> Self {
        use AttachTokenRejection as R;
        [
            R::Missing,
            R::Malformed,
            R::UnsupportedVersion,
            R::UnknownKey,
            R::WrongVolume,
            R::WrongEpoch,
            R::RetiredKey,
            R::Expired,
            R::NotYetValid,
            R::InvalidSignature,
            R::WrongNode,
            R::WrongPurpose,
        ]
        .into_iter()
        .find(|rejection| rejection.code() == code)
        .unwrap_or(R::Unknown)
    }
}
