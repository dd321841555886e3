//! The queue of client requests that have not started (L2).
//!
//! A request starts when the replicas that it needs have room in their windows. Until then it holds no lock and
//! nothing has been sent, as if its client had submitted it later. Requests start in the order of their arrival,
//! because overlapping ones must take effect in that order.

use std::collections::VecDeque;
use std::time::Duration;

use crate::body::Payload;
use crate::engine::peer::Peer;
use crate::engine::{Command, Engine, IoError, Request};
use crate::ids::{IoId, ReplicaId};
use crate::time::Time;

/// The latency up to which a replica's window grows, in addition to two round trips. It is above the delay that a
/// pool allows in its disk, so that the pool's queue decides the shares of a disk. It is far below a lease, because
/// the ping that renews a lease queues behind the data.
pub(in crate::engine) const TARGET_LATENCY: Duration = Duration::from_millis(200);
/// Clients do not wait for a resync target that has made no progress for this long.
const TARGET_PATIENCE: Duration = Duration::from_secs(1);
/// Nor for one whose disk is slow, and whose window is this many times smaller than those of the in-sync replicas.
const TARGET_SLOWNESS: u64 = 8;

/// A backlog is reported after this time. A saturated pool is reported sooner, and then explains it.
const LASTING: Duration = Duration::from_secs(20);

/// The client requests that have not started. The driver limits their number.
#[derive(Debug)]
pub(in crate::engine) struct Backlog<P> {
    requests: VecDeque<(IoId, Request<P>)>,
    /// The time since which the first request has been the first.
    moved_at: Time,
    /// The time since which it has not been empty.
    since: Time,
}

impl<P> Default for Backlog<P> {
    fn default() -> Self {
        Self {
            requests: VecDeque::new(),
            moved_at: Time::default(),
            since: Time::default(),
        }
    }
}

impl<P> Backlog<P> {
    pub(in crate::engine) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the time since which requests have waited and none has started.
    pub(in crate::engine) fn stuck_since(&self) -> Option<Time> {
        (!self.requests.is_empty()).then_some(self.moved_at)
    }

    /// Completes all requests with an error.
    pub(in crate::engine) fn fail(&mut self, error: IoError, out: &mut Vec<Command<P>>) {
        out.extend(self.requests.drain(..).map(|(io, _)| Command::Complete {
            io,
            result: Err(error),
        }));
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the length of a backlog that moves, but has not been empty for a long time. Zero for any other.
    pub fn lasting_backlog(&self, now: Time) -> usize {
        let is_lasting =
            now.since(self.backlog.since) >= LASTING && now.since(self.backlog.moved_at) < LASTING / 2;
        if is_lasting { self.backlog.len() } else { 0 }
    }

    /// Starts a client request, or adds it to the backlog.
    pub(super) fn admit(&mut self, now: Time, io: IoId, request: Request<P>, out: &mut Vec<Command<P>>) {
        if self.backlog.requests.is_empty() {
            if self.may_start(now, &request) {
                return self.start_request(now, io, request, out);
            }
            (self.backlog.since, self.backlog.moved_at) = (now, now);
        }
        self.backlog.requests.push_back((io, request));
    }

    /// Starts the requests of the backlog for which there is room.
    pub(in crate::engine) fn start_backlog(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        while let Some((_, request)) = self.backlog.requests.front() {
            // The write barrier takes no room, so the whole backlog would pass it and be sent at once later.
            let is_write = matches!(request, Request::Write { .. } | Request::Zero { .. });
            if (is_write && self.snapshots.holds_writes()) || !self.may_start(now, request) {
                return;
            }
            if let Some((io, request)) = self.backlog.requests.pop_front() {
                self.backlog.moved_at = now;
                self.start_request(now, io, request, out);
            }
        }
    }

    //= docs/dev/replication.md#L2
    fn may_start(&self, now: Time, request: &Request<P>) -> bool {
        if !self.phase_serves() || self.awaits_renewal(now) {
            return false;
        }
        let mut full = self.peers.iter().filter(|(_, peer)| peer.is_congested());
        match request {
            Request::Read(_) => !full.any(|(replica, _)| self.read_source(0) == Some(*replica)),
            Request::Write { .. } => !full.any(|(replica, peer)| self.paces_writes(now, *replica, peer)),
            Request::Zero { .. } | Request::Flush | Request::Extents(_) => true,
        }
    }

    /// Returns whether reads wait for the lease of a replica that is alive. On a slow link, a renewal behind data
    /// would expire on the way every time, so the connections have to drain first.
    fn awaits_renewal(&self, now: Time) -> bool {
        let renews = |peer: &Peer<P>| peer.lease <= now && peer.is_open() && !peer.is_silent(now);
        !self.awaiting_leases.is_empty()
            && self.in_sync_peers().any(|(_, peer)| renews(peer))
            && !mutation!(LeaseBehindData)
    }

    /// Returns whether client writes wait for room in the window of `replica`. A resync target could not catch up
    /// otherwise. One that hangs or is far slower than the others must not hold up a volume that does not need it.
    pub(in crate::engine) fn paces_writes(&self, now: Time, replica: ReplicaId, peer: &Peer<P>) -> bool {
        if (self.required | self.on_trial) & peer.bit != 0 {
            return true;
        }
        let smallest = self.in_sync_peers().map(|(_, peer)| peer.window.limit()).min();
        // A queue in the target's pool also shrinks its window. Writes that did not wait would lengthen that queue.
        let service_time = peer.write_service_time.get(now);
        let keeps_up = service_time.is_some_and(|time| time < TARGET_LATENCY)
            || peer.window.limit() * TARGET_SLOWNESS >= smallest.unwrap_or_default();
        self.receives_writes(replica)
            && keeps_up
            && peer
                .waiting_since()
                .is_none_or(|since| now.since(since) < TARGET_PATIENCE)
    }
}
