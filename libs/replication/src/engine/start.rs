//! Engine startup: collects the promises and dirty maps, determines the divergent regions, and chooses the
//! repair source.

use super::message::{Message, Purpose};
use super::{Command, Engine, FailReason, Phase};
use crate::bitmap::Bitmap;
use crate::body::Payload;
use crate::ids::{Loss, OpId, ReplicaId};
use crate::range::{BLOCK, REGION};
use crate::time::Time;
use crate::volume_row::SyncState;
use crate::wire::payloads::Info;
use crate::wire::{DIRTY_MAP, Kind};

impl<P: Payload> Engine<P> {
    pub(super) fn regions(&self) -> u64 {
        self.row.size.div_ceil(REGION)
    }

    pub(super) fn blocks(&self) -> u64 {
        self.row.size.div_ceil(BLOCK)
    }

    /// Returns whether the state reported by an in-sync replica matches the catalogue and the other replicas.
    /// A superblock from before the replica joined, or one without the latest milestones, means that the disk
    /// was restored from a backup or rolled back.
    pub(super) fn matches_catalogue(&self, replica: ReplicaId, info: &Info) -> bool {
        let joined = self.row.replicas.get(&replica).and_then(|member| member.joined);
        let knows_membership =
            info.in_sync && joined.is_some_and(|joined| info.stored.config.next() >= joined);
        (knows_membership || self.row.is_revived(replica))
            && info.lineage == self.row.lineage
            && info.size >= self.row.size
            && !self.is_rolled_back(replica, self.min_milestone())
    }

    /// Requests the dirty map of an in-sync replica, starting at word `from`.
    pub(super) fn request_dirty_map(
        &mut self,
        now: Time,
        replica: ReplicaId,
        from: u64,
        out: &mut Vec<Command<P>>,
    ) {
        let message = Message {
            offset: from,
            length: DIRTY_MAP,
            ..Message::plain(Kind::GetMap)
        };
        self.send(now, replica, message, Purpose::DirtyMap(from), out);
    }

    pub(super) fn on_dirty_map_page(
        &mut self,
        now: Time,
        replica: ReplicaId,
        from: u64,
        words: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let regions = self.regions();
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let map = peer.partial_dirty.get_or_insert_with(|| Bitmap::new(regions));
        map.or_bytes(from, words);
        let next = from + words.len() as u64 / 8;
        if words.is_empty() || next >= regions.div_ceil(64) {
            let map = peer.partial_dirty.take().unwrap_or_default();
            self.set_dirty(now, replica, map, out);
        } else {
            self.request_dirty_map(now, replica, next, out);
        }
    }

    /// Records the complete dirty map of an in-sync replica, which makes the replica ready.
    pub(super) fn set_dirty(
        &mut self,
        now: Time,
        replica: ReplicaId,
        map: Bitmap,
        out: &mut Vec<Command<P>>,
    ) {
        if self.phase_serves() {
            for region in map.iter() {
                self.tracker.mark(now, region);
            }
        }
        if let Some(peer) = self.peers.get_mut(&replica) {
            peer.dirty = Some(map);
        }
        self.issue_waiting_reads(now, out);
        self.needs_advance = true;
    }

    /// Starts serving once every in-sync replica has promised and its dirty map is known (R5, R8).
    pub(super) fn start_when_ready(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if !self.is_starting()
            || self.proposal.is_some()
            || self.in_sync_peers().next().is_none()
            || !self.in_sync_peers().all(|(_, p)| p.is_ready())
        {
            return;
        }
        if self.reject_rolled_back(now, out) {
            return;
        }
        // The repair may choose another source than the original of that resync, and does not write to its target.
        if !mutation!(ResyncOutlivesStart) {
            self.abort_resync_at_start(now, out);
        }
        self.milestones.last = self.highest_milestone();
        let mut dirty = Bitmap::new(self.regions());
        for map in self.in_sync_peers().filter_map(|(_, peer)| peer.dirty.as_ref()) {
            dirty.or(map);
        }
        //= docs/dev/replication.md#R8
        if !dirty.is_clear() {
            let source = self.in_sync_peers().max_by_key(|(_, peer)| peer.source_rank());
            if self.inherited_client
                && !mutation!(LossServed)
                && !source.is_some_and(|(_, peer)| peer.is_authoritative())
            {
                return self.fail(FailReason::CacheLost, out);
            }
            let oldest = source
                .and_then(|(_, peer)| peer.info.as_ref())
                .map(|info| info.loss);
            self.source = source.map(|(id, _)| id);
            //= docs/dev/replication.md#K6
            if let Some(oldest) = oldest.filter(|loss| loss.epoch == self.epoch) {
                self.common_losses = oldest..Loss {
                    op: OpId(self.next_op),
                    ..oldest
                };
            }
            for region in dirty.iter() {
                self.tracker.mark(now, region);
            }
            let members: Vec<ReplicaId> = self.in_sync_peers().map(|(id, _)| id).collect();
            for replica in members {
                if let Some(peer) = self.peers.get_mut(&replica) {
                    peer.assume_unflushed();
                }
            }
        }
        self.divergent = dirty.regions_to_blocks(self.blocks());
        if mutation!(NoRepair) {
            self.divergent = Bitmap::new(self.blocks());
        }
        self.phase = Phase::Active;
        self.mark_source_authoritative(now, out);
    }

    /// Handles the lost write cache of a replica that cannot be removed (R16). As after an unclean shutdown,
    /// every region that is not known to be durable becomes divergent and is repaired from a replica that has
    /// the data.
    //= docs/dev/replication.md#R9
    pub(super) fn on_cache_lost(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let mut regions = Bitmap::new(self.regions());
        for region in self.tracker.regions() {
            regions.set(region);
        }
        if self.divergent.is_empty() {
            self.divergent = Bitmap::new(self.blocks());
        }
        self.divergent.or(&regions.regions_to_blocks(self.blocks()));
        self.copies
            .values_mut()
            .for_each(|job| job.invalidated = !mutation!(CopyNotInvalidated));
        self.source = None;
        if !mutation!(WritesNotRecalled) {
            self.resend_lost_writes(now, replica, out);
        }
        self.repair_at = now;
        self.needs_advance = true;
        if !mutation!(FlushNotRecalled) {
            self.restart_flushes(now, out);
        }
    }

    /// Clears the divergent blocks if only one in-sync replica remains, because it cannot differ from itself.
    pub(super) fn clear_divergent_when_alone(&mut self) {
        let members = self
            .row
            .replicas
            .values()
            .filter(|member| member.state == SyncState::InSync)
            .count();
        if members <= 1 && !self.divergent.is_clear() && !self.acked_writes_lost() {
            self.divergent = Bitmap::new(self.blocks());
            self.priority_blocks.clear();
        }
    }
}
