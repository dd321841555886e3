//! The extents of a file and the space that they share with other files, as reported by FIEMAP.
//!
//! Blocks on disk I/O, so it must not be used on the data path.

use std::collections::VecDeque;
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
    /// The number of extents that were listed, which is the cost of the measurement.
    pub listed: usize,
}

/// An extent as the file system reports it, clipped to the range of the query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The offsets in the file.
    pub range: Range<u64>,
    /// Whether another file has the same blocks.
    pub is_shared: bool,
    /// Whether it has data on the disk.
    pub is_written: bool,
}

impl Listed {
    /// The length in bytes.
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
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
/// [`space`] lists this many extents from one place, and visits this many places. A file system needs about 3 µs for each
/// extent.
const SAMPLE: (u32, usize) = (32, 128);
const NO_PROGRESS: &str = "FIEMAP returned only extents before the requested offset";
const SYNC: u32 = 1;
const LAST: u32 = 1;
const SHARED: u32 = 0x2000;
/// The extent was written but has not been allocated on disk yet.
const DELAYED: u32 = 4;
/// The extent is allocated, but reads as zeroes.
const UNWRITTEN: u32 = 0x800;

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
            return Err(io::Error::other(NO_PROGRESS));
        }
    }
    Ok(all)
}

/// Lists the first extents of `range`: `count` of them, but at most 256. Also returns the offset up to which the list is
/// complete.
pub fn first(fd: impl AsFd, range: Range<u64>, count: u32) -> io::Result<(Vec<Listed>, u64)> {
    let mut map = Map::new();
    map.count = count.min(EXTENTS_PER_CALL);
    let limit = map.count as usize;
    let clipped = |extent: &Extent| {
        let end = extent.logical.saturating_add(extent.length);
        Listed {
            range: extent.logical.clamp(range.start, range.end)..end.clamp(range.start, range.end),
            is_shared: extent.flags & SHARED != 0,
            is_written: extent.flags & (DELAYED | UNWRITTEN) == 0,
        }
    };
    let listed: Vec<Listed> = map.query(fd, range.clone())?.iter().map(clipped).collect();
    let last = listed.last().filter(|_| listed.len() >= limit);
    match last.map_or(range.end, |last| last.range.end) {
        end if end > range.start => Ok((listed, end)),
        _ => Err(io::Error::other(NO_PROGRESS)),
    }
}

/// Measures a file's space at a bounded cost. For a file with thousands of extents, the exclusive part is estimated from
/// samples that are spread over the places with extents.
pub fn space(fd: impl AsFd) -> io::Result<Space> {
    let stat = rustix::fs::fstat(&fd)?;
    let (mut space, mut unvisited) = (Space::default(), VecDeque::new());
    // Each range has the allocated and the exclusive bytes that the extents before it suggest.
    unvisited.push_back((0..u64::try_from(stat.st_size).unwrap_or(0), 0, 0));
    while space.listed < SAMPLE.0 as usize * SAMPLE.1
        && let Some((range, ..)) = unvisited.pop_front()
    {
        if range.is_empty() {
            continue;
        }
        let (listed, end) = first(&fd, range.clone(), SAMPLE.0)?;
        let allocated: u64 = listed.iter().map(Listed::bytes).sum();
        let exclusive: u64 = listed
            .iter()
            .filter(|one| !one.is_shared)
            .map(Listed::bytes)
            .sum();
        space.allocated += allocated;
        space.exclusive += exclusive;
        space.listed += listed.len();
        let (middle, sampled) = (end.midpoint(range.end), end - range.start);
        for half in [end..middle, middle..range.end] {
            let expected = |bytes| scale(bytes, half.end - half.start, sampled);
            unvisited.push_back((half.clone(), expected(allocated), expected(exclusive)));
        }
    }
    let expected: u64 = unvisited.iter().map(|(_, allocated, _)| allocated).sum();
    if expected > 0 {
        let rest = (u64::try_from(stat.st_blocks).unwrap_or(0) * 512).saturating_sub(space.allocated);
        let exclusive = unvisited.iter().map(|(.., exclusive)| exclusive).sum();
        space.allocated += rest;
        space.exclusive += scale(rest, exclusive, expected);
    }
    Ok(space)
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(numerator) / u128::from(denominator)).unwrap_or(u64::MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn fragmented_file_is_measured_from_samples() {
        use std::os::unix::fs::FileExt as _;

        let (file, blocks) = (tempfile::tempfile_in("/var/tmp").unwrap(), 10_000);
        for block in 0..blocks {
            file.write_all_at(&[1; 4096], block * 8192).unwrap();
        }
        let space = space(&file).unwrap();
        assert!(
            space.listed < 4200 && space.exclusive == space.allocated,
            "{space:?}"
        );
        assert!(
            (blocks * 4096..blocks * 4200).contains(&space.allocated),
            "{space:?}"
        );
    }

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
