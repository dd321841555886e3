//! Maintenance policy: which actions the cluster takes automatically, and when.

use std::num::NonZeroU16;
use std::time::Duration;

/// The maintenance settings of a controller. Only the leader's settings take effect, so all controllers
/// should be configured alike.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// A storage node that is offline for this long is treated as lost, and its replicas are rebuilt. `None`
    /// disables this.
    pub replace_after: Option<Duration>,
    /// No rebuild starts while more than this percentage of the storage nodes is offline. That indicates a
    /// network or power outage, and copying all data would make it worse. A single offline node is always
    /// rebuilt.
    pub replace_share: u8,
    /// A tenant's self-registered node that is offline for this long is deleted, if it can rejoin. `None`
    /// disables this.
    pub node_expiry: Option<Duration>,
    /// Days between scrubs of a volume, unless its class sets an interval. 0 disables scheduled scrubs.
    pub scrub_days: u16,
    /// Bytes per second that a scrub reads from each replica.
    pub scrub_rate: u64,
    /// Disables encryption of data connections. Both ends still authenticate. Intended for an isolated
    /// storage network.
    pub plain_data: bool,
    /// Timeouts that are fixed in production and that tests can shorten.
    pub timeouts: Timeouts,
}

/// Control-plane timeouts that tests would otherwise wait out. Safety depends on none of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// How long a failed clone is shown before it is removed.
    pub failed_clone_retention: Duration,
    /// The first pause after an offline resync that left a volume out of sync. It doubles with each failure.
    pub resync_backoff: Duration,
    /// An import or export ends when its client has been silent for this long.
    pub transfer_lease: Duration,
    /// How long one node must use a healthy volume before data locality moves a replica there. It outlasts short
    /// jobs and restart loops.
    pub locality_delay: Duration,
    /// How long a change of the health checks must last before webhooks report it. It outlasts a restart.
    pub webhook_delay: Duration,
    /// Time between two reads of a remote for a mirror. A failed step is retried after three times as long.
    pub mirror_poll: Duration,
    /// How long the trash keeps what has no `keep-deleted` setting. It covers a week of absence.
    pub default_trash: Duration,
    /// Time between two measurements of what the tenants use, in a small cluster.
    pub usage_interval: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            failed_clone_retention: Duration::from_mins(1),
            resync_backoff: Duration::from_secs(10),
            transfer_lease: Duration::from_secs(90),
            locality_delay: Duration::from_mins(5),
            webhook_delay: Duration::from_secs(30),
            mirror_poll: Duration::from_secs(10),
            default_trash: Duration::from_hours(7 * 24),
            usage_interval: Duration::from_mins(1),
        }
    }
}

impl Timeouts {
    /// The defaults with the overrides in `text`: `NAME=SECONDS`, separated by commas. Returns `None` for an
    /// unknown name, or a value that is not a number from 1 to 65,535. Only the trash may have no time.
    pub fn parse(text: &str) -> Option<Self> {
        let mut timeouts = Self::default();
        for entry in text.split(',') {
            let (name, seconds) = entry.split_once('=')?;
            let timeout = match name {
                "failed-clone-retention" => &mut timeouts.failed_clone_retention,
                "resync-backoff" => &mut timeouts.resync_backoff,
                "transfer-lease" => &mut timeouts.transfer_lease,
                "locality-delay" => &mut timeouts.locality_delay,
                "webhook-delay" => &mut timeouts.webhook_delay,
                "usage-interval" => &mut timeouts.usage_interval,
                "mirror-poll" => &mut timeouts.mirror_poll,
                "default-trash" if seconds == "0" => {
                    timeouts.default_trash = Duration::ZERO;
                    continue;
                }
                "default-trash" => &mut timeouts.default_trash,
                _ => return None,
            };
            *timeout = Duration::from_secs(seconds.parse::<NonZeroU16>().ok()?.get().into());
        }
        Some(timeouts)
    }
}

/// One hour is longer than a typical repair or upgrade of a machine.
const REPLACE_AFTER: Duration = Duration::from_hours(1);
/// A machine that is only switched off overnight keeps its node.
const NODE_EXPIRY: Duration = Duration::from_hours(24);
const REPLACE_SHARE: u8 = 34;
/// Monthly, as is usual for disk arrays: silent corruption accumulates slowly.
const SCRUB_DAYS: u16 = 30;
/// One terabyte in nine hours, or a tenth of the read throughput of a single disk.
const SCRUB_RATE: u64 = 32 << 20;

impl Default for Policy {
    fn default() -> Self {
        Self {
            replace_after: Some(REPLACE_AFTER),
            replace_share: REPLACE_SHARE,
            node_expiry: Some(NODE_EXPIRY),
            scrub_days: SCRUB_DAYS,
            scrub_rate: SCRUB_RATE,
            plain_data: false,
            timeouts: Timeouts::default(),
        }
    }
}

impl Policy {
    /// Whether `offline` of `total` storage nodes are few enough for an automatic rebuild.
    pub fn may_replace(&self, offline: usize, total: usize) -> bool {
        offline == 1 || offline * 100 <= total * usize::from(self.replace_share)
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
