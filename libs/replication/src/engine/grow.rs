//! Online volume growth. The catalogue raises the size only after every in-sync replica has grown (G3). The
//! new range reads as zeroes on all of them, so nothing has to be copied.

use super::message::Purpose;
use super::{Command, Engine};
use crate::body::Payload;
use crate::ids::ReplicaId;
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Handles a volume row whose size has increased.
    //= docs/dev/replication.md#G3
    pub(super) fn grow(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let (regions, blocks, size) = (self.regions(), self.blocks(), self.row.size);
        // If the old end was inside a block, the rest of that block is zero on all replicas and needs no
        // repair.
        if !self.divergent.is_empty() {
            self.divergent.grow(blocks, false);
        }
        let members: Vec<ReplicaId> = self.in_sync_peers().map(|(id, _)| id).collect();
        for (replica, peer) in &mut self.peers {
            for map in peer.dirty.iter_mut().chain(&mut peer.partial_dirty) {
                if !map.is_empty() {
                    map.grow(regions, false);
                }
            }
            if let Some(info) = peer.info.as_mut().filter(|_| members.contains(replica)) {
                info.size = info.size.max(size);
            }
        }
        self.reopen_out_of_sync_replicas(now, out);
    }

    /// Reconnects all out-of-sync replicas to learn whether they have grown. A running resync restarts: it
    /// includes the new range (R11) and skips the blocks already copied.
    fn reopen_out_of_sync_replicas(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let others: Vec<ReplicaId> = self
            .peers
            .iter()
            .filter(|(replica, peer)| !self.is_in_sync(**replica) && peer.link_id().is_some())
            .map(|(replica, _)| *replica)
            .collect();
        for replica in others {
            let Some(peer) = self.peers.get_mut(&replica) else {
                continue;
            };
            peer.sent.retain(|sent| sent.purpose != Purpose::Open);
            if let Some(link) = peer.link_id() {
                out.push(Command::Disconnect { replica, link });
            }
            self.link_down(now, replica, out);
            if let Some(peer) = self.peers.get_mut(&replica) {
                peer.resync_at = now;
            }
        }
    }
}
