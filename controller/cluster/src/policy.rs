//! What the cluster does by itself, and when.

use std::num::NonZeroU16;
use std::time::Duration;

/// See the module. Every controller has its own; the leader's counts, so give all the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// A storage node that is away for so long is taken for lost and its replicas are replaced; `None`: never.
    pub replace_after: Option<Duration>,
    /// Not while more than this share of the storage nodes is away, in percent: then it is the network, or the power,
    /// and copying everything would make it worse. One node alone is always replaced.
    pub replace_share: u8,
    /// Days after which the copies of a volume are compared again, where its class does not say; 0: never.
    pub scrub_days: u16,
    /// Bytes a second that a scrub reads of each replica.
    pub scrub_rate: u64,
    /// Data connections are not encrypted; both ends show who they are all the same. For a storage network that nobody
    /// else can reach.
    pub plain_data: bool,
    /// Fixed in production; tests can shorten them.
    pub timeouts: Timeouts,
}

/// Control-plane timeouts that tests would otherwise wait out. Safety depends on none of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// How long a failed clone is shown before it is removed.
    pub failed_clone_retention: Duration,
    /// The first pause after an offline resync that left a volume out of sync. It doubles with each failure.
    pub resync_backoff: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            failed_clone_retention: Duration::from_mins(1),
            resync_backoff: Duration::from_secs(10),
        }
    }
}

impl Timeouts {
    /// The defaults with the overrides in `text`: `NAME=SECONDS`, separated by commas. Returns `None` for an
    /// unknown name, or a value that is not a number from 1 to 65,535.
    pub fn parse(text: &str) -> Option<Self> {
        let mut timeouts = Self::default();
        for entry in text.split(',') {
            let (name, seconds) = entry.split_once('=')?;
            let timeout = match name {
                "failed-clone-retention" => &mut timeouts.failed_clone_retention,
                "resync-backoff" => &mut timeouts.resync_backoff,
                _ => return None,
            };
            *timeout = Duration::from_secs(seconds.parse::<NonZeroU16>().ok()?.get().into());
        }
        Some(timeouts)
    }
}

/// An hour: longer than a repair or an upgrade of a machine takes.
const REPLACE_AFTER: Duration = Duration::from_hours(1);
const REPLACE_SHARE: u8 = 34;
/// A month, as is usual for arrays: bits rot slowly.
const SCRUB_DAYS: u16 = 30;
/// A terabyte in nine hours; a tenth of what a single disk reads.
const SCRUB_RATE: u64 = 32 << 20;

impl Default for Policy {
    fn default() -> Self {
        Self {
            replace_after: Some(REPLACE_AFTER),
            replace_share: REPLACE_SHARE,
            scrub_days: SCRUB_DAYS,
            scrub_rate: SCRUB_RATE,
            plain_data: false,
            timeouts: Timeouts::default(),
        }
    }
}

impl Policy {
    /// Whether `away` of `all` storage nodes are few enough to be replaced.
    pub fn may_replace(&self, away: usize, all: usize) -> bool {
        away == 1 || away * 100 <= all * usize::from(self.replace_share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_timeouts_are_overridden() {
        let expected = Timeouts {
            resync_backoff: Duration::from_secs(2),
            ..Timeouts::default()
        };
        assert_eq!(Timeouts::parse("resync-backoff=2"), Some(expected));
        let both = Timeouts::parse("resync-backoff=2,failed-clone-retention=15").unwrap();
        assert_eq!(both.failed_clone_retention, Duration::from_secs(15));
        for wrong in ["", "resync-backoff", "resync-backoff=0", "lease=1"] {
            assert_eq!(Timeouts::parse(wrong), None, "{wrong}");
        }
    }
}
