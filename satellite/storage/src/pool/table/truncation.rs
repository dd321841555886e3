//! Keeps what remains of a truncated snapshot replica. It may have the only good copy of a sector.

use std::fs::File;
use std::io;

use stor_replication::range::{ByteRange, REGION, SECTOR};

use super::reader::TableReader;
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::store::ReplicaStore;

/// The most sectors that are repaired one by one. With more missing, the snapshot replica is rebuilt.
const MAX_MISSING_SECTORS: usize = 1 << 18;

/// Gives a file its `size` again, if its table rejects the zeroes in place of the missing data. Those sectors are then
/// damaged, and are repaired like any other. Returns whether it has done so.
pub(in crate::pool) fn extend(store: &ReplicaStore, key: SnapshotReplicaKey, size: u64) -> io::Result<bool> {
    let file = File::options().write(true).open(store.snapshot_path(key))?;
    let end = file.metadata()?.len() / SECTOR * SECTOR;
    let from = |offset: u64| ByteRange::new(offset, size.saturating_sub(offset));
    let covers =
        |table: &TableReader| table.size >= size && !table.maps.unconfirmed.any(from(end).units(REGION));
    let Some(table) =
        TableReader::open(store, key)?.filter(|table| (1..size).contains(&end) && covers(table))
    else {
        return Ok(false);
    };
    let next = |offset: &u64| table.first_data(from(offset + SECTOR));
    let missing: Vec<u64> = std::iter::successors(table.first_data(from(end)), next)
        .take(MAX_MISSING_SECTORS + 1)
        .collect();
    if missing.len() > MAX_MISSING_SECTORS {
        return Ok(false);
    }
    file.set_len(size)?;
    file.sync_all()?;
    for (index, offset) in missing.into_iter().enumerate() {
        // The pool counts one error.
        store.note_damage(key, offset, index > 0);
    }
    Ok(true)
}
