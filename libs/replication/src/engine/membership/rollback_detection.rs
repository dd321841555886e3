//! Rollback detection: recognises a replica whose disk was replaced by an earlier copy of itself (R11).
//!
//! A cloned VM or a reverted VM snapshot has sound metadata, and no map names the writes that it lacks. Members
//! therefore store a rising number, the milestone. The engine sends the next one only when every member has stored
//! the last, so after any crash a member has the last or the one before. A member that shows less was rolled back.
//!
//! Milestones are raised in pairs, because a member may lack one. A pair follows:
//!
//! * writes and flushes, at most once in [`INTERVAL`]. A region stays dirty until a pair has followed its flush. A
//!   copy is then either recognised, or lacks only regions that a resync copies anyway.
//! * the last flush of a clean stop. The catalogue stores the result with the detach, so an old copy is recognised
//!   even when no other replica is there to compare it with.

use std::time::Duration;

use crate::engine::io::dirty_regions::Moment;
use crate::engine::peer::Peer;
use crate::engine::{Command, Engine, Phase};
use crate::ids::{Milestone, ReplicaId};
use crate::time::Time;
use crate::volume_row::EjectReason;
use crate::wire::Kind;

/// Least time between two pairs. A pair costs each member four synchronous page writes, about as many as setting and
/// clearing two dirty bits in the same time.
const INTERVAL: Duration = Duration::from_secs(5);
const PAIR: u8 = 2;

/// The milestones that the engine has sent and still has to send.
#[derive(Debug, Default)]
pub(in crate::engine) struct Milestones {
    pub(in crate::engine) last: Milestone,
    /// Milestones of the current pair that are not sent yet.
    unsent: u8,
    /// The latest write and the latest flush when the last pair began.
    activity: (Moment, Moment),
    due: Time,
    /// The pair of a clean stop has begun.
    stopping: bool,
}

impl<P: Clone> Engine<P> {
    /// Begins a pair when one is due, and sends the next milestone when every member has stored the last.
    pub(in crate::engine) fn tend_milestones(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.phase != Phase::Active || !self.finish_pair(now, out) {
            return;
        }
        self.tracker.end_milestones();
        let activity = self.tracker.activity();
        if activity != self.milestones.activity && now >= self.milestones.due {
            self.milestones.activity = activity;
            self.milestones.due = now + INTERVAL;
            self.milestones.unsent = PAIR;
            self.tracker.begin_milestones();
            self.finish_pair(now, out);
        }
    }

    /// Raises the milestones after the last flush of a clean stop. Returns whether every member has stored them.
    //= docs/replication.md#R11
    pub(in crate::engine) fn store_final_milestones(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        if !std::mem::replace(&mut self.milestones.stopping, true) && !defect!(NoFinalMilestone) {
            self.milestones.unsent = PAIR;
        }
        self.finish_pair(now, out)
    }

    /// Moves the current pair on. Returns whether every member has stored all of it.
    fn finish_pair(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        // A replica that is being added must not be left behind.
        if self.proposal.is_some() {
            return false;
        }
        let storing = |peer: &Peer<P>| peer.sent.values().any(|sent| sent.kind == Kind::StoreView);
        let ready = |(_, peer): (ReplicaId, &Peer<P>)| peer.is_ready() && !storing(peer);
        if !self.members().all(ready) && !defect!(MilestoneHasty) {
            return false;
        }
        // After an operator accepted older data, a replica may rejoin with a higher one than the others have.
        let last = self.highest_milestone();
        self.milestones.last = last;
        let behind = self.members().filter(|(_, peer)| peer.milestone < last);
        let mut targets: Vec<ReplicaId> = behind.map(|(replica, _)| replica).collect();
        if targets.is_empty() || defect!(MilestoneHasty) {
            if self.milestones.unsent == 0 {
                return true;
            }
            self.milestones.unsent -= 1;
            self.milestones.last = last.next();
            targets = self.members().map(|(replica, _)| replica).collect();
        }
        for replica in targets {
            self.tell_view(now, replica, out);
        }
        false
    }

    pub(in crate::engine) fn highest_milestone(&self) -> Milestone {
        let stored = self.members().map(|(_, peer)| peer.milestone);
        stored.fold(self.milestones.last, Milestone::max)
    }

    /// The lowest milestone that a replica with every write can show. A removal or a detach stores it in the catalogue.
    pub fn least_milestone(&self) -> Milestone {
        let least = Milestone(self.highest_milestone().0.saturating_sub(1));
        least.max(self.row.milestone())
    }

    /// Whether a replica shows less than it must have stored.
    //= docs/replication.md#R11
    pub(in crate::engine) fn is_old_copy(&self, replica: ReplicaId, least: Milestone) -> bool {
        let shown = self.peers.get(&replica).map(|peer| peer.milestone);
        shown.is_some_and(|shown| shown.is_older_than(least)) && !defect!(OldDiskTrusted)
    }

    /// Rejects rolled-back members once all have promised, before anything is read or written. Returns whether there
    /// were any.
    pub(in crate::engine) fn reject_old_copies(&mut self, now: Time, out: &mut Vec<Command<P>>) -> bool {
        let least = self.least_milestone();
        let old: Vec<ReplicaId> = self
            .members()
            .map(|(replica, _)| replica)
            .filter(|replica| self.is_old_copy(*replica, least))
            .collect();
        for replica in &old {
            self.give_up_on(now, *replica, EjectReason::Disagrees, out);
        }
        !old.is_empty()
    }
}
