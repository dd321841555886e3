//! The extents of a file and the space that they share with other files, as reported by FIEMAP.
//!
//! Blocks on disk I/O, so it must not be used on the data path.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};

/// The space usage of a file, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// All space that the file references.
    pub allocated: u64,
    /// The referenced space that no other file shares. Deleting the file frees it.
    pub exclusive: u64,
}

/// A part of a file that is not a hole.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The offsets in the file.
    pub range: Range<u64>,
    /// The physical address of the first byte, if the extent is shared and the address identifies its data.
    /// `None` for an extent with any other flag, such as delayed, inline, compressed or unwritten.
    pub shared_at: Option<u64>,
}

const EXTENTS_PER_CALL: u32 = 256;
/// The scan stops after this many extents, which take a second or two to read. The result is then a lower
/// bound.
const MAX_EXTENTS: usize = 500_000;
const SYNC: u32 = 1;
const LAST: u32 = 1;
const SHARED: u32 = 0x2000;
/// The extent was written but has not been allocated on disk yet.
const DELAYED: u32 = 4;

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: u32,
    rest: [u32; 3],
}

#[repr(C)]
struct Map {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL as usize],
}

const _: () = assert!(size_of::<Extent>() == 56 && size_of::<Map>() == 32 + 56 * EXTENTS_PER_CALL as usize);

mod call {
    // The ioctl number encodes only the size of the header.
    nix::ioctl_readwrite_bad!(fiemap, nix::request_code_readwrite!(b'f', 11, 32), super::Map);
}

impl Map {
    fn new() -> Box<Self> {
        Box::new(Self {
            start: 0,
            length: 0,
            flags: 0,
            mapped: 0,
            count: EXTENTS_PER_CALL,
            reserved: 0,
            extents: [Extent::default(); EXTENTS_PER_CALL as usize],
        })
    }

    /// Writes back the file's dirty pages and returns the first extents that overlap `range`.
    fn query(&mut self, fd: impl AsFd, range: Range<u64>) -> io::Result<&[Extent]> {
        (self.start, self.length) = (range.start, range.end - range.start);
        (self.flags, self.mapped) = (SYNC, 0);
        // SAFETY: the descriptor is open as long as `fd` lives. The kernel writes at most `count` extents
        // after the header, and the array holds that many.
        unsafe { call::fiemap(fd.as_fd().as_raw_fd(), &raw mut *self) }?;
        let found = self.extents.get(..self.mapped as usize);
        found.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Lists all extents of a file within `range`, sorted and clipped to it. The gaps between them are holes.
pub fn mappings(fd: impl AsFd, range: Range<u64>) -> io::Result<Vec<Mapping>> {
    let (mut map, mut all, mut at) = (Map::new(), Vec::new(), range.start);
    // Only an empty response ends the scan early, so that a wrong `LAST` flag cannot turn data into a hole.
    while at < range.end {
        let (found, before) = (map.query(&fd, at..range.end)?, at);
        if found.is_empty() {
            break;
        }
        for extent in found {
            let start = extent.logical.max(at).min(range.end);
            let end = extent.logical.saturating_add(extent.length).min(range.end);
            if start < end {
                let address = extent.physical.checked_add(start - extent.logical);
                all.push(Mapping {
                    range: start..end,
                    shared_at: address.filter(|_| extent.flags & !LAST == SHARED),
                });
            }
            at = at.max(end);
        }
        if at == before {
            return Err(io::Error::other(
                "FIEMAP returned only extents before the requested offset",
            ));
        }
    }
    Ok(all)
}

/// Scans a file's extents and sums their sizes.
pub fn space(fd: impl AsFd) -> io::Result<Space> {
    let mut space = Space::default();
    let (mut start, mut scanned) = (0, 0);
    let mut map = Map::new();
    while scanned < MAX_EXTENTS {
        let found = map.query(&fd, start..u64::MAX)?;
        let mut last = found.is_empty();
        for extent in found {
            scanned += 1;
            last |= extent.flags & LAST != 0;
            let next = extent.logical.saturating_add(extent.length);
            // Stop at an extent that does not advance the offset, or the loop would never end.
            last |= next <= start;
            start = next;
            if extent.flags & DELAYED == 0 {
                space.allocated += extent.length;
                space.exclusive += if extent.flags & SHARED == 0 {
                    extent.length
                } else {
                    0
                };
            }
        }
        if last {
            break;
        }
    }
    Ok(space)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn file_without_clones_has_only_exclusive_space() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&vec![1; 1 << 20]).unwrap();
        match space(&file) {
            Ok(space) => {
                assert!(space.allocated >= 1 << 20, "{space:?}");
                assert_eq!(space.allocated, space.exclusive);
            }
            // Some file systems, such as tmpfs, do not support FIEMAP.
            Err(error) => assert_eq!(error.raw_os_error(), Some(95), "{error}"),
        }
    }
}
