//! Changed-block tracking for backups: finds the non-zero blocks of a snapshot replica, or the blocks that
//! differ between two snapshot replicas.
//!
//! These functions block on disk I/O.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, UNIT};

use super::reader::SnapshotFile;
use super::rebuild::server::MAX_REQUEST_BYTES;

/// Time limit of one scan. When it is reached, the scan returns the offset to resume from.
const SCAN_TIME_LIMIT: Duration = Duration::from_secs(3);
/// A scan stops once it has found this many extents.
const MAX_EXTENTS: usize = 8192;
/// Length of the range that is searched for data in one step. A range without data is skipped entirely.
const STRIDE: u64 = 1 << 30;

/// The result of one scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ChangedExtents {
    /// The changed extents, sorted by offset and aligned to blocks. Adjacent extents are merged.
    pub(crate) extents: Vec<ByteRange>,
    /// The offset at which the next scan resumes. All changes before it have been reported.
    pub(crate) next: u64,
}

/// Scans `snapshot` from offset `from` for blocks that differ from `base`, or for non-zero blocks if there is
/// no base. The base is treated as zeroes beyond its end.
pub(crate) fn find(snapshot: &Path, base: Option<&Path>, from: u64, size: u64) -> io::Result<ChangedExtents> {
    let (started, snapshot) = (Instant::now(), SnapshotFile::open(snapshot)?);
    let base = base.map(SnapshotFile::open).transpose()?;
    let mut found = ChangedExtents {
        extents: Vec::new(),
        next: from - from % UNIT,
    };
    while found.next < size && found.extents.len() < MAX_EXTENTS && started.elapsed() < SCAN_TIME_LIMIT {
        let stride = ByteRange::new(found.next, STRIDE.min(size - found.next));
        let Some(data) = first_data(&snapshot, base.as_ref(), stride) else {
            found.next = stride.end();
            continue;
        };
        let window = ByteRange::new(data, MAX_REQUEST_BYTES.min(size - data));
        let (new, old) = (
            snapshot.digests(window)?,
            base.as_ref().map(|base| base_digests(base, window)).transpose()?,
        );
        for (index, digest) in new.iter().enumerate() {
            let changed = match &old {
                Some(old) => old.get(index) != Some(digest),
                None => *digest != Digest::Zero,
            };
            if changed {
                let at = window.offset + index as u64 * UNIT;
                found.add(ByteRange::new(at, UNIT.min(size - at)));
            }
        }
        found.next = window.end();
    }
    Ok(found)
}

/// Returns the start of the first block in `range` in which either snapshot has data.
fn first_data(snapshot: &SnapshotFile, base: Option<&SnapshotFile>, range: ByteRange) -> Option<u64> {
    let first_block = |content: &SnapshotFile| {
        let end = range.end().min(content.size);
        let clipped = (range.offset < end).then(|| ByteRange::new(range.offset, end - range.offset))?;
        content
            .data_extents(clipped)
            .first()
            .map(|extent| extent.offset - extent.offset % UNIT)
    };
    [first_block(snapshot), base.and_then(first_block)]
        .into_iter()
        .flatten()
        .min()
}

/// Returns the digests of `range` in the base, padded with zero digests if the base ends earlier.
fn base_digests(base: &SnapshotFile, range: ByteRange) -> io::Result<Vec<Digest>> {
    let end = range.end().min(base.size);
    if range.offset >= end {
        return Ok(vec![Digest::Zero; range.units(UNIT).count()]);
    }
    let mut digests = base.digests(ByteRange::new(range.offset, end - range.offset))?;
    // A partial last block of the base compares as different. It may be reported needlessly, but a change is
    // never missed.
    digests.resize(range.units(UNIT).count(), Digest::Zero);
    Ok(digests)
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

    use super::*;

    const SIZE: u64 = 40 << 20;

    fn create_snapshot(dir: &Path, name: &str, size: u64, data: &[(u64, usize, u8)]) -> std::path::PathBuf {
        let path = dir.join(name);
        let file = File::create(&path).unwrap();
        file.set_len(size).unwrap();
        for (at, len, byte) in data {
            file.write_all_at(&vec![*byte; *len], *at).unwrap();
        }
        file.sync_all().unwrap();
        path
    }

    fn scan_all(snapshot: &Path, base: Option<&Path>) -> Vec<(u64, u64)> {
        let found = find(snapshot, base, 0, SIZE).unwrap();
        assert_eq!(found.next, SIZE);
        found.extents.iter().map(|part| (part.offset, part.len)).collect()
    }

    #[test]
    fn reports_exactly_the_written_blocks() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let old = create_snapshot(
            dir.path(),
            "old",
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
            "new",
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
        let old = create_snapshot(dir.path(), "old", 10 << 20, &[(1 << 20, 4096, 1)]);
        let new = create_snapshot(
            dir.path(),
            "new",
            SIZE,
            &[(1 << 20, 4096, 1), (12 << 20, 4096, 1)],
        );
        assert_eq!(scan_all(&new, Some(&old)), [(12 << 20, UNIT)]);
    }

    #[test]
    fn scan_can_start_at_any_offset() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let snapshot = create_snapshot(dir.path(), "one", SIZE, &[(0, 4096, 1), (8 << 20, 4096, 2)]);
        let rest = find(&snapshot, None, 5000 + UNIT, SIZE).unwrap();
        assert_eq!(rest.extents, [ByteRange::new(8 << 20, UNIT)]);
        assert_eq!(
            find(&snapshot, None, SIZE, SIZE).unwrap(),
            ChangedExtents {
                extents: Vec::new(),
                next: SIZE
            }
        );
    }
}
