//! Writes of a first resync that share blocks with a relative: the image of a clone, or another clone of that image.
//!
//! A clone that moves to another pool would otherwise get its own copy of the image. The engine sends all data as usual,
//! and the replica ends up with exactly that data, whatever the relative holds.

use std::collections::BTreeMap;
use std::io;

use stor_replication::pool_queue::{Class, Lane, Request, Transfer};
use stor_replication::range::ByteRange;
use stor_replication::replica::{DiskAction, Event};
use stor_satellite_network::payload::Data;

use super::blocking::TaskResult;
use super::event_loop::{ForReplica, Key, Loop, Slot};
use super::replica::Served;

/// Maximum number of these writes of one replica that run at a time, each on a thread.
const MAX_RUNNING: usize = 4;

/// The shared writes of a replica, by operation. The engine's window limits their number.
#[derive(Debug, Default)]
pub(super) struct SharedWrites {
    pub(super) queued: BTreeMap<u64, (ByteRange, Data)>,
    running: BTreeMap<u64, (ByteRange, Data)>,
}

impl Served {
    /// Whether the write `op` belongs to a resync that has a relative.
    pub(super) fn shares_write(&self, op: u64) -> bool {
        self.spec.relative.is_some()
            && self.core().class_of(op) == Class::Rebuild
            && !self.core().superblock().in_sync.contains(&self.spec.replica)
    }
}

impl Loop<'_> {
    /// Starts a replica's queued shared writes.
    pub(super) fn start_shared_writes(&mut self, key: Key) {
        while let Some(Slot::Served(served)) = self.slots.get_mut(&key)
            && served.shared_writes.running.len() < MAX_RUNNING
            && let Some((op, (range, data))) = served.shared_writes.queued.pop_first()
        {
            let Some(relative) = served.spec.relative.clone() else {
                let (write, mut tokens) = (
                    DiskAction::Write {
                        range,
                        data,
                        fua: false,
                    },
                    ForReplica(&mut self.pending, key),
                );
                served.begin(op, write, &mut self.reactor, &self.pool, &mut tokens);
                continue;
            };
            let (file, bytes) = (served.data.duplicate(&mut self.reactor), data.bytes().to_vec());
            served.shared_writes.running.insert(op, (range, data));
            let queue = served.spec.store.queue().clone();
            let request = Request {
                volume: key.0,
                class: Class::Rebuild,
                lane: Lane::Data,
                bytes: range.len,
                is_timed: false,
                is_client_write: false,
                transfer: Some(Transfer::Write),
            };
            let write = move || file?.write_sharing(&relative, range, &bytes);
            self.spawn_task(
                key,
                move || TaskResult::WriteShared(op, queue.run(request, write)),
                move |error| TaskResult::WriteShared(op, Err(error)),
            );
        }
    }

    /// Completes a shared write. One that has failed is repeated as an ordinary write, which reports a fault of the disk.
    pub(super) fn shared_write_finished(&mut self, key: Key, op: u64, outcome: io::Result<()>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let write = served.shared_writes.running.remove(&op);
        if let Err(error) = outcome {
            tracing::debug!(volume = %key.0, replica = %key.1, %error, "the resync stops sharing blocks");
            served.spec.relative = None;
            served.shared_writes.queued.extend(write.map(|write| (op, write)));
        } else {
            served.pending -= 1;
            self.step(key, Event::DiskDone { op, result: Ok(None) });
        }
        self.start_shared_writes(key);
    }
}
