//! The engine's state for one replica: its connection, its pending requests and its lease.

use std::cmp::Reverse;
use std::time::Duration;

use super::connection::MIN_RECONNECT_DELAY;
use super::damage::LostSectors;
use super::faults::Latency;
use super::membership::slow_replica::Speed;
use super::message::{Purpose, Sent};
use super::pending::Pending;
use super::resync::Resync;
use super::resync::recheck::Absence;
use super::silence::Probe;
use super::state::ReplicaCounters;
use super::{Command, LinkId, REQUEST_DEADLINE, Timeouts, UNREACHABLE_AFTER};
use crate::authorization::AttachTokenRejection;
use crate::congestion::Window;
use crate::ids::{CacheId, Loss, Milestone, ReplicaId};
use crate::time::Time;
use crate::volume_row::EjectReason;
use crate::wire::Kind;
use crate::wire::payloads::Info;

/// The state of the connection to a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
    Down {
        since: Time,
        retry_at: Time,
    },
    Connecting {
        link: LinkId,
        since: Time,
    },
    /// Connected and waiting for the promise.
    Opening {
        link: LinkId,
        /// The time since which the replica has been unusable, as in the variants above.
        since: Time,
        /// The time at which the connection was established.
        connected_at: Time,
        /// The replica has responded on this connection, so it is alive and preparing its promise.
        alive: bool,
    },
    Open {
        link: LinkId,
    },
}

/// A series of connections that were each lost with requests pending. Resending a request restarts its
/// deadline, so without this a replica that reconnects but accepts no data would never time out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    /// The time at which the first of those requests was sent.
    since: Time,
    /// Requests sent up to this time continue the series.
    until: Time,
}

/// The engine's state for one replica.
#[derive(Debug)]
pub(super) struct Peer<P> {
    /// The replica's bit in replica masks.
    pub(super) bit: u16,
    pub(super) link: Link,
    /// A copy of the engine's timeouts.
    pub(super) timeouts: Timeouts,
    pub(super) probe: Option<Probe>,
    pub(super) last_probe_response: Time,
    pub(super) retry: Duration,
    pub(super) sent: Pending<P>,
    /// When the oldest pending request last completed or moved (L1).
    pub(super) progress: Time,
    /// The limit on the client reads and writes in `sent` (L2).
    pub(super) window: Window,
    /// The shortest time in which the replica has responded.
    pub(super) round_trip: Duration,
    pub(super) lease: Time,
    /// The time of the latest response of any kind.
    pub(super) last_response: Time,
    /// When the replica last checked its files and stored a view.
    pub(super) last_check: Time,
    /// The state that the replica reported with its promise.
    pub(super) info: Option<Info>,
    /// The latest milestone that the replica has stored (R11).
    pub(super) milestone: Milestone,
    /// The replica's latest cache identity, or `None` if it has not been opened in this epoch.
    pub(super) cache: Option<CacheId>,
    /// The number of writes that the replica has acknowledged. `flushed` counts those covered by a flush
    /// (R9).
    pub(super) acked: u64,
    pub(super) flushed: u64,
    /// The replica lost acknowledged writes of this epoch and has not been repaired yet (R9).
    pub(super) lost_writes: bool,
    /// The replica's dirty map, once it has been read after a promise.
    pub(super) dirty: Option<crate::bitmap::Bitmap>,
    /// A reason to remove the replica without waiting for it to reconnect.
    pub(super) fault: Option<EjectReason>,
    /// Set if the replica rejected the attach token on the last attempt (R14). This is usually temporary: the
    /// token is renewed, or the node receives the signing key. Until then the replica is treated as offline.
    pub(super) token_rejection: Option<AttachTokenRejection>,
    /// The replica ran out of space and has not accepted a write since.
    pub(super) full: bool,
    /// Tracks requests that stayed pending across lost connections.
    pub(super) stall: Option<Stall>,
    /// A connection was dropped with requests pending. Since then the replica has neither transferred data
    /// nor completed those requests.
    pub(super) timed_out: bool,
    /// The checksum state in the replica's latest response.
    pub(super) has_checksums: bool,
    pub(super) has_unconfirmed: bool,
    /// The sectors that no source could read for a resync of this replica (K8).
    pub(super) unreadable: LostSectors,
    /// Set while the replica is absent, if this engine has removed it (K10).
    pub(super) absence: Option<Absence>,
    pub(super) write_latency: Latency,
    /// The same without the waits that load causes.
    pub(super) write_service_time: Latency,
    pub(super) speed: Speed,
    pub(super) counters: ReplicaCounters,
    /// The resync of this replica, if one is running.
    pub(super) resync: Option<Resync>,
    /// The earliest start of the next resync. `resync_backoff` is the delay after the next failure, which
    /// grows for a flapping replica.
    pub(super) resync_at: Time,
    pub(super) resync_backoff: Duration,
    /// The delay follows a failed resync, not a removal from the in-sync set.
    pub(super) resync_failed: bool,
    /// The time at which the replica last joined the in-sync set under this engine.
    pub(super) joined: Option<Time>,
    /// The part of the replica's dirty map that has been read so far.
    pub(super) partial_dirty: Option<crate::bitmap::Bitmap>,
}

impl<P> Peer<P> {
    pub(super) fn new(now: Time, bit: u16, timeouts: Timeouts) -> Self {
        Self {
            bit,
            link: Link::Down {
                since: now,
                retry_at: now,
            },
            timeouts,
            probe: None,
            last_probe_response: Time::default(),
            retry: MIN_RECONNECT_DELAY,
            sent: Pending::new(),
            progress: Time::default(),
            window: Window::default(),
            round_trip: Duration::MAX,
            lease: Time::default(),
            last_response: now,
            last_check: Time::default(),
            info: None,
            milestone: Milestone(0),
            cache: None,
            acked: 0,
            flushed: 0,
            lost_writes: false,
            dirty: None,
            fault: None,
            token_rejection: None,
            full: false,
            stall: None,
            timed_out: false,
            has_checksums: false,
            has_unconfirmed: false,
            unreadable: LostSectors::default(),
            absence: None,
            write_latency: Latency::default(),
            write_service_time: Latency::default(),
            speed: Speed::default(),
            counters: ReplicaCounters::default(),
            resync: None,
            resync_at: Time::default(),
            resync_backoff: Duration::ZERO,
            resync_failed: false,
            joined: None,
            partial_dirty: None,
        }
    }

    /// Returns whether the replica has promised and its dirty map is known.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self.link, Link::Open { .. }) && self.dirty.is_some()
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.link, Link::Open { .. })
    }

    /// Returns whether the replica has no lost-write marker, so it holds every write that was acknowledged
    /// while it was in sync.
    pub(super) fn is_authoritative(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.loss == Loss::NONE)
    }

    /// Forgets the replica's lost writes. Call this when it is told that it is authoritative.
    pub(super) fn forget_loss(&mut self) {
        self.lost_writes = false;
        if let Some(info) = &mut self.info {
            info.loss = Loss::NONE;
        }
    }

    /// Ranks the replica as a repair source. No loss ranks highest, followed by the oldest loss.
    //= docs/dev/replication.md#R8
    pub(super) fn source_rank(&self) -> Option<Reverse<Loss>> {
        if mutation!(AnySource) {
            return None;
        }
        self.info.as_ref().map(|info| Reverse(info.loss))
    }

    /// Returns whether the replica is out of space and has writes pending.
    pub(super) fn waits_for_space(&self) -> bool {
        self.full
            && self
                .sent
                .values()
                .any(|sent| matches!(sent.kind, Kind::Write | Kind::Zero))
    }

    /// Returns whether the replica needs polling more often than once per second.
    pub(super) fn needs_fast_tick(&self) -> bool {
        !self.is_responsive() || self.resync.is_some() || self.fault.is_some()
    }

    /// Returns whether the replica has been unreachable for `grace`, or is silent on an open connection.
    ///
    /// A replica that responds while preparing its promise is not offline: it waits for I/O or a lease of an
    /// older epoch to end. An established connection alone does not prove this, because the kernel also
    /// accepts connections for a stopped process. A replica that rejected the attach token gets a longer
    /// grace period, because it may receive the signing key shortly.
    pub(super) fn is_offline(&self, now: Time, grace: Duration) -> bool {
        let grace = self
            .token_rejection
            .map_or(grace, |_| grace.max(REQUEST_DEADLINE));
        match self.link {
            Link::Down { since, .. } | Link::Connecting { since, .. } => now.since(since) >= grace,
            Link::Opening {
                connected_at,
                alive: true,
                ..
            } => now.since(connected_at.max(self.progress)) >= self.timeouts.request,
            Link::Opening {
                since, connected_at, ..
            } => now.since(since) >= grace && now.since(connected_at) >= UNREACHABLE_AFTER,
            Link::Open { .. } => self.is_silent(now),
        }
    }

    /// Returns the send time of the oldest pending request, including attempts on lost connections.
    fn stalled_since(&self) -> Option<Time> {
        let pending = self
            .sent
            .values()
            .filter(|sent| sent.purpose.survives_reconnect());
        let oldest = pending.map(|sent| sent.at).min()?;
        let stall = self.stall.filter(|stall| oldest <= stall.until);
        Some(stall.map_or(oldest, |stall| stall.since.min(oldest)))
    }

    /// Keeps the deadline of pending requests running across a short outage. Call this before the link
    /// changes. After a longer outage the replica was unreachable and could not be removed, so it gets the
    /// full deadline again.
    pub(super) fn update_stall(&mut self, now: Time) {
        let until = now + UNREACHABLE_AFTER;
        self.stall = match self.link {
            Link::Open { .. } => self.stalled_since().map(|since| Stall { since, until }),
            Link::Opening {
                since, connected_at, ..
            } if connected_at.since(since) < UNREACHABLE_AFTER => {
                self.stall.map(|stall| Stall { until, ..stall })
            }
            Link::Down { .. } | Link::Connecting { .. } | Link::Opening { .. } => self.stall,
        };
    }

    /// Returns the reason, other than being offline, why the replica should leave the in-sync set.
    pub(super) fn failure(&self, now: Time) -> Option<EjectReason> {
        let late = |since: Time| now.since(since.max(self.progress)) > self.timeouts.request;
        let stalled = self.stall.is_some() && self.is_open() && self.stalled_since().is_some_and(late);
        self.fault.or(stalled.then_some(EjectReason::TimedOut))
    }

    /// Returns the time at which the connection times out, if a keepalive is pending.
    pub(super) fn keepalive_deadline(&self) -> Option<Time> {
        let is_keepalive = |sent: &Sent<P>| matches!(sent.purpose, Purpose::Ping | Purpose::Keepalive);
        let since = self
            .quiet_since()
            .filter(|_| self.sent.values().any(is_keepalive))?;
        Some(since + self.timeouts.connection())
    }

    /// Returns the time since which a message has been pending and nothing has arrived.
    pub(super) fn quiet_since(&self) -> Option<Time> {
        let oldest = self.sent.values().map(|sent| sent.at).min()?;
        Some(oldest.max(self.last_response))
    }

    /// Counts the pending requests as failed, because the engine gives up the connection.
    pub(super) fn record_timeout(&mut self) {
        let pending = self
            .sent
            .values()
            .filter(|sent| sent.purpose.survives_reconnect());
        let pending = pending.count() as u64;
        self.timed_out |= pending > 0;
        self.counters.errors += pending;
    }

    /// Returns the time since which the replica has been unusable, or `None` if it is open.
    pub(super) fn down_since(&self) -> Option<Time> {
        match self.link {
            Link::Down { since, .. } | Link::Connecting { since, .. } | Link::Opening { since, .. } => {
                Some(since)
            }
            Link::Open { .. } => None,
        }
    }

    /// Returns whether the replica has acknowledged writes that no flush has covered.
    pub(super) fn has_unflushed(&self) -> bool {
        self.acked > self.flushed
    }

    /// Records that the replica may hold unflushed writes from earlier epochs.
    pub(super) fn assume_unflushed(&mut self) {
        self.acked += 1;
    }

    pub(super) fn close(&mut self, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        self.end_probe(replica, out);
        if let Some(link) = self.link_id() {
            out.push(Command::Disconnect { replica, link });
        }
        let since = self.down_since().unwrap_or(self.last_response);
        self.link = Link::Down {
            since,
            retry_at: since,
        };
        self.sent.clear();
    }

    pub(super) fn link_id(&self) -> Option<LinkId> {
        match self.link {
            Link::Down { .. } => None,
            Link::Connecting { link, .. } | Link::Opening { link, .. } | Link::Open { link } => Some(link),
        }
    }
}
