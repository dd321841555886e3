//! Replica faults for health checks: typed reasons why a replica delays its volume. The protocol makes no
//! decision based on them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::peer::{Link, Peer};
use super::{Engine, KEEPALIVE_TIMEOUT};
use crate::body::Payload;
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::volume_row::EjectReason;

/// An in-sync replica is slow if its average write latency reaches this value and is at least [`SLOW_FACTOR`]
/// times that of the fastest in-sync replica. A busy hard disk stays below this value.
pub(super) const SLOW_LATENCY: Duration = Duration::from_millis(100);
const SLOW_FACTOR: u32 = 4;
/// The average latency expires this long after its latest sample.
const LATENCY_TTL: Duration = Duration::from_secs(5);
/// Each sample has a weight of one over this value in the moving average.
const SMOOTHING_DIVISOR: u32 = 8;

/// A fault of a replica, as observed by the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaFault {
    /// The engine cannot connect to the replica.
    Unreachable,
    /// The replica accepts connections, but requests time out.
    Stalled,
    /// The replica's writes take much longer than those of another in-sync replica.
    Slow {
        /// The replica's average write latency.
        latency: Duration,
        /// The average write latency of the fastest in-sync replica.
        fastest: Duration,
        /// The replica is slow enough, and has been for long enough, to be excluded or replaced (G6).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        persistent: bool,
    },
    /// The replica's pool is full.
    NoSpace,
    /// The replica's disk failed.
    DiskFailed,
    /// The replica is in the in-sync set, but holds an earlier state of the volume (R11).
    RolledBack,
    /// The replica rejects the engine's attach token (R14).
    Unauthorized,
}

/// Exponential moving average of a replica's response time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Latency {
    average: Duration,
    valid_until: Time,
}

impl Latency {
    pub(super) fn record(&mut self, now: Time, sample: Duration) {
        let before = self.get(now).unwrap_or(sample);
        self.average = (before * (SMOOTHING_DIVISOR - 1) + sample) / SMOOTHING_DIVISOR;
        self.valid_until = now + LATENCY_TTL;
    }

    pub(super) fn get(self, now: Time) -> Option<Duration> {
        (now < self.valid_until).then_some(self.average)
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the replicas that currently have a fault.
    pub fn replica_faults(&self, now: Time) -> Vec<(ReplicaId, ReplicaFault)> {
        if !self.phase_serves() && !self.is_starting() {
            return Vec::new();
        }
        let fault =
            |(replica, peer): (&ReplicaId, &Peer<P>)| Some((*replica, self.fault(now, *replica, peer)?));
        self.peers.iter().filter_map(fault).collect()
    }

    /// Returns how long the oldest incomplete client request has waited. Its time in a backlog that moves does not
    /// count.
    pub fn longest_wait(&self, now: Time) -> Duration {
        let waiting = self.incomplete_ios().filter_map(|io| self.ios.get(&io));
        waiting
            .map(|state| state.since)
            .chain(self.backlog.stuck_since())
            .map(|since| now.since(since))
            .max()
            .unwrap_or_default()
    }

    /// Returns when the first lease of an in-sync replica expires, or has expired. No newer engine served the volume
    /// before that time (R4). `None` unless the engine has started and every in-sync replica has granted a lease.
    pub fn lease_expiry(&self) -> Option<Time> {
        let first = self.in_sync_peers().map(|(_, peer)| peer.lease).min();
        first.filter(|expiry| self.phase_serves() && *expiry > Time::default())
    }

    fn fault(&self, now: Time, replica: ReplicaId, peer: &Peer<P>) -> Option<ReplicaFault> {
        let member = self.is_in_sync(replica);
        let unreachable = match peer.link {
            Link::Down { since, .. }
            | Link::Connecting { since, .. }
            | Link::Opening {
                since, alive: false, ..
            } => {
                // Between two attempts, a replica that connects and then times out is not unreachable.
                !peer.timed_out || now.since(since) >= KEEPALIVE_TIMEOUT
            }
            Link::Opening { .. } | Link::Open { .. } => false,
        };
        if member && self.is_rolled_back(replica, self.min_milestone()) {
            Some(ReplicaFault::RolledBack)
        } else if peer.token_rejection.is_some() {
            Some(ReplicaFault::Unauthorized)
        } else if peer.waits_for_space() || peer.fault == Some(EjectReason::NoSpace) {
            Some(ReplicaFault::NoSpace)
        } else if peer.fault == Some(EjectReason::DiskFailed) {
            Some(ReplicaFault::DiskFailed)
        } else if unreachable {
            Some(ReplicaFault::Unreachable)
        } else if peer.speed.is_excluded() {
            peer.speed.fault()
        } else if self.is_delayed(now, replica, peer) && !peer.resync_failed {
            // The replica gets no request that could disprove its last timeout.
            None
        } else if peer.timed_out || !peer.is_open() {
            Some(ReplicaFault::Stalled)
        } else {
            peer.speed
                .fault()
                .or_else(|| self.slowness(now, peer))
                .filter(|_| member)
        }
    }

    fn slowness(&self, now: Time, peer: &Peer<P>) -> Option<ReplicaFault> {
        let latency = peer.write_service_time.get(now)?;
        let fastest = self
            .in_sync_peers()
            .filter_map(|(_, member)| member.write_latency.get(now))
            .min()?;
        (latency >= SLOW_LATENCY.max(fastest * SLOW_FACTOR)).then_some(ReplicaFault::Slow {
            latency,
            fastest,
            persistent: false,
        })
    }
}
