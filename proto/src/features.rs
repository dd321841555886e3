//! Feature negotiation for the satellite session.
//!
//! The satellite lists its features in `Hello`, and the controller answers in `Welcome` with those that both
//! sides support. A new field that the other side may safely ignore needs no feature. Anything that the other side
//! must act on does.

/// A set of session features. A bit is never reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Features(u64);

impl Features {
    /// The features that every program of the previous release has. It tests each of them, so they are still sent.
    pub const PREVIOUS_RELEASE: Self = Self(0x1f0f_af01);

    /// After the first whole message, both sides send only changes: `StatusDelta` and `DesiredDelta`.
    pub const DELTAS: Self = Self(1 << 12);

    /// The satellite runs with `--rejoin`, so its node may be deleted while it is offline.
    pub const REJOIN: Self = Self(1 << 14);

    /// The leader serves `DeliverChunks`.
    pub const CHUNK_STREAM: Self = Self(1 << 29);

    /// Every feature of this version.
    pub const SUPPORTED: Self =
        Self(Self::PREVIOUS_RELEASE.0 | Self::DELTAS.0 | Self::REJOIN.0 | Self::CHUNK_STREAM.0);

    /// The features that this version shares with a peer that announced `bits`.
    pub fn shared_with(bits: u64) -> Self {
        Self(bits & Self::SUPPORTED.0)
    }

    /// Whether all of `features` are in the set.
    pub fn contains(self, features: Self) -> bool {
        self.0 & features.0 == features.0
    }

    /// The set without `features`.
    #[must_use]
    pub fn without(self, features: Self) -> Self {
        Self(self.0 & !features.0)
    }

    /// The value of the protobuf field.
    pub fn bits(self) -> u64 {
        self.0
    }
}
