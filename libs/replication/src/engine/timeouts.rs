//! The timeouts that a volume's class can set. They decide only when a removal is proposed. No guarantee
//! depends on them, so they may change at any time.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{KEEPALIVE_TIMEOUT, REQUEST_DEADLINE};

/// How long an engine waits for a replica before it continues without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Timeouts {
    /// The limit for a replica that responds to nothing.
    pub silence: Duration,
    /// The limit for a replica that responds to keepalives, but makes no progress with its oldest request (L1).
    pub request: Duration,
}

impl Timeouts {
    /// The silence timeout leaves 0.5 s of a 2 s stall for the removal: one commit and two superblock writes.
    pub const DEFAULT: Self = Self {
        silence: Duration::from_millis(1500),
        request: REQUEST_DEADLINE,
    };
    /// The valid silence timeouts in milliseconds. TCP needs 200 ms to retransmit one packet.
    pub const SILENCE_MILLIS: RangeInclusive<u32> = 500..=30_000;
    /// The valid request timeouts in milliseconds. A write may wait 5 s for a copy-on-write snapshot, which
    /// must not cause a removal (S2).
    pub const REQUEST_MILLIS: RangeInclusive<u32> = 6000..=120_000;

    /// Converts the settings of a class. `None` selects the default, and other values are clamped to their
    /// range.
    pub fn from_millis(silence: Option<u32>, request: Option<u32>) -> Self {
        let clamped = |millis: u32, range: RangeInclusive<u32>| {
            Duration::from_millis(millis.clamp(*range.start(), *range.end()).into())
        };
        Self {
            silence: silence.map_or(Self::DEFAULT.silence, |ms| clamped(ms, Self::SILENCE_MILLIS)),
            request: request.map_or(Self::DEFAULT.request, |ms| clamped(ms, Self::REQUEST_MILLIS)),
        }
    }

    /// Returns how long a connection may deliver nothing before the engine replaces it.
    pub fn connection(self) -> Duration {
        KEEPALIVE_TIMEOUT.max(self.silence.saturating_mul(2))
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self::DEFAULT
    }
}
