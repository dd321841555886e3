//! The node's [`ResyncQueue`], shared by the data threads. Its lock is taken only for slot requests and
//! releases, never for I/O.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use stor_host::lock;
use stor_replication::resync_queue::{ResyncQueue, ends_resync, is_slot_request};
use stor_replication::time::Time;
use stor_replication::wire::Header;

/// The resync slots of a node.
#[derive(Debug, Default)]
pub(super) struct ResyncSlots {
    queue: Mutex<ResyncQueue>,
    next_id: AtomicU64,
}

/// A connection's slot or position in the queue. Dropping it frees either.
#[derive(Debug)]
pub(super) struct Ticket {
    slots: Arc<ResyncSlots>,
    id: u64,
}

impl ResyncSlots {
    /// Sets the number of slots.
    pub(super) fn set_limit(&self, slots: usize) {
        self.queue().set_slots(slots);
    }

    /// Inspects a replica's response on the connection that owns `ticket`, and completes it if it answers a
    /// slot request. The replica has then checked that the request comes from its current engine.
    //= docs/dev/replication.md#G5
    pub(super) fn on_response(
        self: &Arc<Self>,
        now: Time,
        ticket: &mut Option<Ticket>,
        response: &mut Header,
    ) {
        if is_slot_request(response) {
            let ticket = ticket.get_or_insert_with(|| Ticket {
                slots: Arc::clone(self),
                id: self.next_id.fetch_add(1, Ordering::Relaxed),
            });
            response.offset = self.queue().request(now, ticket.id, response.length);
        } else if ends_resync(response) {
            *ticket = None;
        }
    }

    fn queue(&self) -> MutexGuard<'_, ResyncQueue> {
        lock(&self.queue)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.slots.queue().release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::{OpId, ReplicaId, View, VolumeId};
    use stor_replication::wire::{Kind, Status, flags};

    use super::*;

    #[test]
    fn slot_is_freed_by_a_join_and_by_a_closed_connection() {
        let slots = Arc::new(ResyncSlots::default());
        slots.set_limit(1);
        let respond = |ticket: &mut Option<Ticket>, kind, status| {
            let mut response = Header {
                kind,
                flags: flags::REPLY | flags::IN_SYNC,
                volume: VolumeId::default(),
                replica: ReplicaId(1),
                view: View::default(),
                op: OpId(1),
                offset: 0,
                length: 2,
                status,
            };
            slots.on_response(Time::default(), ticket, &mut response);
            response.offset
        };
        let is_granted = |ticket: &mut Option<Ticket>| respond(ticket, Kind::Ping, Status::Ok) == 0;
        let (mut first, mut second, mut third) = (None, None, None);
        respond(&mut third, Kind::Ping, Status::NotOpen);
        assert!(third.is_none(), "a rejected request must not queue");
        assert!(is_granted(&mut first) && !is_granted(&mut second) && !is_granted(&mut third));
        respond(&mut first, Kind::StoreView, Status::Ok);
        assert!(!is_granted(&mut third) && is_granted(&mut second));
        drop(second);
        assert!(is_granted(&mut third));
    }
}
