//! The target of a snapshot rebuild: a file or thin volume with a temporary name. Where possible, it starts
//! as a clone of other data of the same volume. It gets its final name once it matches the source and is
//! durable.

use std::io;

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, Target};
use stor_satellite_control::failpoint;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::{Base, Staged};
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::snapshot_reader::Gap;

const NOT_STARTED: &str = "the rebuild has not been started";

/// A snapshot replica that is being rebuilt.
#[derive(Debug)]
pub(super) struct RebuildTarget {
    store: ReplicaStore,
    key: SnapshotReplicaKey,
    size: u64,
    bases: Vec<Base>,
    staged: Option<Staged>,
    /// A flush failed. The data reads back as written, but may exist only in memory.
    tainted: bool,
    pub(super) checksums: bool,
}

impl RebuildTarget {
    /// Describes the target for a snapshot of `size` bytes, without any I/O. `tainted` says that a flush
    /// failed in the previous attempt.
    pub(super) fn new(
        store: &ReplicaStore,
        key: SnapshotReplicaKey,
        size: u64,
        bases: Vec<Base>,
        tainted: bool,
        checksums: bool,
    ) -> Self {
        Self {
            store: store.clone(),
            key,
            size,
            bases,
            staged: None,
            tainted,
            checksums,
        }
    }

    /// Returns whether the existing data must be discarded because a flush failed.
    pub(super) fn is_tainted(&self) -> bool {
        self.tainted
    }

    /// Creates the file or thin volume to write to, or reuses the data of an earlier attempt unless it is
    /// tainted.
    pub(super) fn begin(&mut self) -> Result<(), String> {
        // An open thin volume cannot be removed.
        self.staged = None;
        self.staged = Some(self.store.stage_snapshot(
            self.key,
            self.size,
            &self.bases,
            self.tainted,
            self.checksums,
        )?);
        self.tainted = false;
        Ok(())
    }

    /// Records that a sector was copied although it is not known to be right, so that the table does not vouch for it.
    pub(super) fn mark(&self, offset: u64, gap: Gap) -> io::Result<()> {
        if gap == Gap::Unverified {
            self.store
                .findings(self.key, |findings| findings.unconfirmed = true);
            return self.content()?.mark_unverified(offset);
        }
        if self.content()?.mark_damaged(offset)? {
            self.store.note_damage(self.key, offset, true);
        }
        Ok(())
    }

    /// See [`Staged::base`].
    pub(super) fn base(&self) -> Option<Base> {
        self.staged.as_ref()?.base
    }

    pub(super) fn content(&self) -> io::Result<&ReplicaData> {
        let staged = self
            .staged
            .as_ref()
            .ok_or_else(|| io::Error::other(NOT_STARTED))?;
        Ok(&staged.data)
    }
}

//= docs/dev/replication.md#S6
impl Target<Vec<u8>> for RebuildTarget {
    type Error = String;

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, String> {
        let found = self.content().and_then(|content| content.digests(range));
        found.map_err(|error| error.to_string())
    }

    // The rebuild's own writes may be missed. They go only where the source has data, which is never skipped.
    fn skip_hole(&mut self, offset: u64) -> Result<u64, String> {
        let end = self.content().map(|content| content.skip_hole(offset));
        end.map_err(|error| error.to_string())
    }

    fn write(&mut self, range: ByteRange, data: Vec<u8>) -> Result<(), String> {
        let written = self.content().and_then(|content| content.replace(range, &data));
        failpoint::point("recopy-written");
        written.map_err(|error| error.to_string())
    }

    fn free(&mut self, range: ByteRange) -> Result<(), String> {
        let freed = self.content().and_then(|content| content.free(range));
        freed.map_err(|error| error.to_string())
    }

    fn flush(&mut self) -> Result<(), String> {
        let flushed = self
            .content()
            .and_then(|content| content.flush().and_then(|()| content.seal()));
        failpoint::point("recopy-flushed");
        self.tainted |= flushed.is_err();
        flushed.map_err(|error| error.to_string())
    }

    fn discard(&mut self) -> Result<(), String> {
        self.tainted = true;
        self.begin()
    }

    fn publish(&mut self) -> Result<(), String> {
        let staged = self.staged.take().ok_or(NOT_STARTED)?;
        self.store.publish_snapshot(self.key, staged)
    }
}
