//! Clearing of dirty bits: declares a region clean once it is idle and flushed on all in-sync replicas (R7).

use std::time::Duration;

use crate::body::{Body, Payload};
use crate::engine::message::{Message, Purpose};
use crate::engine::{Command, Engine, Phase};
use crate::ids::ReplicaId;
use crate::range::{ByteRange, REGION};
use crate::time::Time;
use crate::wire::Kind;

/// Interval between checks for clean regions, which batches the `Clean` messages.
const CLEAN_INTERVAL: Duration = Duration::from_secs(1);

impl<P: Payload> Engine<P> {
    //= docs/dev/replication.md#R7
    pub(in crate::engine) fn poll_dirty_regions(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.phase != Phase::Active || self.tracker.is_empty() || now < self.clean_at {
            return;
        }
        self.clean_at = now + CLEAN_INTERVAL;
        if self.awaiting_view || !self.in_sync_peers().all(|(_, peer)| peer.is_ready()) {
            return;
        }
        let (idle, needs_flush) = self.tracker.idle(now);
        let consistent = |region: &u64| {
            mutation!(CleanDivergent)
                || !self
                    .divergent
                    .any(ByteRange::new(region * REGION, REGION).blocks())
        };
        let clean: Vec<u64> = idle.into_iter().filter(consistent).collect();
        let members: Vec<ReplicaId> = self.in_sync_peers().map(|(replica, _)| replica).collect();
        for chunk in clean.chunks(16 << 10) {
            let bytes: Vec<u8> = chunk
                .iter()
                .flat_map(|region| u32::try_from(*region).unwrap_or(u32::MAX).to_le_bytes())
                .collect();
            for replica in &members {
                let message = Message {
                    body: Body::Bytes(bytes.clone()),
                    ..Message::plain(Kind::Clean)
                };
                self.send(now, *replica, message, Purpose::Ping, out);
            }
            for region in chunk {
                self.tracker.remove(*region);
            }
        }
        if needs_flush && !self.has_internal_io() {
            self.internal_flush(now, out);
        }
    }
}
