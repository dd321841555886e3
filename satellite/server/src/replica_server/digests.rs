//! Digests of a range of a replica's data. Do not call this on the data thread: it reads and hashes.
//!
//! Holes are not read. An unreadable part is reported as unreadable. There is no result only if nothing can
//! be determined about the range, usually for lack of memory.

use std::io::ErrorKind;

use stor_device::Buf;
use stor_replication::checksum;
use stor_replication::digest::{self, Digests, Unit};
use stor_replication::range::{ByteRange, SECTOR};
use stor_satellite_storage::pool::data::ReplicaData;

/// The digests of `range`, in order from its start, and the checksum of each sector that they cover. Stops early
/// after reading [`digest::MAX_READ`] bytes. The first `known_hole` bytes are a hole, which a thin volume
/// cannot say itself.
pub(super) fn find(data: &ReplicaData, range: ByteRange, known_hole: u64) -> Option<(Digests, Vec<u32>)> {
    let unit = digest::unit(range);
    let (mut holes, mut listed) = (vec![ByteRange::new(range.offset, known_hole)], 0);
    let (mut digests, mut checksums) = (Digests::default(), Vec::new());
    // Bypass the page cache, as client reads do. The cache would return what was written instead of what is
    // on the disk.
    let mut buf = Buf::new(usize::try_from(unit).ok()?);
    let mut at = range.offset;
    while at < range.end() && u64::from(digests.read) < digest::MAX_READ {
        let part = ByteRange::new(at, unit.min(range.end() - at));
        if at >= range.offset + listed {
            // Only the start of a range with data is read, and listing the rest could take far longer than that.
            let window = ByteRange::new(at, listed.max(digest::MAX_READ).min(range.end() - at));
            holes.extend(holes_in(data, window));
            listed += window.len;
        }
        at = part.end();
        let hole = holes
            .iter()
            .any(|hole| hole.offset <= part.offset && part.end() <= hole.end());
        if hole {
            digests.units.push(Unit::Zeroes);
            checksums.extend(part.units(SECTOR).map(|_| 0));
            continue;
        }
        let bytes = buf.get_mut(..usize::try_from(part.len).ok()?)?;
        let result = match data.read_exact_at(bytes, part.offset) {
            Ok(()) => Unit::of(bytes),
            Err(error) if matches!(error.kind(), ErrorKind::OutOfMemory | ErrorKind::WouldBlock) => {
                return None;
            }
            Err(error) => {
                tracing::warn!(%error, offset = part.offset, length = part.len, "cannot read part of a replica");
                Unit::Unreadable
            }
        };
        digests.read = digests
            .read
            .saturating_add(u32::try_from(part.len).unwrap_or(u32::MAX));
        digests.units.push(result);
        checksums.extend(checksum::of_sectors(bytes));
    }
    Some((digests, checksums))
}

/// Parts that are known to be holes.
fn holes_in(data: &ReplicaData, range: ByteRange) -> Vec<ByteRange> {
    let mut at = range.offset;
    let mut holes = Vec::new();
    for extent in data.extents(range) {
        let part = ByteRange::new(at, u64::from(extent.length));
        at = part.end();
        if extent.hole {
            holes.push(part);
        }
    }
    holes
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use stor_replication::range::BLOCK;

    use super::*;

    fn find(file: &File, range: ByteRange) -> Option<Digests> {
        let (digests, checksums) =
            super::find(&ReplicaData::new(file.try_clone().unwrap()).unwrap(), range, 0)?;
        assert_eq!(
            checksums.len() as u64 * SECTOR,
            digests.units.len() as u64 * digest::unit(range)
        );
        let mut bytes = vec![0; checksums.len() * 4096];
        if file.read_exact_at(&mut bytes, range.offset).is_ok() {
            assert!(checksum::of_sectors(&bytes).eq(checksums));
        }
        Some(digests)
    }

    fn file() -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(16 << 20).unwrap();
        file
    }

    #[test]
    fn holes_are_reported_as_zeroes_without_reading() {
        let file = file();
        file.write_all_at(&[7; 4096], 1 << 20).unwrap();
        file.write_all_at(&[0; 4096], 2 << 20).unwrap();
        let all = find(&file, ByteRange::new(0, 16 << 20)).unwrap();
        assert_eq!(all.units.len(), 256);
        let mut block = vec![0; 64 << 10];
        block[..4096].fill(7);
        for (index, unit) in all.units.iter().enumerate() {
            let expected = if index == 16 {
                Unit::of(&block)
            } else {
                Unit::Zeroes
            };
            assert_eq!(*unit, expected, "block {index}");
        }
        assert!(u64::from(all.read) <= 2 * BLOCK, "holes were read: {}", all.read);
        let sectors = find(&file, ByteRange::new(1 << 20, BLOCK)).unwrap();
        assert_eq!(sectors.units.len(), 16);
        assert_eq!(
            (sectors.units[0], sectors.units[1]),
            (Unit::of(&[7; 4096]), Unit::Zeroes)
        );
    }

    #[test]
    fn digests_stop_at_the_read_limit() {
        let file = file();
        file.write_all_at(&vec![7; 4 << 20], 0).unwrap();
        let some = find(&file, ByteRange::new(0, 16 << 20)).unwrap();
        assert_eq!((some.units.len(), u64::from(some.read)), (4, digest::MAX_READ));
    }

    #[test]
    fn range_beyond_end_of_file_is_unreadable() {
        let file = file();
        let some = find(&file, ByteRange::new((16 << 20) - 4096, 8192)).unwrap();
        assert_eq!(some.units, [Unit::Zeroes, Unit::Unreadable]);
    }
}
