//! Old copies of a disk are known by what they lack (R11).
//!
//! While a volume is written its members are told a number that rises, and store it. The next one is told when all have the
//! last: whoever dies when, each member has the last or the one before. One that shows less is not what it was: its disk was
//! put back to an earlier state, by a restored backup of a machine or a rolled-back volume below it.

use std::time::Duration;

use crate::engine::peer::Peer;
use crate::engine::{Command, Engine, Phase};
use crate::ids::{Milestone, ReplicaId};
use crate::time::Time;
use crate::volume_row::EjectReason;
use crate::wire::Kind;

/// Between milestones of a volume that is written: of so long, at most, an old copy can lack writes unnoticed.
const PACE: Duration = Duration::from_mins(1);

/// What the members were told.
#[derive(Debug, Default)]
pub(in crate::engine) struct Milestones {
    pub(in crate::engine) last: Milestone,
    /// Writes before the last but one.
    writes: u64,
    /// One more follows at once: one alone a member may lack without being old.
    again: bool,
    due: Time,
}

impl<P: Clone> Engine<P> {
    /// Tells the next one when all members have the last.
    pub(in crate::engine) fn tend_milestones(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        // One that is being added must not be left behind.
        if self.phase != Phase::Active || self.proposal.is_some() {
            return;
        }
        let last = self.milestones.last;
        let told = |peer: &Peer<P>| peer.sent.values().any(|sent| sent.kind == Kind::StoreView);
        let ready = |(_, peer): (ReplicaId, &Peer<P>)| peer.is_ready() && !told(peer);
        if !self.members().all(ready) && !defect!(MilestoneHasty) {
            return;
        }
        let behind = self.members().filter(|(_, peer)| peer.milestone < last);
        let behind: Vec<ReplicaId> = behind.map(|(replica, _)| replica).collect();
        if !behind.is_empty() && !defect!(MilestoneHasty) {
            return self.tell_views(now, &behind, out);
        }
        let written = self.counters.writes > self.milestones.writes && now >= self.milestones.due;
        if !written && !self.milestones.again {
            return;
        }
        if !std::mem::take(&mut self.milestones.again) {
            self.milestones.again = true;
            self.milestones.writes = self.counters.writes;
            self.milestones.due = now + PACE;
        }
        self.milestones.last = last.next();
        let members: Vec<ReplicaId> = self.members().map(|(replica, _)| replica).collect();
        self.tell_views(now, &members, out);
    }

    fn tell_views(&mut self, now: Time, replicas: &[ReplicaId], out: &mut Vec<Command<P>>) {
        for replica in replicas {
            self.tell_view(now, *replica, out);
        }
    }

    /// What a replica shows that has everything up to now, at least.
    pub(in crate::engine) fn least_milestone(&self) -> Milestone {
        let known = self.members().map(|(_, peer)| peer.milestone).max();
        let last = known.unwrap_or_default().max(self.milestones.last);
        Milestone(last.0.saturating_sub(1))
    }

    /// A replica shows less than it must have stored.
    //= docs/replication.md#R11
    pub(in crate::engine) fn is_old_copy(&self, replica: ReplicaId, least: Milestone) -> bool {
        let shown = self.peers.get(&replica).map(|peer| peer.milestone);
        shown.is_some_and(|shown| shown != Milestone(0) && shown < least) && !defect!(OldDiskTrusted)
    }

    /// All members have promised: those that are old copies are found out before anything is read or written. Whether there are any.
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
