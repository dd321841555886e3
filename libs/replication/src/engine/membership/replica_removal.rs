//! Planned replica removal. The catalogue marks a replica, and the engine proposes its removal once that is
//! safe.
//!
//! Unlike the removal of an offline replica, this is never forced. It waits until no block is divergent,
//! every remaining in-sync replica is connected and authoritative, and one of them has just completed a disk
//! operation. The removal also deletes the replica from the row. Until then it is a normal in-sync replica,
//! for example when the others go offline.

use crate::body::Payload;
use crate::engine::{Command, Engine, Phase};
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::volume_row::EjectReason;

impl<P: Payload> Engine<P> {
    /// Proposes the removal of the replicas that are marked for it, if that is safe now.
    //= docs/dev/replication.md#G2
    pub(in crate::engine) fn remove_marked_replicas(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.phase != Phase::Active || !self.divergent.is_clear() || self.snapshots.holds_writes() {
            return;
        }
        let is_marked =
            |replica: ReplicaId| self.row.replicas.get(&replica).is_some_and(|m| m.pending_removal);
        let to_remove: Vec<ReplicaId> = self
            .in_sync_peers()
            .map(|(id, _)| id)
            .filter(|id| is_marked(*id))
            .collect();
        let stay = || self.in_sync_peers().filter(|(id, _)| !is_marked(*id));
        let healthy = stay().all(|(_, peer)| peer.is_ready() && peer.is_authoritative());
        if to_remove.is_empty()
            || (!healthy && !mutation!(LeavesAtOnce))
            || stay().count() < self.row.effective_min_in_sync()
        {
            return;
        }
        if !self.confirm_healthy_disk(now, |replica, _| !to_remove.contains(&replica), out) {
            return;
        }
        let members = to_remove
            .into_iter()
            .map(|id| (id, EjectReason::Operator))
            .collect();
        self.propose_removal(now, members, true, out);
    }
}
