//! Hole detection in a replica's data file. Do not call it on the data thread: the file system may have to
//! read from a disk that hangs.
//!
//! A hole reads as zeroes. Preallocated space that was never written counts as a hole. Any range whose state
//! is unknown (no hole support, an error, a file that is too short) is treated as data.

use std::ops::Range;
use std::os::fd::AsFd;

use rustix::fs::{SeekFrom, fstat, seek};
use rustix::io::Errno;
use stor_device::extent_map;
use stor_replication::extents::{Extent, MAX_EXTENTS};
use stor_replication::range::{ByteRange, SECTOR};

/// A search for a hole is cheap if one follows the range within this many extents.
const NEARBY_EXTENTS: u32 = 64;
/// The number of lists of 256 extents that one query may ask for.
const MAX_LISTS: usize = 32;

/// The extents of `range`, in order from its start. Returns at most [`MAX_EXTENTS`], and stops early if the
/// file system returns an error. Lengths are whole sectors, and a sector that holds any data counts as data.
pub(crate) fn find(file: impl AsFd, range: ByteRange) -> Vec<Extent> {
    let end = range.end();
    // Beyond the end of the file, everything would appear to be a hole. If `fstat` fails, no holes are
    // reported.
    let size = fstat(&file)
        .ok()
        .and_then(|stat| u64::try_from(stat.st_size).ok());
    let mut extents = Vec::new();
    if size.is_none_or(|size| size < end) {
        return extents;
    }
    let (mut at, known) = (range.offset, data_without_seeking(&file, range));
    while at < end && extents.len() < MAX_EXTENTS {
        let data = match seek(&file, SeekFrom::Data(at)) {
            Ok(data) => data.clamp(at, end),
            Err(Errno::NXIO) => end,
            Err(error) => {
                tracing::debug!(%error, "cannot query the file system for holes");
                break;
            }
        };
        let hole = if data == end { end } else { data - data % SECTOR };
        let next = if hole > at {
            hole
        } else {
            // Seek from the data offset, because a hole may end earlier in the same sector. If the seek
            // fails, treat the rest of the range as data.
            let run = known.iter().find(|run| run.contains(&data));
            let hole = run.map_or_else(|| seek(&file, SeekFrom::Hole(data)).unwrap_or(end), |run| run.end);
            hole.max(data + 1).next_multiple_of(SECTOR).min(end)
        };
        extents.push(Extent {
            // Bounded by the length of the range, so it fits.
            length: u32::try_from(next - at).unwrap_or(u32::MAX),
            hole: hole > at,
        });
        at = next;
    }
    extents
}

/// The first runs of data in `range`, if a seek for their ends could be slow. It cannot be limited to a range, so in a
/// file of a million extents without a hole, each query would walk through all that follow.
fn data_without_seeking(file: impl AsFd, range: ByteRange) -> Vec<Range<u64>> {
    let list = |runs: &mut Vec<Range<u64>>, range, count| {
        let (listed, end) = extent_map::first(&file, range, count).ok()?;
        for extent in listed.into_iter().filter(|extent| extent.is_written) {
            match runs.last_mut() {
                Some(last) if last.end == extent.range.start => last.end = extent.range.end,
                _ => runs.push(extent.range),
            }
        }
        Some(end)
    };
    let (mut after, mut runs, mut at) = (Vec::new(), Vec::new(), range.offset);
    let listed_to = list(&mut after, range.end()..u64::MAX, NEARBY_EXTENTS);
    if after.first() != listed_to.map(|end| range.end()..end).as_ref() {
        return runs;
    }
    for _ in 0..MAX_LISTS {
        match list(&mut runs, at..range.end(), u32::MAX) {
            Some(end) if end < range.end() => at = end,
            _ => break,
        }
    }
    runs
}

/// The end of the hole at `offset`, rounded down to a sector. Returns `offset` if no hole is known there.
pub(crate) fn skip_hole(file: impl AsFd, offset: u64) -> u64 {
    let data = match seek(&file, SeekFrom::Data(offset)) {
        Ok(data) => data,
        Err(Errno::NXIO) => fstat(&file).map_or(0, |stat| u64::try_from(stat.st_size).unwrap_or(0)),
        Err(_) => offset,
    };
    (data - data % SECTOR).max(offset)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    fn file() -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(16 << 20).unwrap();
        file
    }

    fn found(file: &File, offset: u64, len: u64) -> Vec<(u32, bool)> {
        let extents = find(file, ByteRange::new(offset, len));
        extents
            .iter()
            .map(|extent| (extent.length, extent.hole))
            .collect()
    }

    #[test]
    fn finds_holes_and_data() {
        let file = file();
        file.write_all_at(&[1; 8192], 4096).unwrap();
        file.write_all_at(&[1; 4096], 1 << 20).unwrap();
        file.sync_all().unwrap();
        let expected = [
            (4096, true),
            (8192, false),
            ((1 << 20) - 12288, true),
            (4096, false),
            ((1 << 20) - 4096, true),
        ];
        assert_eq!(found(&file, 0, 2 << 20), expected);
        assert_eq!(found(&file, 4096, 4096), [(4096, false)]);
        assert_eq!(found(&file, 8192, 8192), [(4096, false), (4096, true)]);
        assert_eq!(found(&file, 8 << 20, 8 << 20), [(8 << 20, true)]);
        let ends = [0, 4096, 12288, 2 << 20, 17 << 20].map(|offset| skip_hole(&file, offset));
        assert_eq!(ends, [4096, 4096, 1 << 20, 16 << 20, 17 << 20]);
    }

    #[test]
    fn range_beyond_end_of_file_reports_no_holes() {
        assert_eq!(found(&file(), 8 << 20, 9 << 20), []);
    }

    #[test]
    fn extent_count_is_limited() {
        let file = file();
        for page in (0..4096).step_by(2) {
            file.write_all_at(&[1; 4096], page * 4096).unwrap();
        }
        let all = found(&file, 0, 16 << 20);
        assert!(all.len() <= MAX_EXTENTS, "{}", all.len());
        let one_by_one = all.iter().filter(|(length, _)| *length == 4096).count();
        assert_eq!(one_by_one, 4096, "{:?}", &all[..8]);
    }
}
