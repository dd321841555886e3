//! Membership of the in-sync set: applies the catalogue's volume row and proposes changes to it.

pub(super) mod replica_removal;
pub(super) mod rollback_detection;
pub(super) mod slow_replica;

use std::collections::BTreeSet;
use std::time::Duration;

use super::message::{Message, Purpose};
use super::peer::Peer;
use super::{Command, Engine, FailReason, PendingRemoval, Phase, Proposal, START_GRACE, UNREACHABLE_AFTER};
use crate::authorization::AttachTokenRejection;
use crate::body::{Body, Payload};
use crate::ids::{ConfigSeq, Milestone, ReplicaId};
use crate::time::{LEASE, Time};
use crate::volume_row::{Change, EjectReason, Rejection, SyncState, VolumeRow};
use crate::wire::payloads::Roster;
use crate::wire::{Kind, flags};

/// Delay before the next proposal after the catalogue has rejected one.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A removal whose outcome is still unknown after this time is re-evaluated.
const REMOVAL_RECHECK_DELAY: Duration = Duration::from_secs(1);

impl<P: Payload> Engine<P> {
    /// Drops the peers of replicas that were deleted from the row. Their mask bits will be reused, so no
    /// state may still refer to them.
    fn drop_peers(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let to_remove: Vec<ReplicaId> = self
            .peers
            .keys()
            .copied()
            .filter(|id| !self.row.replicas.contains_key(id))
            .collect();
        for replica in to_remove {
            self.disconnect_faulty(now, replica, EjectReason::Operator, out);
            self.drop_pending_requests(now, replica, out);
            let bit = self.peers.get(&replica).map_or(0, |peer| peer.bit);
            self.remove_from_copies(now, replica, bit, out);
            self.peers.remove(&replica);
        }
    }

    /// Creates a peer for every replica in the row that has none.
    pub(super) fn sync_peers(&mut self, now: Time) {
        for replica in self.row.replicas.keys() {
            if !self.peers.contains_key(replica) {
                let taken = self.peers.values().fold(0, |mask, peer| mask | peer.bit);
                let bit = (0..16).map(|n| 1 << n).find(|bit| taken & bit == 0).unwrap_or(0);
                self.peers.insert(*replica, Peer::new(now, bit, self.timeouts));
            }
        }
        self.update_required();
    }

    /// Recomputes the replicas that must acknowledge a write: the in-sync set (R1) and a joining replica
    /// (R3).
    //= docs/dev/replication.md#R3
    pub(super) fn update_required(&mut self) {
        self.on_trial = self.trial_mask();
        let joining = self.joining();
        let offline = |peer: &Peer<P>| mutation!(AckBeforeRemoval) && peer.down_since().is_some();
        let joins = |replica: ReplicaId| Some(replica) == joining && !mutation!(NoJointAck);
        self.required = self
            .peers
            .iter()
            .filter(|(replica, peer)| (self.is_in_sync(**replica) && !offline(peer)) || joins(**replica))
            .fold(0, |mask, (_, peer)| mask | peer.bit);
    }

    /// Returns the replica whose acknowledgement is required although it is not in the in-sync set yet.
    pub(super) fn joining(&self) -> Option<ReplicaId> {
        let proposed = self.proposal.as_ref().and_then(|proposal| proposal.adding);
        let joint = |peer: &Peer<P>| peer.resync.as_ref().is_some_and(super::resync::Resync::is_joint);
        proposed.or_else(|| {
            self.peers
                .iter()
                .find(|(_, peer)| joint(peer))
                .map(|(replica, _)| *replica)
        })
    }

    /// Sends the current view to a replica, with the roster if the replica is in sync.
    pub(super) fn send_view(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let member = self.is_in_sync(replica);
        let roster = if member {
            self.roster(None)
        } else {
            Roster::default()
        };
        let authoritative =
            self.source == Some(replica) || self.peers.get(&replica).is_some_and(Peer::is_authoritative);
        let clear_loss = self.phase_serves() && (self.divergent.is_clear() || authoritative);
        let mut flags = if member { flags::IN_SYNC } else { 0 };
        if let Some(peer) = self.peers.get_mut(&replica)
            && member
            && clear_loss
        {
            flags |= flags::AUTHORITATIVE;
            peer.forget_loss();
        }
        // Send no milestone before rolled-back replicas have been detected, because storing it would hide the
        // rollback.
        let milestone = if member && self.phase_serves() {
            self.milestones.last
        } else {
            Milestone(0)
        };
        let message = Message {
            flags,
            offset: milestone.0,
            body: Body::Bytes(roster.encode()),
            ..Message::plain(Kind::StoreView)
        };
        let purpose = if member {
            Purpose::View(self.row.view.config)
        } else {
            Purpose::Ping
        };
        self.send(now, replica, message, purpose, out);
    }

    /// Clears the lost-write marker of the chosen repair source. Its data is authoritative from now on, and
    /// the next engine must choose the same source.
    //= docs/dev/replication.md#R8
    pub(super) fn mark_source_authoritative(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let chosen = self.source.filter(|source| {
            self.peers
                .get(source)
                .is_some_and(|peer| peer.is_open() && !peer.is_authoritative())
        });
        if let Some(source) = chosen.filter(|_| !self.divergent.is_clear()) {
            self.send_view(now, source, out);
        }
    }

    /// Clears the lost-write markers of all in-sync replicas once no block is divergent.
    //= docs/dev/replication.md#R8
    pub(super) fn clear_loss_markers(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if !self.phase_serves() || !self.divergent.is_clear() {
            return;
        }
        let with_lost_writes: Vec<ReplicaId> = self
            .in_sync_peers()
            .filter(|(_, peer)| peer.is_open() && !peer.is_authoritative())
            .map(|(replica, _)| replica)
            .collect();
        for replica in with_lost_writes {
            self.send_view(now, replica, out);
        }
    }

    /// Builds the roster: the in-sync set including `joining`, and each absent replica with the membership
    /// version that removed it.
    pub(super) fn roster(&self, joining: Option<ReplicaId>) -> Roster {
        let mut roster = Roster::default();
        for (replica, member) in &self.row.replicas {
            match member.state {
                SyncState::InSync => roster.in_sync.push(*replica),
                SyncState::Stale { .. } if joining == Some(*replica) => roster.in_sync.push(*replica),
                SyncState::Stale {
                    since: Some(since), ..
                } => roster.absent.push((*replica, since)),
                SyncState::Stale { since: None, .. } => {}
            }
        }
        roster
    }

    /// Handles an in-sync replica's confirmation that it stored the view. Writes may now complete under that
    /// view (R2).
    //= docs/dev/replication.md#R2
    pub(super) fn view_stored(
        &mut self,
        now: Time,
        replica: ReplicaId,
        config: ConfigSeq,
        out: &mut Vec<Command<P>>,
    ) {
        if self.awaiting_view && config == self.row.view.config && self.is_in_sync(replica) {
            self.awaiting_view = false;
            self.try_ack_all(now, out);
        }
    }

    /// Proposes the removal of in-sync replicas that are unreachable or faulty.
    //= docs/dev/replication.md#R2
    pub(super) fn remove_unreachable(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.proposal.is_some() {
            return self.withdraw_removal(now, out);
        }
        if self.propose_after.is_some_and(|until| now < until) {
            return;
        }
        let to_remove: Vec<(ReplicaId, EjectReason)> = self
            .in_sync_peers()
            .filter(|(_, peer)| self.is_unusable(now, peer))
            .map(|(replica, peer)| (replica, peer.failure(now).unwrap_or(EjectReason::Unreachable)))
            .collect();
        if to_remove.is_empty() {
            self.removal_deferred_since = None;
            self.remove_marked_replicas(now, out);
            return self.remove_slow_replica(now, out);
        }
        let members = self.in_sync_peers().count();
        //= docs/dev/replication.md#R9
        let lost = |reason: &EjectReason| *reason == EjectReason::CacheLost;
        let permanent = |reason: &EjectReason| lost(reason) || *reason == EjectReason::DiskFailed;
        // Waiting cannot help: no replica can recover the writes that were acknowledged but not flushed.
        if to_remove.len() == members
            && to_remove.iter().all(|(_, reason)| permanent(reason))
            && to_remove.iter().any(|(_, reason)| lost(reason))
        {
            return self.fail(FailReason::CacheLost, out);
        }
        //= docs/dev/replication.md#R16
        let remaining = members - to_remove.len();
        let reachable = self
            .in_sync_peers()
            .any(|(id, peer)| peer.is_open() && to_remove.iter().all(|(to_remove, _)| *to_remove != id));
        if (remaining < self.row.effective_min_in_sync() && !mutation!(MinimumIgnored)) || !reachable {
            return;
        }
        let stays = |replica: ReplicaId| to_remove.iter().all(|(to_remove, _)| *to_remove != replica);
        let authoritative_stays = self
            .in_sync_peers()
            .any(|(replica, peer)| stays(replica) && peer.is_authoritative());
        // A starting engine does not know the divergent blocks yet.
        let may_have_loss = self.starts_unclean()
            && self.in_sync_peers().any(|(_, peer)| peer.is_authoritative())
            && !mutation!(LastIntactRemovedAtStart);
        if (self.has_unrepaired_loss() || may_have_loss) && !authoritative_stays {
            // The replicas to remove hold acknowledged writes that no remaining replica has. Wait, because
            // they may reconnect.
            let since = *self.removal_deferred_since.get_or_insert(now);
            if now.since(since) < START_GRACE && !mutation!(LastIntactRemoved) {
                return;
            }
        }
        if !self.confirm_healthy_disk(
            now,
            |replica, peer| stays(replica) && (peer.is_authoritative() || !authoritative_stays),
            out,
        ) {
            return;
        }
        self.removal_deferred_since = None;
        self.propose_removal(now, to_remove, false, out);
        if mutation!(AckBeforeRemoval) {
            self.try_ack_all(now, out);
        }
    }

    pub(super) fn propose_removal(
        &mut self,
        now: Time,
        to_remove: Vec<(ReplicaId, EjectReason)>,
        requested: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let members = to_remove.iter().map(|(replica, _)| *replica).collect();
        let change = Change::Remove {
            expect: self.row.view,
            members: to_remove,
            milestone: self.min_milestone(),
        };
        self.propose(change, None, out);
        if let Some(proposal) = &mut self.proposal {
            proposal.removing = Some(PendingRemoval {
                since: now,
                members,
                requested,
            });
        }
    }

    /// Cancels a pending removal if its cause has disappeared or the remaining replicas are no longer
    /// available. Otherwise it could be committed at any later time, when the removed replica may be the last
    /// one with all writes.
    //= docs/dev/replication.md#R2
    fn withdraw_removal(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let removing = self
            .proposal
            .as_ref()
            .and_then(|proposal| proposal.removing.as_ref());
        let Some(removing) = removing.filter(|removing| now.since(removing.since) >= REMOVAL_RECHECK_DELAY)
        else {
            return;
        };
        if mutation!(RemovalStands) {
            return;
        }
        let (to_remove, stay): (Vec<_>, Vec<_>) = self
            .in_sync_peers()
            .partition(|(replica, _)| removing.members.contains(replica));
        let (members, requested) = (removing.members.clone(), removing.requested);
        let is_available =
            |(_, peer): &(ReplicaId, &Peer<P>)| peer.is_responsive() && peer.failure(now).is_none();
        let unnecessary = !requested && to_remove.iter().any(is_available);
        let unsafe_now = if requested {
            !stay.iter().all(is_available)
        } else {
            !stay.iter().any(is_available)
        };
        if unnecessary || unsafe_now {
            let change = Change::Remove {
                expect: self.row.view,
                members: Vec::new(),
                milestone: Milestone(0),
            };
            return self.propose(change, None, out);
        }
        // Keep probing the disks of the remaining replicas while the removal is pending. A failed disk then
        // returns an error or times out.
        self.confirm_healthy_disk(now, |replica, _| !members.contains(&replica), out);
    }

    /// Returns whether one of the in-sync replicas selected by `filter` has recently checked its files and
    /// stored a view.
    ///
    /// Without that, it is unknown whether the replica still holds its acknowledged writes or can store new
    /// ones, and the replica to be removed may be the last that does. If none qualifies, they are all asked
    /// to store the view. A ping is not enough, because a process responds to pings even if its disk has
    /// failed.
    //= docs/dev/replication.md#R2
    pub(super) fn confirm_healthy_disk(
        &mut self,
        now: Time,
        filter: impl Fn(ReplicaId, &Peer<P>) -> bool,
        out: &mut Vec<Command<P>>,
    ) -> bool {
        let open: Vec<(ReplicaId, bool, bool)> = self
            .in_sync_peers()
            .filter(|(replica, peer)| peer.is_open() && filter(*replica, peer))
            .map(|(replica, peer)| {
                let last = if mutation!(ConfirmedWithoutDisk) {
                    peer.last_response
                } else {
                    peer.last_check
                };
                let confirmed = now.since(last) <= UNREACHABLE_AFTER;
                let probe_pending = peer.sent.values().any(|sent| sent.kind == Kind::StoreView);
                (replica, confirmed, probe_pending)
            })
            .collect();
        if open.iter().any(|(_, confirmed, _)| *confirmed) || mutation!(SilentReplicaConfirms) {
            return true;
        }
        for (replica, _, probe_pending) in open {
            if !probe_pending {
                self.send_view(now, replica, out);
            }
        }
        false
    }

    /// Returns whether the minimum in-sync count is still met without `replica` and without the replicas that
    /// are faulty or offline.
    //= docs/dev/replication.md#R16
    pub(super) fn can_remove(&self, now: Time, replica: ReplicaId) -> bool {
        let stay = |(id, peer): &(ReplicaId, &Peer<P>)| *id != replica && !self.is_unusable(now, peer);
        self.in_sync_peers().filter(stay).count() >= self.row.effective_min_in_sync()
    }

    /// Returns whether an in-sync replica is faulty, or has been offline for long enough to be removed.
    pub(super) fn is_unusable(&self, now: Time, peer: &Peer<P>) -> bool {
        peer.failure(now).is_some() || peer.is_offline(now, self.grace())
    }

    /// Returns how long an in-sync replica may be offline before it is removed.
    //= docs/dev/replication.md#R5
    pub(super) fn grace(&self) -> Duration {
        let has_all_writes =
            |peer: &Peer<P>| peer.is_open() && (peer.is_authoritative() || mutation!(AnyPromiseEndsGrace));
        if !self.starts_unclean() || mutation!(NoGrace) {
            UNREACHABLE_AFTER
        } else if self.in_sync_peers().any(|(_, peer)| has_all_writes(peer)) {
            // A replica that is removed without being reached may have just granted a lease.
            self.timeouts.silence.max(LEASE)
        } else {
            // An absent replica may be the only one that kept its write cache.
            START_GRACE
        }
    }

    fn starts_unclean(&self) -> bool {
        self.is_starting() && !self.row.clean_before
    }

    pub(super) fn propose(&mut self, change: Change, adding: Option<ReplicaId>, out: &mut Vec<Command<P>>) {
        let id = self.next_proposal;
        self.next_proposal += 1;
        let mut maybe_removed = self.proposal.take().map_or_default(|old| old.maybe_removed);
        if let Change::Remove { members, .. } = &change {
            maybe_removed.extend(members.iter().map(|(replica, _)| *replica));
        }
        self.proposal = Some(Proposal {
            id,
            adding,
            removing: None,
            maybe_removed,
        });
        self.update_required();
        out.push(Command::Propose { proposal: id, change });
    }

    /// Handles the outcome of a proposal. The returned row is authoritative whether or not the change was
    /// accepted.
    pub(super) fn outcome(
        &mut self,
        now: Time,
        id: u64,
        row: VolumeRow,
        rejection: Option<&Rejection>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(proposal) = self.proposal.take_if(|proposal| proposal.id == id) else {
            return self.apply_row(now, row, out);
        };
        if rejection.is_some() {
            self.propose_after = Some(now + PROPOSAL_RETRY_DELAY);
        }
        self.apply_row(now, row, out);
        if let Some(replica) = proposal.adding
            && !self.is_in_sync(replica)
        {
            self.abort_resync(now, replica, out);
            self.drop_pending_requests(now, replica, out);
        }
        self.update_required();
        self.try_ack_all(now, out);
        self.needs_advance = true;
    }

    /// Applies a newer volume row from the catalogue.
    pub(super) fn apply_row(&mut self, now: Time, row: VolumeRow, out: &mut Vec<Command<P>>) {
        let ended = matches!(
            self.phase,
            Phase::Stopped { .. } | Phase::Fenced | Phase::Failed(_)
        );
        if ended || row.revision <= self.row.revision || row.view.epoch < self.epoch {
            return;
        }
        if row.view.epoch > self.epoch || row.owner.is_none() {
            return self.fence(out);
        }
        let before: BTreeSet<ReplicaId> = self.row.in_sync().collect();
        let config_changed = row.view.config != self.row.view.config;
        let grows = row.size > self.row.size;
        let added_here = row
            .local_replicas()
            .find(|replica| !self.row.replicas.contains_key(replica));
        self.local = added_here.or(self.local);
        self.readmit_for_move(now, &row);
        self.row = row;
        self.needs_advance = true;
        if grows {
            self.grow(now, out);
        }
        if !config_changed {
            self.drop_peers(now, out);
            return self.sync_peers(now);
        }
        self.begin_period(now);
        let after: BTreeSet<ReplicaId> = self.row.in_sync().collect();
        self.awaiting_view |= before.difference(&after).next().is_some() && !mutation!(NoStoredView);
        // Send the view first, because all later messages carry the new view.
        let open: Vec<ReplicaId> = self
            .peers
            .iter()
            .filter(|(id, peer)| peer.is_open() && self.row.replicas.contains_key(id))
            .map(|(id, _)| *id)
            .collect();
        for replica in open {
            if !mutation!(ViewNotSent) {
                self.send_view(now, replica, out);
            }
        }
        for replica in before.difference(&after) {
            self.on_removed(now, *replica, out);
            self.exclude_if_slow(now, *replica);
        }
        self.drop_peers(now, out);
        self.sync_peers(now);
        for replica in after.difference(&before) {
            self.on_joined(now, *replica, out);
        }
        self.update_required();
        self.clear_divergent_when_alone();
        self.requeue_awaiting_repair(now, out);
        // Reads that waited for a removed replica go to another one, or fail if none can serve them.
        self.issue_waiting_reads(now, out);
        self.try_ack_all(now, out);
        self.release_waiting_reads(now, out);
    }

    /// Handles the removal of a replica from the in-sync set. Its pending requests are dropped, and it needs
    /// a resync when it reconnects.
    fn on_removed(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        self.begin_absence(replica);
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let bit = peer.bit;
        if peer.is_silent(now) {
            peer.record_timeout();
        }
        peer.back_off_resync(now);
        peer.resync_failed = false;
        let reason = peer.failure(now).unwrap_or(EjectReason::Unreachable);
        self.disconnect_faulty(now, replica, reason, out);
        self.drop_pending_requests(now, replica, out);
        self.remove_from_copies(now, replica, bit, out);
    }

    fn node_of(&self, replica: ReplicaId) -> &str {
        let member = self.row.replicas.get(&replica);
        member.map_or("?", |member| member.node.as_str())
    }

    /// Describes which replicas reject this engine's attach token, and why (R14). Empty if none does.
    pub fn token_rejections(&self) -> String {
        let disconnected = self.peers.iter().filter(|(_, peer)| !peer.is_open());
        let descriptions: Vec<String> = disconnected
            .filter_map(|(replica, peer)| {
                let cause = describe_rejection(peer.token_rejection?);
                Some(format!(
                    "replica {replica} on node {} {cause}",
                    self.node_of(*replica)
                ))
            })
            .collect();
        descriptions.join("; ")
    }

    /// Returns the reason why I/O is suspended, or `None` if it is not.
    pub(super) fn suspension(&self, now: Time) -> Option<String> {
        let offline: Vec<String> = self
            .in_sync_peers()
            .filter(|(_, peer)| {
                peer.failure(now).is_some()
                    || peer.waits_for_space()
                    || peer
                        .down_since()
                        .is_some_and(|since| now.since(since) >= UNREACHABLE_AFTER)
            })
            .map(|(replica, peer)| {
                let node = self.node_of(replica);
                let full = peer.waits_for_space().then_some(EjectReason::NoSpace);
                let cause = peer.failure(now).or(full).unwrap_or(EjectReason::Unreachable);
                match peer.token_rejection.filter(|_| !peer.is_open()) {
                    Some(rejection) => format!(
                        "replica {replica} on node {node} ({})",
                        describe_rejection(rejection)
                    ),
                    None => format!("replica {replica} on node {node} ({cause})"),
                }
            })
            .collect();
        if offline.is_empty() {
            return None;
        }
        let members = self.in_sync_peers().count();
        let (remaining, required) = (members - offline.len(), self.row.effective_min_in_sync());
        let explanation = if remaining == 0 {
            "no other replica has all writes".to_owned()
        } else if remaining < required {
            format!("removing it would leave {remaining} in sync, below the minimum of {required}")
        } else {
            "its removal from the in-sync set is pending".to_owned()
        };
        Some(format!("waiting for {}: {explanation}", offline.join(" and ")))
    }
}

impl<P: Payload> Engine<P> {
    pub(super) fn is_in_sync(&self, replica: ReplicaId) -> bool {
        self.row
            .replicas
            .get(&replica)
            .is_some_and(|member| member.state == SyncState::InSync)
    }

    pub(super) fn in_sync_peers(&self) -> impl Iterator<Item = (ReplicaId, &Peer<P>)> {
        self.peers
            .iter()
            .filter(|(replica, _)| self.is_in_sync(**replica))
            .map(|(replica, peer)| (*replica, peer))
    }
}

fn describe_rejection(cause: AttachTokenRejection) -> String {
    format!("rejects the attach token: {cause}")
}
