//! Configuration of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use stor_pki::Trust;

use crate::PeerInfo;

/// The options of [`crate::Node::open`].
#[derive(Debug, Clone)]
pub struct Options {
    /// The data directory, which holds `log.db`, `catalogue.db`, `snapshots/` and `lock`. Created if it does
    /// not exist.
    pub dir: PathBuf,
    /// The address on which [`crate::Node::serve`] listens.
    pub peer_listen: SocketAddr,
    /// This node's identity and advertised addresses.
    pub peer: PeerInfo,
    /// Peer addresses (`host:port`) at which to look for members that are not at their recorded addresses.
    pub seeds: Vec<String>,
    /// This node's credentials and trust bundle.
    pub trust: Trust,
    /// Heartbeat and election timing.
    pub timing: Timing,
    /// A snapshot is taken after this many log entries. A large catalogue skips some of these snapshots.
    pub snapshot_every: u64,
    /// Number of entries before the snapshot that are kept in the log, for members that lag only slightly.
    pub keep_entries: u64,
}

impl Options {
    /// Creates options with the default timing and snapshot policy.
    pub fn new(dir: impl Into<PathBuf>, peer_listen: SocketAddr, peer: PeerInfo, trust: Trust) -> Self {
        Self {
            dir: dir.into(),
            peer_listen,
            peer,
            seeds: Vec::new(),
            trust,
            timing: Timing::default(),
            snapshot_every: 5_000,
            keep_entries: 1_000,
        }
    }
}

/// Heartbeat and election timing. All members should use the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum time without a heartbeat before a member starts an election.
    pub election_min: Duration,
    /// Maximum time without a heartbeat before a member starts an election. Also the duration of the leader's
    /// lease, during which no other leader is elected.
    pub election_max: Duration,
}

impl Default for Timing {
    /// The defaults lie between two measured limits. With a 100 ms heartbeat and an election timeout of 300
    /// to 600 ms, leaders lost their lease whenever another process kept the disk busy. With an election
    /// timeout of up to 3 s, I/O stalled for 5 to 8 s when a replica's machine failed together with the
    /// leader.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(750),
            election_max: Duration::from_millis(1_500),
        }
    }
}

impl Timing {
    /// Multiplies all intervals by `times`, for slow machines.
    #[must_use]
    pub fn slowed(self, times: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * times,
            election_min: self.election_min * times,
            election_max: self.election_max * times,
        }
    }

    /// Returns the time after which an election has finished, if one can succeed: the old leader's lease plus
    /// two maximum election timeouts, because the first vote may be split.
    pub(crate) fn max_failover_time(self) -> Duration {
        self.election_max * 3
    }

    /// Returns the time after which a write to the log counts as hung. A proposal has timed out by then.
    pub(crate) fn max_write_time(self) -> Duration {
        self.max_failover_time() * 2
    }

    /// Builds the openraft configuration for a node with these options.
    pub(crate) fn configuration(self, options: &Options) -> Result<openraft::Config, openraft::ConfigError> {
        openraft::Config {
            cluster_name: "stor".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            // Applies to the entire transfer. Each chunk has its own timeout.
            install_snapshot_timeout: millis(crate::snapshot::transfer::SNAPSHOT_TIMEOUT),
            max_payload_entries: 256,
            max_append_entries: Some(512),
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(options.snapshot_every),
            max_in_snapshot_log_to_keep: options.keep_entries,
            // Purge in batches, because each purge is a transaction with an fsync.
            purge_batch_size: (options.keep_entries / 2).max(1),
            replication_lag_threshold: options.snapshot_every.saturating_add(options.keep_entries),
            api_channel_size: Some(4_096),
            notification_channel_size: Some(4_096),
            // Followers write while the leader's own fsync is still running, so a commit costs one disk
            // latency instead of two.
            broadcast_submitted_on_append: Some(true),
            // As a result, a leader can crash before its own disk has entries that its followers have
            // committed. If it resumed its term, it would assign the same log ids to different entries, so it
            // must win a new election.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true),
            ..openraft::Config::default()
        }
        .validate()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
