//! Typed reasons why a replica holds its volume up, for health checks. No decision of the protocol depends on them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::peer::{Link, Peer};
use super::{Engine, Phase, SILENCE};
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::volume_row::EjectReason;

/// A member is slow when its writes take this long on average, and [`SLOW_FACTOR`] times as long as those of the
/// fastest member. A busy hard disk stays below it.
const SLOW_LATENCY: Duration = Duration::from_millis(100);
const SLOW_FACTOR: u32 = 4;
/// An average without a newer sample says nothing about the present.
const LATENCY_VALID: Duration = Duration::from_secs(5);
/// A sample has this share of the average.
const SAMPLE_SHARE: u32 = 8;

/// What is wrong with a replica, as its engine sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaFault {
    /// No connection can be made.
    Unreachable,
    /// It accepts connections, but requests time out.
    Stalled,
    /// Its writes take much longer than those of another member.
    Slow {
        /// Its average.
        latency: Duration,
        /// The average of the fastest member.
        fastest: Duration,
    },
    /// Its pool is full.
    NoSpace,
    /// Its disk failed.
    DiskFailed,
    /// It is in the in-sync set, but holds an earlier state of the volume (R11).
    RolledBack,
    /// It rejects the engine's attach token (R14).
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
        self.average = (before * (SAMPLE_SHARE - 1) + sample) / SAMPLE_SHARE;
        self.valid_until = now + LATENCY_VALID;
    }

    fn get(self, now: Time) -> Option<Duration> {
        (now < self.valid_until).then_some(self.average)
    }
}

impl<P: Clone> Engine<P> {
    /// The replicas that hold the volume up at this moment.
    pub fn replica_faults(&self, now: Time) -> Vec<(ReplicaId, ReplicaFault)> {
        if !self.phase_serves() && !matches!(self.phase, Phase::Starting { .. }) {
            return Vec::new();
        }
        let fault =
            |(replica, peer): (&ReplicaId, &Peer<P>)| Some((*replica, self.fault(now, *replica, peer)?));
        self.peers.iter().filter_map(fault).collect()
    }

    /// How long the oldest unanswered client request has waited.
    pub fn longest_wait(&self, now: Time) -> Duration {
        let waiting = self.unanswered().filter_map(|io| self.ios.get(&io));
        waiting
            .map(|state| now.since(state.since))
            .max()
            .unwrap_or_default()
    }

    fn fault(&self, now: Time, replica: ReplicaId, peer: &Peer<P>) -> Option<ReplicaFault> {
        let member = self.is_member(replica);
        let unreachable = match peer.link {
            Link::Down { since, .. }
            | Link::Connecting { since, .. }
            | Link::Opening {
                since, alive: false, ..
            } => {
                // Between two attempts, a replica that connects and then times out is not unreachable.
                !peer.timed_out || now.since(since) >= SILENCE
            }
            Link::Opening { .. } | Link::Open { .. } => false,
        };
        if member && self.is_old_copy(replica, self.least_milestone()) {
            Some(ReplicaFault::RolledBack)
        } else if peer.barred.is_some() {
            Some(ReplicaFault::Unauthorized)
        } else if peer.waits_for_room() || peer.fault == Some(EjectReason::NoSpace) {
            Some(ReplicaFault::NoSpace)
        } else if peer.fault == Some(EjectReason::DiskFailed) {
            Some(ReplicaFault::DiskFailed)
        } else if unreachable {
            Some(ReplicaFault::Unreachable)
        } else if peer.timed_out || !peer.is_open() {
            Some(ReplicaFault::Stalled)
        } else {
            self.slowness(now, peer).filter(|_| member)
        }
    }

    fn slowness(&self, now: Time, peer: &Peer<P>) -> Option<ReplicaFault> {
        let latency = peer.write_latency.get(now)?;
        let fastest = self
            .members()
            .filter_map(|(_, member)| member.write_latency.get(now))
            .min()?;
        (latency >= SLOW_LATENCY.max(fastest * SLOW_FACTOR))
            .then_some(ReplicaFault::Slow { latency, fastest })
    }
}
