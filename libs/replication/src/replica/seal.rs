//! The seal of a replica that is closed in good order.
//!
//! Its dirty regions must stay dirty, because they may differ from the other replicas. But once their data and their
//! entries are durable, no entry is stale. The seal records that, so that the next load confirms what a crash would not.

use super::{Command, DiskAction, DiskError, NO_SESSION, Replica, Table};
use crate::body::Payload;
use crate::checksum::Mode;
use crate::time::Time;
use crate::wire::Kind;

/// What the seal waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Sealing {
    /// The replica is not closing, is sealed already, or cannot be sealed.
    #[default]
    Nothing,
    /// The end of the disk operations.
    Idleness,
    /// The flush with this number.
    Flush(u64),
    /// The write-back of the table.
    Table,
}

impl<P: Payload> Replica<P> {
    //= docs/dev/replication.md#K3
    pub(super) fn poll_seal(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let is_needed = self.superblock.checksums != Mode::Off && self.maps.dirty_count() > 0;
        if !is_needed || self.superblock.failed || self.superblock.is_sealed {
            self.sealing = Sealing::Nothing;
        }
        match self.sealing {
            Sealing::Idleness if self.session.is_none() && self.disk.is_empty() => {
                self.sealing = Sealing::Flush(self.next_disk);
                self.disk_action(
                    now,
                    NO_SESSION,
                    self.own_header(Kind::Flush),
                    DiskAction::Flush,
                    out,
                );
            }
            Sealing::Table
                if self.checksums.table.as_ref().is_some_and(Table::is_stored)
                    && self.maps.store_table_maps()
                    && self.maps.stored(self.maps.generation()) =>
            {
                (self.sealing, self.superblock.is_sealed) = (Sealing::Nothing, true);
                self.maps.touch_superblock();
                self.store_pages(now, out);
            }
            _ => {}
        }
    }

    /// Notes the end of any disk operation.
    pub(super) fn advance_seal(&mut self, op: u64, error: Option<&DiskError>) {
        if self.sealing == Sealing::Flush(op) {
            self.sealing = if error.is_none() {
                Sealing::Table
            } else {
                Sealing::Nothing
            };
        }
    }

    /// Must be durable before a promise, and so before any write.
    pub(super) fn break_seal(&mut self) {
        self.sealing = Sealing::Nothing;
        if std::mem::take(&mut self.superblock.is_sealed) {
            self.maps.overwrite_superblock();
        }
    }
}
