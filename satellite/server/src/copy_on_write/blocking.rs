//! Blocking operations of copy-on-write snapshots. They run outside the event loop, which processes their
//! results.

use std::io;
use std::path::Path;

use stor_device::file;
use stor_replication::extents::MAX_EXTENTS;
use stor_replication::range::ByteRange;
use stor_satellite_control::failpoint;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::file::snapshot::RESERVE_DIVISOR;
use stor_satellite_storage::pool::sharing::STEP_INTERVAL;

use super::pending_blocks::UNIT;
use super::{HOLE_SCAN_BYTES, HoleScan};

/// Maximum length of the leading hole that one scan skips. The data thread clears a bit for each unit of it.
const MAX_SKIP_BYTES: u64 = 64 << 30;
/// Maximum length of a step. The data thread claims each unit of it.
const MAX_STEP_BYTES: u64 = 1 << 30;

/// Truncates the file of an aborted snapshot.
pub(crate) fn truncate(mut data: ReplicaData) {
    // Sync after truncating, because ext4 frees the space only once the change is durable. The file itself is
    // removed together with the snapshot's catalogue row.
    if let Err(error) = data.resize(0).and_then(|()| data.flush()) {
        tracing::warn!(%error, "cannot truncate the file of an aborted snapshot; its space is not freed yet");
    }
}

/// The start of the next part of the data file that may have data.
fn next_data(data: &ReplicaData, from: u64) -> u64 {
    (data.skip_hole(from).min(from + MAX_SKIP_BYTES) / UNIT * UNIT).max(from)
}

/// Finds the next part of the data file that a snapshot shares at once.
pub(crate) fn find_step(data: &ReplicaData, from: u64, rests: bool) -> HoleScan {
    if rests {
        std::thread::sleep(STEP_INTERVAL);
    }
    failpoint::point("copy-step");
    let start = next_data(data, from);
    HoleScan {
        holes: vec![ByteRange::new(from, start - from)],
        end: data.step_end(ByteRange::new(start, MAX_STEP_BYTES)),
        has_space: true,
    }
}

/// Scans the next part of the data file for holes, and checks the pool's free space.
pub(crate) fn scan_holes(data: &ReplicaData, from: u64, snapshot_path: &Path) -> io::Result<HoleScan> {
    let space = file::space(snapshot_path.parent().unwrap_or(Path::new("/")))?;
    let size = data.file_len()?;
    let start = next_data(data, from);
    let end = (start + HOLE_SCAN_BYTES).min(size);
    let mut at = start;
    let mut holes = vec![ByteRange::new(from, start - from)];
    let found = data.extents(ByteRange::new(start, end.saturating_sub(start)));
    // If the extent limit was reached, the next scan continues from there, aligned to a unit.
    let is_truncated = found.len() >= MAX_EXTENTS;
    for extent in found {
        let range = ByteRange::new(at, u64::from(extent.length));
        at = range.end();
        if extent.hole {
            holes.push(range);
        }
    }
    // Any range that is not reported as a hole counts as data.
    let scanned_to = if is_truncated && at < end {
        (at / UNIT * UNIT).max(start + UNIT)
    } else {
        end
    };
    Ok(HoleScan {
        holes,
        end: scanned_to,
        // A failed snapshot is better than a volume that has to wait for space.
        has_space: space.available >= space.total / RESERVE_DIVISOR / 2,
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn scans_of_a_sparse_terabyte_are_few_and_skip_no_data() {
        use std::os::unix::fs::FileExt as _;

        let (pool, size) = (TempDir::new().unwrap(), 1 << 40);
        let path = pool.path().join("r1.data");
        let file = File::create(&path).unwrap();
        file.set_len(size).unwrap();
        let data = ByteRange::new((300 << 30) + 4096, 4096);
        file.write_all_at(&[1; 4096], data.offset).unwrap();
        let (file, mut from, mut scans, mut skipped) = (ReplicaData::new(file).unwrap(), 0, 0, 0);
        while from < size {
            let scan = scan_holes(&file, from, &path).unwrap();
            assert!(scan.holes.iter().all(|hole| !hole.overlaps(data)));
            skipped += scan.holes.iter().map(|hole| hole.len).sum::<u64>();
            (from, scans) = (scan.end, scans + 1);
        }
        assert!(
            scans <= 17 && skipped >= size - UNIT,
            "{scans} scans skipped {skipped} bytes"
        );
    }
}
