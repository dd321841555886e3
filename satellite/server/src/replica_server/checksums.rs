//! The driver's part of a replica's checksums: space for the table, its copy for a snapshot, and error counts.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use stor_replication::checksum::Mode;
use stor_replication::ids::SnapshotId;
use stor_replication::replica::{ChecksumStatus, Event, FrozenTable, Replica};
use stor_replication::time::Time;
use stor_satellite_network::payload::Data;

use super::blocking::TaskResult;
use super::event_loop::{Key, Loop, Slot};
use super::replica::Served;

/// The checksum state of a served replica, outside its state machine.
#[derive(Debug)]
pub(super) struct Checksums {
    /// The volume size for which the metadata has room for a table, or zero. It stays when checksums are turned off,
    /// because a new reservation would erase maps that the state machine may still be using.
    pub(super) reserved: u64,
    /// Why checksums cannot be turned on; empty if they can.
    pub(super) error: String,
    /// The status after the last step.
    pub(super) status: ChecksumStatus,
    /// The table and the replica's size for each queued snapshot operation.
    pub(super) frozen: BTreeMap<u64, (FrozenTable, u64)>,
}

impl Checksums {
    pub(super) fn new(core: &Replica<Data>) -> Self {
        let status = core.checksum_status();
        let reserved = if status.mode == Mode::Off { 0 } else { core.size() };
        Self {
            reserved,
            error: String::new(),
            status,
            frozen: BTreeMap::new(),
        }
    }
}

impl Served {
    /// Counts and logs what the last step has found. Returns whether the status has changed.
    pub(super) fn update_checksum_status(&mut self, now: Time) -> bool {
        let new = self.core().checksum_status();
        if new == self.checksums.status {
            return false;
        }
        let old = std::mem::replace(&mut self.checksums.status, new);
        let (volume, replica) = (self.spec.volume, self.spec.replica);
        let (store, mut errors) = (&self.spec.store, new.errors - old.errors);
        if errors > 0 {
            errors = errors.saturating_sub(store.note_replica_damage(volume, self.core().damaged_sectors()));
        }
        store.count_checksum_errors(errors, new.repaired - old.repaired);
        if new.errors > old.errors && self.failures.admit(now.0, "checksum").is_some() {
            let (data, offset) = (self.spec.data.display(), new.last_error_offset);
            tracing::warn!(%volume, %replica, %data, offset, total = new.errors, "a sector does not match its checksum");
        }
        if new.damaged_table_pages > old.damaged_table_pages && self.failures.admit(now.0, "table").is_some()
        {
            let total = new.damaged_table_pages;
            tracing::warn!(%volume, %replica, total, "a page of the checksum table is damaged; it is replaced");
        }
        if new.mode != old.mode {
            tracing::info!(%volume, %replica, mode = ?new.mode, "checksum mode changed");
        }
        true
    }

    /// Records that the metadata has room for the table of `size` bytes.
    pub(super) fn table_reserved(&mut self, size: u64) {
        self.checksums.reserved = size;
        Arc::make_mut(&mut self.files).table_reserved(size);
    }
}

impl Loop<'_> {
    /// Turns a replica's checksums on or off as desired. The first time, it reserves space for the table.
    pub(super) fn apply_checksums(&mut self, key: Key) {
        let wanted = self.wanted.get(&key).and_then(|spec| spec.checksums);
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        if wanted != Some(true) || served.checksums.reserved > 0 {
            served.checksums.error.clear();
            if let Some(wanted) = wanted.filter(|_| !served.closing) {
                self.step(key, Event::Checksums(wanted));
            }
            return;
        }
        if served.growing || served.closing {
            return;
        }
        served.growing = true;
        served.pending += 1;
        let (spec, size, files) = (
            served.spec.clone(),
            served.core().superblock().size,
            Arc::clone(&served.files),
        );
        self.spawn_task(
            key,
            move || {
                // Extending the file would hide a truncation.
                let intact = files.check(size).map_err(io::Error::other);
                TaskResult::TableReserved(
                    size,
                    intact.and_then(|()| spec.store.reserve_table(&spec, 0, size)),
                )
            },
            move |error| TaskResult::TableReserved(size, Err(error)),
        );
    }

    pub(super) fn reservation_finished(&mut self, key: Key, size: u64, outcome: io::Result<()>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.growing = false;
        served.pending -= 1;
        self.changed.insert(key);
        match outcome {
            Ok(()) => {
                served.table_reserved(size);
                self.apply_checksums(key);
            }
            // Retried after the next pool scan.
            Err(error) => {
                let error = format!(
                    "cannot extend {} for the checksum table: {error}",
                    served.spec.meta.display()
                );
                if served.checksums.error != error {
                    tracing::warn!(volume = %key.0, replica = %key.1, error, "cannot turn checksums on");
                }
                served.checksums.error = error;
            }
        }
        self.grow_if_wanted(key);
    }

    /// Starts to copy the table for a new snapshot replica. The replica stays open until that has ended.
    pub(super) fn copy_table(&mut self, key: Key, snapshot: SnapshotId, (frozen, size): (FrozenTable, u64)) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let Some(meta) = self
            .reactor
            .descriptor(served.meta)
            .map(|fd| fd.try_clone_to_owned())
        else {
            return;
        };
        served.pending += 1;
        let copy = served.spec.store.begin_table_copy((key.0, snapshot, key.1));
        self.spawn_task(
            key,
            move || TaskResult::TableCopied(snapshot, meta.and_then(|meta| copy.run(frozen, meta, size))),
            move |error| TaskResult::TableCopied(snapshot, Err(error)),
        );
    }
}
