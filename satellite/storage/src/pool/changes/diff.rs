//! Changed-block tracking for backups: finds the non-zero blocks of a snapshot replica, or the blocks that
//! differ between two snapshot replicas.
//!
//! Only the ranges in the [change map](super) are read, and only where the checksums do not already differ. So the
//! result is exact, and its cost follows the amount of change. These functions block on disk I/O.

use std::io;
use std::time::{Duration, Instant};

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::UNIT;

use super::cache::{ChangeMapCache, Query};
use crate::pool::checked::is_damage;
use crate::pool::data::ReplicaData;
use crate::pool::staged::Base;

/// Time limit of one scan. When it is reached, the scan returns the offset to resume from.
const SCAN_TIME_LIMIT: Duration = Duration::from_secs(3);
/// A scan stops once it has found this many extents.
const MAX_EXTENTS: usize = 8192;
/// Length of the range that is looked up in the change map in one step.
const STRIDE: u64 = 256 << 20;
/// Maximum length of one read.
const MAX_READ_BYTES: u64 = 1 << 20;

/// The result of one scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangedExtents {
    /// The changed extents, sorted by offset and aligned to blocks. Adjacent extents are merged.
    pub extents: Vec<ByteRange>,
    /// The offset at which the next scan resumes. All changes before it have been reported.
    pub next: u64,
}

/// Scans a snapshot of `size` bytes from offset `from` for blocks that differ from the base, or for non-zero
/// blocks if there is no base. The base is treated as zeroes beyond its end.
pub fn find(maps: &ChangeMapCache, query: &Query, from: u64, size: u64) -> io::Result<ChangedExtents> {
    let map = maps.get(query)?;
    let snapshot = query.store.open_snapshot(query.snapshot)?;
    let base = match query.base {
        None => None,
        Some(Base::Snapshot(key)) => Some(query.store.open_snapshot(key)?),
        Some(Base::Replica(..)) => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let (started, first) = (Instant::now(), from - from % UNIT);
    // Every scan makes progress, however slow the pool is.
    let is_done = |found: &ChangedExtents| {
        found.next > first && (found.extents.len() >= MAX_EXTENTS || started.elapsed() >= SCAN_TIME_LIMIT)
    };
    let mut found = ChangedExtents {
        extents: Vec::new(),
        next: first,
    };
    while found.next < size && !is_done(&found) {
        let stride = ByteRange::new(found.next, STRIDE.min(size - found.next));
        for range in map.ranges(stride)? {
            found.next = found.next.max(range.offset - range.offset % UNIT);
            let end = range.end().next_multiple_of(UNIT).min(size);
            while found.next < end {
                if is_done(&found) {
                    return Ok(found);
                }
                let window = ByteRange::new(found.next, MAX_READ_BYTES.min(end - found.next));
                compare(&snapshot, base.as_ref(), window, &mut found)?;
                found.next = window.end();
            }
        }
        found.next = stride.end();
    }
    Ok(found)
}

/// Adds the blocks of `window` that differ to `found`.
fn compare(
    snapshot: &ReplicaData,
    base: Option<&ReplicaData>,
    window: ByteRange,
    found: &mut ChangedExtents,
) -> io::Result<()> {
    let known = match (snapshot.sealed_table(), base.map(ReplicaData::sealed_table)) {
        (None, _) | (_, Some(None)) => Vec::new(),
        (Some(table), base) => table.differences(base.flatten(), window),
    };
    let differs = |unit: &u64| known.iter().any(|range| range.units(UNIT).contains(unit));
    let units: Vec<u64> = window.units(UNIT).collect();
    for run in units.chunk_by(|one, next| differs(one) == differs(next)) {
        let Some(first) = run.first() else { continue };
        let offset = first * UNIT;
        let part = ByteRange::new(offset, (run.len() as u64 * UNIT).min(window.end() - offset));
        if differs(first) {
            found.add(part);
            continue;
        }
        match compare_data(snapshot, base, part, found) {
            // The caller reads the part, possibly from another node.
            Err(error) if is_damage(&error) => found.add(part),
            result => result?,
        }
    }
    Ok(())
}

fn compare_data(
    snapshot: &ReplicaData,
    base: Option<&ReplicaData>,
    window: ByteRange,
    found: &mut ChangedExtents,
) -> io::Result<()> {
    let new = snapshot.read(window)?;
    let mut old = vec![0; new.len()];
    if let Some(base) = base.filter(|base| base.size > window.offset) {
        let len = window.len.min(base.size - window.offset);
        old = base.read(ByteRange::new(window.offset, len))?;
        old.resize(new.len(), 0);
    }
    let unit = usize::try_from(UNIT).map_err(io::Error::other)?;
    for (index, (new, old)) in window.units(UNIT).zip(new.chunks(unit).zip(old.chunks(unit))) {
        if new != old {
            found.add(ByteRange::new(index * UNIT, new.len() as u64));
        }
    }
    Ok(())
}

impl ChangedExtents {
    fn add(&mut self, extent: ByteRange) {
        match self.extents.last_mut() {
            Some(last) if last.end() == extent.offset => last.len += extent.len,
            _ => self.extents.push(extent),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;
    use std::path::Path;

    use super::*;
    use crate::pool::changes::tests::key;
    use crate::pool::store::ReplicaStore;

    const SIZE: u64 = 40 << 20;

    fn create_snapshot(dir: &Path, number: u128, size: u64, data: &[(u64, usize, u8)]) -> Query {
        let store = ReplicaStore::directory(dir.to_owned());
        let path = store.snapshot_path(key(number));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = File::create(&path).unwrap();
        file.set_len(size).unwrap();
        for (at, len, byte) in data {
            file.write_all_at(&vec![*byte; *len], *at).unwrap();
        }
        file.sync_all().unwrap();
        Query {
            store,
            snapshot: key(number),
            base: None,
            base_size: 0,
        }
    }

    fn scan_all(snapshot: &Query, base: Option<&Query>) -> Vec<(u64, u64)> {
        let query = Query {
            base: base.map(|base| Base::Snapshot(base.snapshot)),
            ..snapshot.clone()
        };
        let found = find(&ChangeMapCache::default(), &query, 0, SIZE).unwrap();
        assert_eq!(found.next, SIZE);
        found.extents.iter().map(|part| (part.offset, part.len)).collect()
    }

    #[test]
    fn reports_exactly_the_written_blocks() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let old = create_snapshot(
            dir.path(),
            1,
            SIZE,
            &[(0, 4096, 1), (8 << 20, 1 << 20, 2), (20 << 20, 4096, 3)],
        );
        assert_eq!(
            scan_all(&old, None),
            [(0, UNIT), (8 << 20, 1 << 20), (20 << 20, UNIT)]
        );
        // The first extent is unchanged, the second partly overwritten, the third discarded and the last new.
        let new = create_snapshot(
            dir.path(),
            2,
            SIZE,
            &[
                (0, 4096, 1),
                (8 << 20, 1 << 20, 2),
                ((8 << 20) + 70_000, 10, 9),
                (SIZE - 4096, 4096, 4),
            ],
        );
        let changed = [((8 << 20) + UNIT, UNIT), (20 << 20, UNIT), (SIZE - UNIT, UNIT)];
        assert_eq!(scan_all(&new, Some(&old)), changed);
        assert_eq!(scan_all(&new, Some(&new)), []);
    }

    #[test]
    fn reports_data_beyond_the_end_of_a_smaller_base() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let old = create_snapshot(dir.path(), 1, 10 << 20, &[(1 << 20, 4096, 1)]);
        let new = create_snapshot(dir.path(), 2, SIZE, &[(1 << 20, 4096, 1), (12 << 20, 4096, 1)]);
        assert_eq!(scan_all(&new, Some(&old)), [(12 << 20, UNIT)]);
    }

    #[test]
    fn scan_can_start_at_any_offset() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let snapshot = create_snapshot(dir.path(), 1, SIZE, &[(0, 4096, 1), (8 << 20, 4096, 2)]);
        let rest = find(&ChangeMapCache::default(), &snapshot, 5000 + UNIT, SIZE).unwrap();
        assert_eq!(rest.extents, [ByteRange::new(8 << 20, UNIT)]);
        assert_eq!(
            find(&ChangeMapCache::default(), &snapshot, SIZE, SIZE).unwrap(),
            ChangedExtents {
                extents: Vec::new(),
                next: SIZE
            }
        );
    }
}
