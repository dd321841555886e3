//! The state of a dm-thin volume and its pool, used to decide whether a discarded range has to be read back.
//!
//! dm-thin reports success for discards that it did not carry out, or carried out in part:
//!
//! * A read-only pool ignores them.
//! * The block layer may split a discard inside a chunk whose size is not a power of two, and the pool skips
//!   both halves.
//! * A pool that runs out of memory stops after the first mapped extents of the range.
//!
//! Reading back is always correct, but it takes minutes for the terabytes of unmapped space that `mkfs` and
//! `fstrim` discard. This module recognises the cases in which nothing in the range was mapped.

use std::fs;
use std::os::fd::BorrowedFd;

use crate::device_mapper::{self, Status};

/// The unit of offsets in the device mapper.
const SECTOR: u64 = 512;

/// The state of a thin volume and its pool at one point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ThinState {
    /// Sectors of the volume that are mapped.
    mapped_sectors: u64,
    /// The offset in bytes from which nothing is mapped.
    mapped_end: u64,
    /// The pool is in a mode in which it carries out discards.
    pool_discards: bool,
    /// The pool's event counter. Every mode change increments it.
    pool_events: u32,
}

impl ThinState {
    /// Queries the kernel. Returns `None` if the device is not a thin volume or its state is not available.
    pub(crate) fn of(device: BorrowedFd<'_>) -> Option<Self> {
        let number = rustix::fs::fstat(device).ok()?.st_rdev;
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let mut underlying = fs::read_dir(format!("/sys/dev/block/{major}:{minor}/slaves")).ok()?;
        // A second device would be an external origin, whose data shows through unmapped chunks.
        let (Some(Ok(pool)), None) = (underlying.next(), underlying.next()) else {
            return None;
        };
        let pool = fs::read_to_string(pool.path().join("dev")).ok()?;
        let (major, minor) = pool.trim_end().split_once(':')?;
        let pool = rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?);
        Self::parse(
            &device_mapper::status(number).ok()?,
            &device_mapper::status(pool).ok()?,
        )
    }

    /// The formats are in the kernel's `Documentation/admin-guide/device-mapper/thin-provisioning.rst`.
    fn parse(volume: &Status, pool: &Status) -> Option<Self> {
        let mut words = only_target(volume, "thin")?.split_ascii_whitespace();
        let mapped_sectors = words.next()?.parse().ok()?;
        let mapped_end = match words.next()? {
            "-" => 0,
            last => last.parse::<u64>().ok()?.checked_add(1)?.checked_mul(SECTOR)?,
        };
        let mode = only_target(pool, "thin-pool")?.split_ascii_whitespace().nth(4)?;
        Some(Self {
            mapped_sectors,
            mapped_end,
            pool_discards: matches!(mode, "rw" | "out_of_data_space"),
            pool_events: pool.events,
        })
    }

    /// Whether nothing is mapped at or after this offset.
    pub(crate) fn is_unmapped_from(self, offset: u64) -> bool {
        self.mapped_end <= offset
    }

    /// Returns whether a discard of whole chunks between this state and `after` found nothing mapped: the
    /// pool was able to process discards for the whole time, and it freed nothing.
    pub(crate) fn discard_found_nothing(self, after: Self, chunk: u64) -> bool {
        self.pool_discards && chunk.is_power_of_two() && self == after
    }
}

fn only_target<'a>(status: &'a Status, kind: &str) -> Option<&'a str> {
    match status.targets.as_slice() {
        [target] if target.kind == kind => Some(&target.status),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::device_mapper::Target;

    fn state(volume: &str, mode: &str, events: u32) -> Option<ThinState> {
        let status = |kind: &str, status: String| Status {
            events,
            targets: vec![Target {
                sectors: 2048,
                kind: kind.to_owned(),
                status,
            }],
        };
        let pool = format!("2 425/4096 14/32192 - {mode} discard_passdown error_if_no_space - 1024");
        ThinState::parse(&status("thin", volume.to_owned()), &status("thin-pool", pool))
    }

    #[test]
    fn end_of_mapped_range_is_parsed_from_the_status() {
        assert!(state("0 -", "ro", 0).unwrap().is_unmapped_from(0));
        let one_chunk = state("128 255", "rw", 0).unwrap();
        assert!(one_chunk.is_unmapped_from(128 << 10));
        assert!(!one_chunk.is_unmapped_from((128 << 10) - 4096));
        for unusable in ["Fail", "Error", "-", ""] {
            assert_eq!(state(unusable, "rw", 0), None);
        }
    }

    #[test]
    fn discard_is_trusted_only_if_working_pool_freed_nothing() {
        let of = |volume, mode, events| state(volume, mode, events).unwrap();
        let (before, chunk) = (of("256 1023", "rw", 3), 64 << 10);
        assert!(before.discard_found_nothing(before, chunk));
        assert!(!before.discard_found_nothing(before, 3 * chunk));
        assert!(!before.discard_found_nothing(of("128 1023", "rw", 3), chunk));
        assert!(!before.discard_found_nothing(of("256 1023", "ro", 4), chunk));
        // The pool was temporarily read-only and is writable again.
        assert!(!before.discard_found_nothing(of("256 1023", "rw", 5), chunk));
        let (read_only, full) = (of("256 1023", "ro", 4), of("256 1023", "out_of_data_space", 4));
        assert!(!read_only.discard_found_nothing(read_only, chunk));
        assert!(full.discard_found_nothing(full, chunk));
    }
}
