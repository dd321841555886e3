//! Symmetry reduction. Two states are treated as equal if they differ only in the numbering of the replicas
//! or in the slots that requests occupy in a disk queue.

use std::hash::{Hash, Hasher};

use crate::state::{ENGINES, Engine, Mask, NO_REPLICA, REPLICAS, Replica, State};

/// Hashes the canonical encoding, so that states that differ only in the numbering of the replicas are
/// merged.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        const ORDERS: [[usize; REPLICAS]; 6] =
            [[0, 1, 2], [1, 0, 2], [0, 2, 1], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
        // A replica that never stored a fence is not part of the configuration.
        let orders = if self.replicas[2].fence == 0 {
            2
        } else {
            ORDERS.len()
        };
        let canonical = ORDERS.iter().take(orders).map(|order| self.encode(*order)).min();
        hasher.write(&canonical.unwrap_or([0; LENGTH]));
    }
}

const PER_REPLICA: usize = 20;
const PER_ENGINE: usize = 39;
const LENGTH: usize = PER_REPLICA * REPLICAS + PER_ENGINE * ENGINES + 27;

/// Fixed-size output buffer for an encoded state.
struct Encoder {
    bytes: [u8; LENGTH],
    position: usize,
}

impl Encoder {
    fn put(&mut self, byte: u8) {
        self.bytes[self.position] = byte;
        self.position += 1;
    }
}

impl State {
    /// Encodes the whole state as bytes, with replica `order[0]` first.
    fn encode(&self, order: [usize; REPLICAS]) -> [u8; LENGTH] {
        let mut out = Encoder {
            bytes: [0; LENGTH],
            position: 0,
        };
        for replica in order {
            self.replicas[replica].encode(order, &mut out);
        }
        for engine in &self.engines {
            engine.encode(order, &mut out);
        }
        let catalogue = &self.catalogue;
        out.put(catalogue.epoch << 4 | catalogue.config);
        out.put(renamed(catalogue.isr, order) << 4 | renamed(catalogue.snapshot, order));
        for from in order {
            out.put(catalogue.since[from]);
        }
        out.put(u8::from(catalogue.restored) << 1 | u8::from(self.ghost.excused));
        let ghost = &self.ghost;
        for byte in [
            ghost.next,
            ghost.acked,
            ghost.max_read,
            ghost.flushed,
            ghost.client,
            ghost.last_observer,
            ghost.max_epoch,
            ghost.snapshot,
            ghost.violation as u8,
        ] {
            out.put(byte);
        }
        for remaining in ghost.budgets {
            out.put(remaining);
        }
        out.bytes
    }
}

/// Returns a mask with the replicas renumbered by `order`.
fn renamed(mask: Mask, order: [usize; REPLICAS]) -> Mask {
    (0..REPLICAS).fold(0, |out, to| out | (mask >> order[to] & 1) << to)
}

/// Returns the index of a replica after renumbering by `order`.
fn renamed_index(replica: u8, order: [usize; REPLICAS]) -> u8 {
    let found = (0..3_u8).find(|to| order[usize::from(*to)] == usize::from(replica));
    found.unwrap_or(NO_REPLICA)
}

/// Packs flags into one byte.
fn flags<const N: usize>(values: [bool; N]) -> u8 {
    values.iter().fold(0, |byte, flag| byte << 1 | u8::from(*flag))
}

impl Replica {
    fn encode(&self, order: [usize; REPLICAS], out: &mut Encoder) {
        out.put(self.fence << 4 | self.session);
        out.put(self.value);
        out.put(self.durable);
        out.put(flags([
            self.dirty,
            self.cache_intact,
            self.lease_forgotten,
            self.failed,
            self.kept_power,
        ]));
        out.put(self.loss_marker << 4 | self.config);
        out.put(renamed(self.members, order) << 4 | self.snapshot);
        for absent in order {
            let map = self.maps[absent];
            out.put(map.since << 2 | flags([map.missed, map.stored]));
        }
        // Sort the two disk slots, because their order does not matter.
        let disk = self.disk.map(|pending| {
            u16::from(flags([pending.busy, pending.orphan, pending.copy])) << 8
                | u16::from(pending.value << 5 | pending.epoch << 2 | pending.op)
        });
        for entry in [disk[0].max(disk[1]), disk[0].min(disk[1])] {
            for byte in entry.to_be_bytes() {
                out.put(byte);
            }
        }
    }
}

impl Engine {
    fn encode(&self, order: [usize; REPLICAS], out: &mut Encoder) {
        let pair = |one: Mask, other: Mask| renamed(one, order) << 4 | renamed(other, order);
        out.put((self.phase as u8) << 4 | self.epoch);
        out.put(self.config << 4 | renamed(self.isr, order));
        for replica in order {
            out.put(self.since[replica] << 2 | self.pending_view[replica]);
            out.put(self.loss[replica]);
        }
        out.put(self.client << 4 | self.snapshot_stage);
        out.put(pair(self.reached, self.changed));
        out.put(pair(self.unflushed, self.lost));
        out.put(pair(self.fault, self.clean));
        out.put(pair(self.leased, self.snapped));
        out.put(flags([
            self.inherited,
            self.awaiting_view,
            self.tracked,
            self.covered,
            self.divergent,
        ]));
        out.put(
            (self.proposal.stage as u8) << 4
                | u8::from(self.proposal.add) << 3
                | renamed(self.proposal.replicas, order),
        );
        out.put(renamed_index(self.source, order));
        for op in &self.ops {
            out.put((op.kind as u8) << 5 | op.value << 2 | flags([op.acked, op.late]));
            out.put(pair(op.awaited, op.accepted));
            out.put(renamed(op.done, order) << 1 | u8::from(op.stale));
        }
        out.put(pair(self.flush.done, self.flush.written_since));
        out.put(self.flush.covers << 2 | flags([self.flush.in_flight, self.flush.touched]));
        let sync = &self.sync;
        out.put(renamed_index(sync.target, order) << 4 | sync.stage as u8);
        out.put(flags([
            sync.needs_copy,
            sync.copied,
            sync.flushing,
            sync.touched,
            sync.stays_dirty,
        ]));
        out.put(sync.ops_to_drain << 4 | renamed(sync.clear, order));
    }
}
