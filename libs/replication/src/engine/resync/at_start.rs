//! Resync by a starting engine (R18), when too few in-sync replicas answer to remove the others.
//!
//! The engine does not know the divergent blocks, because it lacks the dirty maps of the absent replicas. It
//! therefore repairs nothing. It makes the target a copy of one authoritative replica, the original. What was dirty
//! on either stays dirty on the target, so any later engine can treat the target as it treats the original.

use crate::bitmap::Bitmap;
use crate::body::Payload;
use crate::engine::peer::Peer;
use crate::engine::{Command, Engine};
use crate::ids::{Milestone, ReplicaId};
use crate::time::Time;

/// The only replica that a starting engine copies from.
#[derive(Debug)]
pub(in crate::engine) struct Original {
    pub(super) replica: ReplicaId,
    /// The target inherits it, so that a rollback of the original is also detected in its copy (R11).
    pub(super) milestone: Milestone,
    /// The regions that were dirty on it or on the target, where an absent replica may have other data.
    dirty: Bitmap,
}

impl Original {
    /// Adds the dirty map of the target. An absent replica may have cleared its out-of-sync map for a write that it
    /// gave the target, and that the original never got.
    pub(super) fn add_dirty(&mut self, regions: &Bitmap) {
        if !mutation!(TargetCleanedAtStart) {
            self.dirty.or(regions);
        }
    }
}

impl<P> Peer<P> {
    fn is_intact(&self) -> bool {
        self.is_ready() && (self.is_authoritative() || mutation!(AnyOriginal))
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the original for a resync of `target`, if the engine cannot start without one.
    //= docs/dev/replication.md#R18
    pub(super) fn choose_original(&self, now: Time, target: &Peer<P>) -> Option<Original> {
        let is_blocked = self
            .in_sync_peers()
            .any(|(replica, peer)| self.is_unusable(now, peer) && !self.can_remove(now, replica));
        if !is_blocked || mutation!(NoResyncAtStart) {
            return None;
        }
        // The target may be the only evidence that the original was rolled back.
        let required = self.min_milestone().max(target.milestone.previous());
        let (replica, peer) = self
            .in_sync_peers()
            .find(|(replica, peer)| peer.is_intact() && !self.is_rolled_back(*replica, required))?;
        Some(Original {
            replica,
            milestone: peer.milestone,
            dirty: peer.dirty.clone()?,
        })
    }

    /// Returns the target and the original of the running resync, if the engine is starting.
    pub(in crate::engine) fn resync_at_start(&self) -> Option<(ReplicaId, &Original)> {
        self.peers
            .iter()
            .find_map(|(target, peer)| Some((*target, peer.resync.as_ref()?.original.as_ref()?)))
    }

    /// Returns whether a resync may read from this in-sync replica.
    pub(super) fn may_copy_from(&self, replica: ReplicaId, peer: &Peer<P>) -> bool {
        self.resync_at_start()
            .is_none_or(|(_, original)| original.replica == replica && peer.is_intact())
    }

    /// Returns whether the target must keep or get a dirty bit in one of these regions. Once the original has left
    /// the in-sync set, nothing else shows that the target may differ from the absent replica.
    pub(super) fn must_stay_dirty(&self, regions: std::ops::Range<u64>) -> bool {
        self.resync_at_start()
            .is_some_and(|(_, original)| original.dirty.any(regions))
            && !mutation!(CopyOfOriginalCleaned)
    }

    /// Aborts the resync of a starting engine whose original has disconnected. It may return without its cache.
    pub(super) fn check_original(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if !self
            .in_sync_peers()
            .any(|(replica, peer)| self.may_copy_from(replica, peer))
        {
            self.abort_resync_at_start(now, out);
        }
    }

    pub(in crate::engine) fn abort_resync_at_start(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if let Some((target, _)) = self.resync_at_start() {
            self.abort_resync(now, target, out);
        }
    }
}
