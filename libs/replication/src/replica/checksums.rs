//! The checksum state of a replica: turns checksums on and off, drives the table, and counts errors.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::table::{CacheBudget, FrozenTable, Replayed, Table};
use super::verify::Outcome;
use super::{Command, DiskError, Replica};
use crate::body::Payload;
use crate::checksum::{Mode, PAGE_SPAN};
use crate::log_bounds::LogBounds;
use crate::range::{ByteRange, REGION, SECTOR};
use crate::sector_runs::SectorRuns;
use crate::time::Time;
use crate::wire::flags;

/// Maximum number of damaged sectors that are remembered, so that each is counted once.
const MAX_KNOWN_DAMAGED: usize = 16_384;

/// The checksum state of a replica. The totals start when it is loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChecksumStatus {
    /// Whether the replica has checksums.
    pub mode: Mode,
    /// The size of the regions that are not fully checked yet.
    pub unconfirmed_bytes: u64,
    /// Sectors that did not match their checksum twice in a row. Damage copied from another replica does not count.
    pub errors: u64,
    /// The number of those sectors that were rewritten.
    pub repaired: u64,
    /// The sectors that are known to be damaged now. This has a limit, and turning checksums off resets it.
    pub unrepaired: u64,
    /// The offset of the latest error.
    pub last_error_offset: u64,
    /// Table pages that were unreadable or damaged. A power failure can cause this.
    pub damaged_table_pages: u64,
}

#[derive(Debug)]
pub(super) struct Checksums<P> {
    pub(super) table: Option<Table>,
    /// A table that was turned off, until its I/O has finished.
    retired: Option<Table>,
    pub(super) wanted: bool,
    budget: Arc<CacheBudget>,
    /// Finished disk operations that wait for table pages, in order.
    pub(super) waiting: VecDeque<(u64, ByteRange, Outcome<P>)>,
    /// The operations that read a mismatch again, each with the writes that ran beside it.
    pub(super) rereads: BTreeMap<u64, Vec<ByteRange>>,
    damaged: BTreeSet<u64>,
    /// The generation of the superblock that writes wait for, because it no longer lists their sectors as damaged.
    unlisted_at: u64,
    totals: ChecksumStatus,
}

impl<P> Checksums<P> {
    pub(super) fn new(mode: Mode, log: Replayed) -> Self {
        let budget = CacheBudget::new(CacheBudget::DEFAULT_BYTES);
        Self {
            table: (mode != Mode::Off).then(|| Table::new(Arc::clone(&budget), log)),
            retired: None,
            wanted: mode != Mode::Off,
            budget,
            waiting: VecDeque::new(),
            rereads: BTreeMap::new(),
            damaged: BTreeSet::new(),
            unlisted_at: 0,
            totals: ChecksumStatus::default(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.table.iter().chain(&self.retired).all(Table::is_idle)
    }

    pub(super) fn is_congested(&self) -> bool {
        self.table.as_ref().is_some_and(Table::is_congested)
    }

    pub(super) fn count_repairs(&mut self, written: ByteRange) {
        self.totals.repaired += self.damaged.extract_if(written.units(SECTOR), |_| true).count() as u64;
    }
}

impl<P: Payload> Replica<P> {
    /// Makes the table's cache share `budget` with other replicas. Call this before the first event.
    pub fn set_cache_budget(&mut self, budget: Arc<CacheBudget>) {
        if let Some(table) = &mut self.checksums.table {
            table.set_budget(Arc::clone(&budget));
        }
        self.checksums.budget = budget;
    }

    /// Returns the checksum state.
    pub fn checksum_status(&self) -> ChecksumStatus {
        let regions = self.maps.table_maps().map_or(0, |maps| maps.unconfirmed.count());
        ChecksumStatus {
            mode: self.superblock.checksums,
            unconfirmed_bytes: (regions * REGION).min(self.superblock.size),
            unrepaired: self.checksums.damaged.len() as u64,
            ..self.checksums.totals
        }
    }

    /// Returns the numbers of the sectors that count in [`ChecksumStatus::unrepaired`].
    pub fn damaged_sectors(&self) -> &BTreeSet<u64> {
        &self.checksums.damaged
    }

    /// Freezes the table for a snapshot. Call this right after the step that returned the
    /// [`super::DiskAction::Snapshot`], when no write is in flight.
    pub fn freeze_table(&mut self) -> Option<FrozenTable> {
        Some(
            self.checksums
                .table
                .as_mut()?
                .freeze(self.maps.table_maps()?.clone()),
        )
    }

    pub(super) fn record_error(&mut self, offset: u64) {
        let Checksums { damaged, totals, .. } = &mut self.checksums;
        if damaged.len() >= MAX_KNOWN_DAMAGED || damaged.insert(offset / SECTOR) {
            totals.errors += 1;
            totals.last_error_offset = offset;
        }
        if !mutation!(DamageForgotten) && self.superblock.damaged.insert(offset / SECTOR) {
            self.maps.touch_superblock();
        }
    }

    /// Removes `range` from the list of damaged sectors. Returns whether that is durable, so that it may be written.
    //= docs/dev/replication.md#K3
    pub(super) fn unlist_damage(&mut self, range: ByteRange) -> bool {
        if !mutation!(DamageStaysListed) && self.superblock.damaged.remove(range.units(SECTOR)) {
            self.maps.overwrite_superblock();
            self.checksums.unlisted_at = self.maps.generation();
        }
        self.maps.stored(self.checksums.unlisted_at)
    }

    /// Returns whether the table confirms that `range` holds only zeroes, and no damage is known.
    pub(super) fn is_never_written(&self, range: ByteRange) -> bool {
        let Some((table, maps)) = self.checksums.table.as_ref().zip(self.maps.table_maps()) else {
            return false;
        };
        self.superblock.damaged == SectorRuns::default()
            && !maps.unconfirmed.any(range.regions())
            && range
                .units(PAGE_SPAN)
                .all(|index| table.is_blank(index, &self.maps))
    }

    /// Returns the flags that tell the engine about the table.
    pub(super) fn checksum_flags(&self) -> u16 {
        match self.maps.table_maps() {
            None => 0,
            Some(maps) if maps.unconfirmed.is_clear() => flags::CHECKSUMS,
            Some(_) => flags::CHECKSUMS | flags::UNCONFIRMED,
        }
    }

    pub(super) fn table_read(&mut self, now: Time, index: u64, bytes: &[u8], out: &mut Vec<Command<P>>) {
        let Checksums {
            table,
            retired,
            totals,
            ..
        } = &mut self.checksums;
        if let Some(table) = table.as_mut().or(retired.as_mut()) {
            totals.damaged_table_pages += table.loaded(now, (index, bytes), &mut self.maps, out);
        }
        self.resume_waiting(now, out);
    }

    pub(super) fn table_stored(&mut self, result: Result<(), DiskError>, out: &mut Vec<Command<P>>) {
        if let Some(table) = self.checksums.table.as_mut().or(self.checksums.retired.as_mut()) {
            table.batch_done(result.is_ok(), &mut self.maps);
        }
        if result == Err(DiskError::Failed) {
            self.fail(out);
        }
        self.resume_parked(out);
    }

    /// Advances the write-back and the mode.
    pub(super) fn poll_checksums(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Checksums { table, waiting, .. } = &mut self.checksums;
        if let Some(table) = table {
            table.trim(&waiting.iter().map(|(_, range, _)| *range));
            if self.session.is_none() && self.disk.is_empty() {
                table.release_memory(now);
            }
            table.write_back(now, &mut self.maps, &mut self.superblock.log, out);
        }
        self.poll_mode(now, out);
        self.store_pages(now, out);
    }

    /// The stored superblock claims checksums only while the table is maintained and its maps are valid.
    fn poll_mode(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let state = &mut self.checksums;
        state.retired.take_if(|table| table.is_idle());
        let mode = match (state.wanted, self.superblock.checksums, state.table.is_some()) {
            (true, Mode::Off, false) if state.retired.is_none() => {
                state.table = Some(Table::new(Arc::clone(&state.budget), Replayed::default()));
                return self.maps.begin_table_maps(self.superblock.size);
            }
            (true, Mode::Off, true) if self.maps.store_table_maps() => Mode::Converting,
            (true, Mode::Converting, _)
                if self
                    .maps
                    .table_maps()
                    .is_some_and(|maps| maps.unconfirmed.is_clear()) =>
            {
                Mode::On
            }
            (false, Mode::Converting | Mode::On, _) => Mode::Off,
            (false, Mode::Off, true) if self.maps.is_superblock_stored() => {
                state.retired = state.table.take();
                state.damaged.clear();
                self.superblock.damaged = SectorRuns::default();
                self.superblock.log = LogBounds::default();
                self.maps.end_table_maps();
                return self.resume_waiting(now, out);
            }
            _ => return,
        };
        self.superblock.checksums = mode;
        self.maps.overwrite_superblock();
    }
}
