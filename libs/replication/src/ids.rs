//! Newtypes for the identifiers and counters of the protocol.
//!
//! These types do not depend on files, sockets or clocks. Signatures in this crate should use them instead of
//! a bare `u64`, so that an epoch cannot be confused with a membership version, or an offset with a length.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the next number. Saturates at the maximum, so a peer that sends the maximum cannot
            /// make the sequence wrap.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The generation number of a volume's engine. The catalogue raises it on every attach, engine restart
    /// and takeover. A replica rejects engines of older epochs (R4, R5).
    Epoch(u64)
);
number!(
    /// The membership version of a volume. It increases with every change of the in-sync set.
    ConfigSeq(u64)
);
number!(
    /// The rollback-detection counter, which increases while a volume is written (R11). Every in-sync replica
    /// stores a milestone before the next one is sent, so a replica that lags further was rolled back. Zero
    /// means that none was ever stored, and no rollback can be detected.
    Milestone(u64)
);
number!(
    /// Identifies a replica within its volume. Never reused, so that state kept about an old replica cannot
    /// be mistaken for state of a new one.
    ReplicaId(u32)
);
number!(
    /// The sequence number of a scrub within its volume.
    ScrubRun(u64)
);
number!(
    /// Identifies a client request within one engine. The driver keeps the request's buffer under this ID.
    IoId(u64)
);
number!(
    /// Identifies a message from an engine to a replica. The response carries the same ID. Unique within an
    /// epoch.
    OpId(u64)
);
number!(
    /// Identifies a TCP connection in a replica's driver. Never reused within the process.
    ConnId(u64)
);

uuid_id!(
    /// The permanent identity of a volume. Unlike the name, it never changes.
    VolumeId
);
uuid_id!(
    /// The identity of a snapshot. Each requested snapshot gets a new one.
    SnapshotId
);
uuid_id!(
    /// The identity of a volume's data history. A rollback to a snapshot starts a new lineage. Replicas of
    /// different lineages are treated as having no data in common.
    Lineage
);
uuid_id!(
    /// The identity of the volatile write cache under a replica: the kernel boot and the opening of the
    /// device. It changes only when acknowledged but unflushed writes may have been lost. A satellite restart
    /// does not change it.
    CacheId
);

/// The lost-write marker of a replica: the epoch and message with which the loss of acknowledged writes was
/// detected.
///
/// Markers are ordered by time, and [`Loss::NONE`] is the smallest. The replica with the older marker is the
/// better repair source, because it has every write acknowledged since then.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Loss {
    /// The epoch of the engine that detected the loss.
    pub epoch: Epoch,
    /// The Open message that detected the loss. An engine numbers its messages in send order across all
    /// replicas.
    pub op: OpId,
}

impl Loss {
    /// No writes were lost.
    pub const NONE: Self = Self {
        epoch: Epoch(0),
        op: OpId(0),
    };
}

/// The pair of epoch (which engine may write) and membership version (which replicas must acknowledge a
/// write). Ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct View {
    /// The epoch of the engine.
    pub epoch: Epoch,
    /// The version of the in-sync set.
    pub config: ConfigSeq,
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.config)
    }
}

impl Milestone {
    /// Returns whether no milestone was ever stored.
    pub fn is_zero(&self) -> bool {
        self.0 == 0
    }

    /// Returns the milestone before this one, which is the lowest that another in-sync replica can have.
    #[must_use]
    pub fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns whether this milestone is below `required`. Returns false for zero: a replica that never
    /// stored a milestone is trusted.
    pub fn is_older_than(self, required: Self) -> bool {
        !self.is_zero() && self < required
    }
}
