//! The engine state machine: the single writer of a volume for one epoch.
//!
//! The engine:
//!
//! * sends each write to all in-sync replicas and completes it when all have acknowledged it (R1),
//! * reads from one replica while it holds leases from all (R6),
//! * has the catalogue remove a replica before it completes writes without that replica (R2),
//! * repairs divergent replicas after a crash (R8),
//! * resyncs returning replicas (R9 to R13).
//!
//! A failed device is worse than a stalled one, so requests wait when no replica is available.
//!
//! ```text
//!            all in-sync replicas promised, divergent regions known
//!  Starting ---------------------------------------------> Active ---- Stop ----> Stopping ----> Stopped
//!     |                                                      |                        |
//!     +------------- newer epoch, or attachment ended -------+------------------------+--------> Fenced
//!     +------------- all write caches lost, or stale catalogue --------------------------------> Failed
//! ```
//!
//! An engine process serves exactly one epoch.

mod confirm;
mod connection;
mod damage;
mod event;
mod faults;
mod grow;
mod io;
mod membership;
mod message;
mod peer;
mod pending;
mod resync;
mod scrub;
mod silence;
mod snapshot;
mod start;
mod state;
mod stop;
mod timeouts;
mod wait_reason;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use crate::bitmap::Bitmap;
use crate::body::Payload;
use crate::ids::{Epoch, IoId, Loss, OpId, ReplicaId, VolumeId};
use crate::time::Time;
use crate::volume_row::VolumeRow;
use confirm::Confirmation;
use damage::LostSectors;
use io::Io;
use io::admission::Backlog;
use io::dirty_regions::DirtyTracker;
use io::locks::Locks;
use io::unaligned::Splits;
use membership::rollback_detection::Milestones;
use peer::Peer;
use resync::copy::CopyJob;
use resync::repair_compare::RepairComparisons;
use scrub::Scrubs;
use snapshot::Snapshots;

pub use event::{Command, Event, IoError, LinkId, Request};
pub use faults::ReplicaFault;
pub use scrub::{COMPARISON_TIMEOUT, ScrubStatus};
pub use snapshot::{QUIESCE_TIMEOUT, SnapshotStage, SnapshotTask};
pub use state::{Counters, FailReason, Progress, ReplicaCounters, State};
pub use timeouts::Timeouts;

/// An in-sync replica is removed after being disconnected for this long. A satellite restart takes less. A
/// writer notices a stall of half a second but does not time out.
pub const UNREACHABLE_AFTER: Duration = Duration::from_millis(500);
/// How long a new engine waits for unreachable in-sync replicas after an unclean shutdown, unless an authoritative
/// one has promised (R5).
pub const START_GRACE: Duration = Duration::from_secs(30);
// A replica that is removed without being reached may have just granted a lease, which must have expired.
const _: () = assert!(START_GRACE.as_millis() > crate::time::LEASE.as_millis());
/// The default of [`Timeouts::request`].
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
/// The timeout of a connection attempt, and the minimum of [`Timeouts::connection`].
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timer interval while the engine has work in progress.
const TICK: Duration = Duration::from_millis(50);
/// Timer interval while the engine is idle.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// How long a clean shutdown may go without progress. After that, the engine stops uncleanly.
const STOP_DEADLINE: Duration = Duration::from_secs(20);

/// The start parameters of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Start {
    /// The volume row from the catalogue. Its epoch is the epoch of this engine.
    pub row: VolumeRow,
    /// A client of an earlier engine is still alive and expects a later flush to cover its earlier writes
    /// (R8).
    pub inherited_client: bool,
    /// The replica on this node, which is preferred for reads.
    pub local: Option<ReplicaId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Phase {
    Starting,
    Active,
    Stopping { since: Time, flush: Option<IoId> },
    Stopped { clean: bool },
    Fenced,
    Failed(FailReason),
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Proposal {
    id: u64,
    /// The replica to be added. Its acknowledgement is required until the outcome is known (R3).
    adding: Option<ReplicaId>,
    removing: Option<PendingRemoval>,
    /// The replicas that the catalogue may have removed already. A withdrawal inherits them, because it may be late.
    maybe_removed: Vec<ReplicaId>,
}

/// A proposed removal of in-sync replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PendingRemoval {
    since: Time,
    members: Vec<ReplicaId>,
    /// The removal is not caused by a failure: it was requested (G2), or the replica is slow (G6).
    requested: bool,
}

/// The state machine that serves one volume for one epoch. `P` is the driver's handle for data buffers.
#[derive(Debug)]
pub struct Engine<P> {
    epoch: Epoch,
    row: VolumeRow,
    inherited_client: bool,
    local: Option<ReplicaId>,
    timeouts: Timeouts,
    phase: Phase,
    peers: BTreeMap<ReplicaId, Peer<P>>,
    /// Mask of the replicas that must acknowledge a write: the in-sync set and a joining replica.
    required: u16,
    /// Mask of the resync target on trial (G6). Requests that it was sent wait for it.
    on_trial: u16,
    /// Writes and flushes do not complete until an in-sync replica has stored the current view (R2).
    awaiting_view: bool,
    proposal: Option<Proposal>,
    /// The earliest time for the next membership proposal after the catalogue rejected one.
    propose_after: Option<Time>,
    /// The time since which the removal of the last authoritative replica has been deferred (R8).
    removal_deferred_since: Option<Time>,
    ios: BTreeMap<IoId, Io<P>>,
    /// The unaligned client requests. Their parts are in `ios`.
    splits: Splits<P>,
    backlog: Backlog<P>,
    /// Reads and flushes that wait for the repair of divergent blocks.
    awaiting_repair: VecDeque<IoId>,
    /// Reads that have their data and wait for leases.
    awaiting_leases: Vec<IoId>,
    read_batch: Option<io::read::ReadBatch>,
    locks: Locks,
    tracker: DirtyTracker,
    /// Blocks that may differ between in-sync replicas after an unclean shutdown or a lost write cache (R8).
    divergent: Bitmap,
    source: Option<ReplicaId>,
    /// If every in-sync replica had lost its write cache when this engine started: their markers (K6).
    common_losses: Range<Loss>,
    lost: LostSectors,
    confirmation: Confirmation,
    /// The earliest time for the next background repair.
    repair_at: Time,
    priority_blocks: BTreeSet<u64>,
    copies: BTreeMap<u64, CopyJob<P>>,
    comparisons: RepairComparisons,
    next_op: u64,
    next_link: u64,
    next_copy: u64,
    next_proposal: u64,
    next_internal_io: u64,
    snapshots: Snapshots,
    scrubs: Scrubs,
    milestones: Milestones,
    /// The start of the period over which the speeds of the replicas are compared (G6).
    period_start: Time,
    counters: Counters,
    advance_at: Time,
    clean_at: Time,
    /// The state changed, so `advance` must run at the end of this step.
    needs_advance: bool,
    reported_state: Option<State>,
}

impl<P: Payload> Engine<P> {
    /// Creates an engine for the epoch of `start.row`. Send it an [`Event::Tick`] to start it.
    pub fn new(now: Time, start: Start) -> Self {
        let Start {
            row,
            inherited_client,
            local,
        } = start;
        let mut engine = Self {
            epoch: row.view.epoch,
            inherited_client,
            local,
            timeouts: Timeouts::DEFAULT,
            phase: Phase::Starting,
            peers: BTreeMap::new(),
            required: 0,
            on_trial: 0,
            // The previous engine may have removed a replica and crashed before any other replica stored the
            // new view (R2).
            awaiting_view: !mutation!(NoStoredView),
            proposal: None,
            propose_after: None,
            removal_deferred_since: None,
            ios: BTreeMap::new(),
            splits: Splits::default(),
            backlog: Backlog::default(),
            awaiting_repair: VecDeque::new(),
            awaiting_leases: Vec::new(),
            read_batch: None,
            locks: Locks::default(),
            tracker: DirtyTracker::default(),
            divergent: Bitmap::default(),
            source: None,
            common_losses: Loss::NONE..Loss::NONE,
            lost: LostSectors::default(),
            confirmation: Confirmation::default(),
            repair_at: now,
            priority_blocks: BTreeSet::new(),
            copies: BTreeMap::new(),
            comparisons: RepairComparisons::default(),
            next_op: 1,
            next_link: 1,
            next_copy: 1,
            next_proposal: 1,
            next_internal_io: FIRST_INTERNAL_IO,
            snapshots: Snapshots::default(),
            scrubs: Scrubs::default(),
            milestones: Milestones::default(),
            period_start: now,
            counters: Counters::default(),
            advance_at: now,
            clean_at: now,
            needs_advance: true,
            reported_state: None,
            row,
        };
        engine.sync_peers(now);
        engine
    }

    /// Returns the volume ID.
    pub fn volume(&self) -> VolumeId {
        self.row.volume
    }

    /// Returns the latest volume row that this engine has received.
    pub fn row(&self) -> &VolumeRow {
        &self.row
    }

    /// Returns the totals since the engine started.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the totals of each current replica.
    pub fn replica_counters(&self) -> Vec<(ReplicaId, ReplicaCounters)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.counters)).collect()
    }

    /// Returns the number of incomplete client requests. Each part of an unaligned request counts as one.
    pub fn in_flight(&self) -> usize {
        self.incomplete_ios().count() + self.backlog.len() + self.splits.followers()
    }

    /// Returns the number of bytes that may differ between in-sync replicas and still need repair.
    pub fn divergent_bytes(&self) -> u64 {
        self.divergent.count() * crate::range::BLOCK
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn deadline(&self) -> Time {
        let due = [self.scrubs.due(), self.confirmation.due];
        due.into_iter().flatten().fold(self.advance_at, Time::min)
    }

    /// Processes an event and appends the resulting commands to `out`.
    pub fn step(&mut self, now: Time, event: Event<P>, out: &mut Vec<Command<P>>) {
        match event {
            Event::Submit { io, request } => self.submit(now, io, request, out),
            Event::Connected { replica, link } if link.is_probe() => self.probe_connected(replica, link, out),
            Event::Lost { replica, link } if link.is_probe() => self.probe_lost(now, replica, link),
            Event::Response {
                replica,
                link,
                header,
                ..
            } if link.is_probe() => self.on_probe_response(now, replica, link, &header, out),
            Event::Connected { replica, link } => self.connected(now, replica, link, out),
            Event::Lost { replica, link } => self.link_lost(now, replica, link, out),
            Event::Response {
                replica,
                link,
                header,
                body,
            } => self.on_response(now, replica, link, header, body, out),
            Event::Row(row) => self.apply_row(now, row, out),
            Event::Outcome {
                proposal,
                row,
                rejection,
            } => {
                self.on_snapshot_outcome(now, proposal, rejection.is_some(), out);
                self.on_scrub_outcome(now, proposal, rejection.is_some(), out);
                self.outcome(now, proposal, row, rejection.as_ref(), out);
            }
            Event::Snapshot(task) => self.snapshots.set_task(task),
            Event::Scrub(task) => self.scrubs.set_task(task),
            Event::Timeouts(timeouts) => self.set_timeouts(timeouts, out),
            Event::ResyncNow => self.end_resync_delays(now),
            Event::Stop => self.begin_stop(now),
            Event::Tick => self.needs_advance |= now >= self.advance_at,
        }
        self.start_followers(now, out);
        self.poll_snapshot(now, out);
        self.poll_confirmation(now, out);
        self.poll_scrub(now, out);
        self.start_backlog(now, out);
        if self.needs_advance {
            self.needs_advance = false;
            self.advance(now, out);
        }
        self.start_followers(now, out);
    }

    /// Runs the timer-driven work, and the work that follows from a change of links, views or maps.
    fn advance(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        match self.phase {
            Phase::Starting | Phase::Active | Phase::Stopping { .. } => {
                self.poll_links(now, out);
                self.poll_silence(now, out);
                self.poll_speeds(now, out);
                self.remove_unreachable(now, out);
                self.start_when_ready(now, out);
                self.start_backlog(now, out);
                self.poll_repairs(now, out);
                self.poll_partial_writes(now, out);
                self.clear_loss_markers(now, out);
                self.poll_resyncs(now, out);
                self.poll_milestones(now, out);
                self.poll_dirty_regions(now, out);
                self.poll_stop(now, out);
            }
            Phase::Stopped { .. } | Phase::Fenced | Phase::Failed(_) => {}
        }
        let state = self.state(now);
        let in_transition = self.peers.values().any(Peer::needs_fast_tick) || !self.copies.is_empty();
        let busy =
            state != State::Serving || in_transition || self.row.replicas.values().any(|m| m.pending_removal);
        let busy = busy || self.snapshots.is_busy();
        let keepalives = self.peers.values().filter_map(Peer::keepalive_deadline);
        let timeout = keepalives.chain(self.silence_deadline(now)).min();
        let next = now + if busy { TICK } else { IDLE_TICK };
        // Wake up exactly at a timeout, because client requests may be waiting for that replica.
        self.advance_at = timeout.map_or(next, |at| at.clamp(now, next));
        if self.reported_state.as_ref() != Some(&state) {
            self.reported_state = Some(state);
            out.push(Command::StateChanged);
        }
    }

    /// Returns the externally visible state.
    pub fn state(&self, now: Time) -> State {
        match &self.phase {
            Phase::Starting => State::Starting,
            Phase::Active => self.suspension(now).map_or(State::Serving, State::Suspended),
            Phase::Stopping { .. } => State::Stopping,
            Phase::Stopped { clean } => State::Stopped { clean: *clean },
            Phase::Fenced => State::Fenced,
            Phase::Failed(reason) => State::Failed(*reason),
        }
    }

    fn op(&mut self) -> OpId {
        let op = OpId(self.next_op);
        self.next_op += 1;
        op
    }
}

/// The first ID of the parts of unaligned requests. The parts count as client requests.
const FIRST_PART_IO: u64 = 1 << 62;
/// The first ID of the engine's internal requests. Client request IDs are below it.
pub const FIRST_INTERNAL_IO: u64 = 1 << 63;

impl<P: Payload> Engine<P> {
    pub(super) fn is_starting(&self) -> bool {
        self.phase == Phase::Starting
    }

    pub(super) fn phase_serves(&self) -> bool {
        matches!(self.phase, Phase::Active | Phase::Stopping { .. })
    }
}
