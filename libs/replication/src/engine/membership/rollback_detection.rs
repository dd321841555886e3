//! Rollback detection: recognises a replica whose disk was reverted to an earlier state (R11).
//!
//! A cloned VM or a reverted VM snapshot has valid metadata, and no map lists the writes that it lacks.
//! In-sync replicas therefore store an increasing counter, the milestone. The engine sends the next milestone
//! only when all of them have stored the previous one. After any crash, an in-sync replica thus has the
//! latest milestone or the one before it. A replica that reports a lower one was rolled back.
//!
//! Milestones are raised in pairs, because a replica may be one behind. A pair follows:
//!
//! * writes and flushes, at most once per [`PAIR_INTERVAL`]. A region stays dirty until a pair has followed
//!   its flush. A rolled-back replica is then either detected, or lacks only regions that a resync copies
//!   anyway.
//! * the last flush of a clean shutdown. The catalogue stores the result with the detach, so a rollback is
//!   detected even when no other replica is available for comparison.

use std::time::Duration;

use crate::body::Payload;
use crate::engine::io::dirty_regions::WriteSeq;
use crate::engine::peer::Peer;
use crate::engine::{Command, Engine, Phase};
use crate::ids::{Milestone, ReplicaId};
use crate::time::Time;
use crate::volume_row::EjectReason;
use crate::wire::Kind;

/// Minimum time between two pairs. A pair costs each in-sync replica four synchronous page writes, about as
/// many as setting and clearing two dirty bits in the same time.
const PAIR_INTERVAL: Duration = Duration::from_secs(5);
const PAIR: u8 = 2;

/// The milestones that the engine has sent and still has to send.
#[derive(Debug, Default)]
pub(in crate::engine) struct Milestones {
    pub(in crate::engine) last: Milestone,
    /// Number of milestones in the current pair that have not been sent yet.
    unsent: u8,
    /// The sequence numbers of the latest write and the latest flush when the last pair started.
    activity: (WriteSeq, WriteSeq),
    due: Time,
    /// The final pair of a clean shutdown has started.
    stopping: bool,
}

impl<P: Payload> Engine<P> {
    /// Returns whether the outcome of the replica's removal is unknown. Its data is then a last resort: its disk may have
    /// been rolled back since, by too little for its milestone to show.
    //= docs/dev/replication.md#R11
    pub(in crate::engine) fn may_be_removed(&self, replica: ReplicaId) -> bool {
        let proposal = self.proposal.as_ref();
        proposal.is_some_and(|proposal| proposal.maybe_removed.contains(&replica))
    }

    /// Starts a pair when one is due, and sends the next milestone once every in-sync replica has stored the
    /// previous one.
    pub(in crate::engine) fn poll_milestones(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.phase != Phase::Active || !self.finish_pair(now, out) {
            return;
        }
        self.tracker.end_milestones();
        let activity = self.tracker.activity();
        if activity != self.milestones.activity && now >= self.milestones.due {
            self.milestones.activity = activity;
            self.milestones.due = now + PAIR_INTERVAL;
            self.milestones.unsent = PAIR;
            self.tracker.begin_milestones();
            self.finish_pair(now, out);
        }
    }

    /// Raises the milestones after the last flush of a clean shutdown. Returns whether every in-sync replica
    /// has stored them.
    //= docs/dev/replication.md#R11
    pub(in crate::engine) fn store_final_milestones(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        if !std::mem::replace(&mut self.milestones.stopping, true) && !mutation!(NoFinalMilestone) {
            self.milestones.unsent = PAIR;
        }
        self.finish_pair(now, out)
    }

    /// Advances the current pair. Returns whether every in-sync replica has stored both milestones.
    fn finish_pair(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        // Wait for the pending proposal, so that a replica that is being added does not miss a milestone.
        if self.proposal.is_some() {
            return false;
        }
        let storing = |peer: &Peer<P>| peer.sent.values().any(|sent| sent.kind == Kind::StoreView);
        let ready = |(_, peer): (ReplicaId, &Peer<P>)| peer.is_ready() && !storing(peer);
        if !self.in_sync_peers().all(ready) && !mutation!(MilestoneTooEarly) {
            return false;
        }
        // After an operator has accepted older data, a replica may rejoin with a higher milestone than the
        // others.
        let last = self.highest_milestone();
        self.milestones.last = last;
        let lagging = self.in_sync_peers().filter(|(_, peer)| peer.milestone < last);
        let mut targets: Vec<ReplicaId> = lagging.map(|(replica, _)| replica).collect();
        if targets.is_empty() || mutation!(MilestoneTooEarly) {
            if self.milestones.unsent == 0 {
                return true;
            }
            self.milestones.unsent -= 1;
            self.milestones.last = last.next();
            targets = self.in_sync_peers().map(|(replica, _)| replica).collect();
        }
        for replica in targets {
            self.send_view(now, replica, out);
        }
        false
    }

    pub(in crate::engine) fn highest_milestone(&self) -> Milestone {
        let stored = self.in_sync_peers().map(|(_, peer)| peer.milestone);
        stored.fold(self.milestones.last, Milestone::max)
    }

    /// Returns the lowest milestone that a replica with all writes can report. A removal or a detach stores
    /// it in the catalogue.
    pub fn min_milestone(&self) -> Milestone {
        self.highest_milestone().previous().max(self.row.milestone())
    }

    /// Returns whether `replica` reports a milestone below `required`, which means that its disk was rolled
    /// back.
    //= docs/dev/replication.md#R11
    pub(in crate::engine) fn is_rolled_back(&self, replica: ReplicaId, required: Milestone) -> bool {
        let reported = self.peers.get(&replica).map(|peer| peer.milestone);
        reported.is_some_and(|reported| reported.is_older_than(required)) && !mutation!(RolledBackDiskTrusted)
    }

    /// Rejects rolled-back in-sync replicas once all have promised, before any read or write. Returns whether
    /// there were any.
    pub(in crate::engine) fn reject_rolled_back(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        let required = self.min_milestone();
        let rolled_back: Vec<ReplicaId> = self
            .in_sync_peers()
            .map(|(replica, _)| replica)
            .filter(|replica| self.is_rolled_back(*replica, required))
            .collect();
        for replica in &rolled_back {
            self.disconnect_faulty(now, *replica, EjectReason::Disagrees, out);
        }
        !rolled_back.is_empty()
    }
}
