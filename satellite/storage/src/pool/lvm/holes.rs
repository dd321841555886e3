//! The holes of a replica in a thin pool, found without reading them.
//!
//! A range is a hole if a scan of the pool's metadata found it unmapped, and no write has touched it since
//! before that scan. The maps exist only while long queries arrive, as they do during a resync or a scrub.

use std::time::Duration;

use stor_replication::range::ByteRange;
use stor_replication::time::Time;

use crate::pool::lvm::change_bitmap::ChangeBitmap;
use crate::pool::lvm::mapped_chunks::MappedChunks;

/// A shorter query does not start a scan. This is the length of a resync's first query.
const MIN_QUERY_BYTES: u64 = 16 << 20;
/// The maps take up to 2 MiB, and are dropped this long after the last query.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug)]
struct Maps {
    mapped: MappedChunks,
    written: ChangeBitmap,
    size: u64,
    last_query: Time,
}

/// The hole detection of one replica.
#[derive(Debug, Default)]
pub struct ThinHoles(Option<Maps>);

impl ThinHoles {
    /// Records a write before it is submitted to the disk.
    #[inline]
    pub fn note_write(&mut self, range: ByteRange) {
        if let Some(maps) = &mut self.0 {
            maps.written.mark(range);
        }
    }

    /// Drops the maps if they are no longer used.
    #[inline]
    pub fn drop_if_idle(&mut self, now: Time) {
        self.0.take_if(|maps| now.since(maps.last_query) >= IDLE_TIMEOUT);
    }

    /// Returns the length of the known hole at the start of `range`, in a replica of `size` bytes. `mapped`
    /// and `writes_in_flight` are used to create the maps.
    //= docs/dev/replication.md#G1
    pub fn hole_at(
        &mut self,
        now: Time,
        (range, size): (ByteRange, u64),
        mapped: impl FnOnce() -> Option<MappedChunks>,
        writes_in_flight: impl Iterator<Item = ByteRange>,
    ) -> u64 {
        self.0.take_if(|maps| maps.size != size);
        if self.0.is_none() && range.len >= MIN_QUERY_BYTES {
            self.0 = mapped().map(|mapped| Maps {
                mapped,
                written: ChangeBitmap::new(size),
                size,
                last_query: now,
            });
            // These may allocate their chunks after the scan.
            writes_in_flight.for_each(|range| self.note_write(range));
        }
        let Some(maps) = &mut self.0 else { return 0 };
        maps.last_query = now;
        let unmapped = ByteRange::new(range.offset, maps.mapped.unmapped_prefix(range));
        maps.written.unmarked_prefix(unmapped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::lvm::fixture::Machine;

    const GIB: u64 = 1 << 30;
    const SIZE: u64 = 8 * GIB;

    #[test]
    fn hole_ends_at_a_mapped_chunk_and_at_any_write_since_before_the_scan() {
        let (_machine, store) = Machine::with_replica();
        let sector = |gib: u64| ByteRange::new(gib * GIB + (1 << 20) + 4096, 4096);
        let scanned = || {
            let mapped = MappedChunks::new(&store, "volume".to_owned(), SIZE)?;
            mapped.set_mapped(&[sector(1)]);
            Some(mapped)
        };
        let query = |holes: &mut ThinHoles, gib: u64| {
            let range = ByteRange::new(gib * GIB, GIB);
            holes.hole_at(Time::default(), (range, SIZE), scanned, [sector(2)].into_iter())
        };
        let mut holes = ThinHoles::default();
        assert_eq!(query(&mut holes, 0), GIB);
        holes.note_write(sector(3));
        for gib in 1..=3 {
            assert_eq!(query(&mut holes, gib), 1 << 20, "{gib}");
        }
        assert_eq!(query(&mut holes, 8), 0, "nothing is known beyond the end");
        holes.drop_if_idle(Time(IDLE_TIMEOUT));
        assert!(holes.0.is_none());
    }
}
