//! Source selection: which replica is authoritative for divergent blocks, and which replica a copy job reads
//! from.

use super::copy::overlaps_divergent;
use crate::body::Payload;
use crate::engine::{Command, Engine, Peer};
use crate::ids::ReplicaId;
use crate::range::ByteRange;
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Returns the authoritative replica for divergent blocks, or `None` while it is offline.
    ///
    /// If the source leaves the in-sync set, another replica replaces it. This is safe because no read has
    /// returned divergent data. While a client holds acknowledgements for unflushed writes, only a replica
    /// that kept its write cache qualifies.
    //= docs/dev/replication.md#R8
    pub(in crate::engine) fn repair_source(
        &mut self,
        now: Time,
        failed: u16,
        out: &mut Vec<Command<P>>,
    ) -> Option<ReplicaId> {
        if !self.source.is_some_and(|source| self.is_usable(source, 0)) {
            self.source = self.best_source(0);
            self.mark_source_authoritative(now, out);
        }
        // A block that the source cannot read comes from another replica. The source stays the same for all
        // other blocks.
        self.source
            .filter(|source| self.is_usable(*source, failed))
            .or_else(|| self.best_source(failed))
            .filter(|source| self.peers.get(source).is_some_and(Peer::is_open))
    }

    fn is_usable(&self, replica: ReplicaId, failed: u16) -> bool {
        let peer = self.peers.get(&replica);
        peer.is_some_and(|peer| self.is_in_sync(replica) && self.may_repair_from(peer, failed))
    }

    fn best_source(&self, failed: u16) -> Option<ReplicaId> {
        self.in_sync_peers()
            .filter(|(_, peer)| self.may_repair_from(peer, failed))
            .max_by_key(|(_, peer)| peer.source_rank())
            .map(|(replica, _)| replica)
    }

    pub(in crate::engine) fn may_repair_from(&self, peer: &Peer<P>, failed: u16) -> bool {
        failed & peer.bit == 0 && self.has_acked_writes(peer)
    }

    /// Returns whether the replica has every write that was acknowledged to the current client. For an
    /// inherited client, this includes the writes of earlier epochs.
    //= docs/dev/replication.md#R8
    pub(in crate::engine) fn has_acked_writes(&self, peer: &Peer<P>) -> bool {
        mutation!(AnyHonours) || (!peer.lost_writes && (peer.is_authoritative() || !self.inherited_client))
    }

    /// Returns whether divergent blocks remain and no in-sync replica has all writes that were acknowledged
    /// to the client.
    //= docs/dev/replication.md#R8
    pub(in crate::engine) fn acked_writes_lost(&self) -> bool {
        !self.divergent.is_clear()
            && !self.in_sync_peers().any(|(_, peer)| self.has_acked_writes(peer))
            && !self.joiner_has_acked_writes()
    }

    /// Returns whether a replica whose addition is pending has all acknowledged writes. It may already be in
    /// sync, so the engine waits for the outcome (R3).
    pub(in crate::engine) fn joiner_has_acked_writes(&self) -> bool {
        let proposed = self.proposal.as_ref().and_then(|proposal| proposal.adding);
        let peer = proposed.and_then(|replica| self.peers.get(&replica));
        peer.is_some_and(|peer| self.has_acked_writes(peer)) && !mutation!(NewcomerIgnored)
    }

    /// Returns whether an in-sync replica may lack acknowledged writes. A flush would wrongly report them as
    /// durable.
    //= docs/dev/replication.md#R8
    pub(in crate::engine) fn has_unrepaired_loss(&self) -> bool {
        !self.divergent.is_clear() && !self.in_sync_peers().all(|(_, peer)| peer.is_authoritative())
    }

    pub(in crate::engine) fn any_source(
        &self,
        range: ByteRange,
        failed: u16,
        exclude: Option<ReplicaId>,
    ) -> Option<ReplicaId> {
        // Repair jobs choose their own source. Other jobs must not read divergent blocks from a replica that
        // lost writes.
        let is_valid_source =
            |peer: &Peer<P>| peer.is_authoritative() || !overlaps_divergent(&self.divergent, range);
        self.in_sync_peers()
            .filter(|(replica, peer)| is_valid_source(peer) && self.may_copy_from(*replica, peer))
            .filter(|(replica, peer)| peer.is_open() && failed & peer.bit == 0 && Some(*replica) != exclude)
            .min_by_key(|(replica, peer)| {
                (
                    self.may_be_removed(*replica),
                    peer.speed.is_slow(),
                    peer.sent.len(),
                )
            })
            .map(|(replica, _)| replica)
    }
}
