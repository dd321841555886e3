//! Write-back of the table. No request waits for it, unless the cache is full of modified pages.
//!
//! A round has fixed work, which a later write does not prolong. Each of these is durable before the next starts:
//!
//! 1. the log pages with the new pending entries;
//! 2. a set of table pages, in batches, and then the occupied map;
//! 3. the log pages that name the merged ones among those;
//! 4. the superblock with the log's bounds.
//!
//! It then releases the dirty bits that waited for it, and confirms regions. A round that only merges does neither, and
//! leaves out 1 and 3.

use std::collections::BTreeSet;

use super::{BLANK, Freeze, Table};
use crate::checksum::{PAGE_SPAN, encode_table_page, span_of};
use crate::log_bounds::LogBounds;
use crate::range::{ByteRange, REGION};
use crate::replica::maps::Maps;
use crate::replica::{Command, StoredPage};
use crate::time::Time;

/// Maximum number of pages in a batch. They share one flush.
const MAX_BATCH: usize = 128;
/// A round starts when this many entries wait for the log, which limits the memory for its records.
const MAX_UNLOGGED: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct Round {
    stage: Stage,
    pages: BTreeSet<u64>,
    /// It releases dirty bits and confirms regions.
    settles: bool,
    pub(super) confirmed: BTreeSet<u64>,
    /// The log needs no page before this position once `pages` are durable.
    log_start: Option<u64>,
}

/// What a round waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Pages,
    MergeRecords,
    Superblock,
    Nothing,
}

impl Table {
    pub(in crate::replica) fn deadline(&self) -> Option<Time> {
        let confirm_at = self.confirm_at.filter(|_| !self.log.is_blocked());
        let due = [self.write_back_at, confirm_at, self.sweep.deadline()];
        due.into_iter().flatten().min().filter(|_| self.round.is_none())
    }

    /// Advances the write-back. `stored_log` is the superblock's field.
    //= docs/dev/replication.md#K2
    pub(in crate::replica) fn write_back<P>(
        &mut self,
        now: Time,
        maps: &mut Maps,
        stored_log: &mut LogBounds,
        out: &mut Vec<Command<P>>,
    ) {
        while self.storing.is_empty() && !self.log.is_storing() {
            if self.round.is_none() {
                self.log
                    .fit(maps.table_maps().map_or(0, |maps| maps.occupied.len()));
                self.start_step(now, maps, out);
                self.round = self.next_round(now, maps);
            }
            if !maps.store_table_maps() {
                return;
            }
            let Some(mut round) = self.round.take() else {
                return;
            };
            if let Some(batch) = self.log.next_batch(MAX_BATCH) {
                out.push(Command::StoreTable(batch));
            } else if !round.pages.is_empty() {
                if self.is_frozen() {
                    self.round = Some(round);
                    return;
                }
                let batch = self.take_pages(&mut round.pages, maps);
                out.extend((!batch.is_empty()).then_some(Command::StoreTable(batch)));
            } else if round.stage == Stage::Nothing {
                self.end_round(now, round, maps);
                continue;
            } else if round.stage == Stage::Superblock && !maps.is_superblock_stored() {
                self.round = Some(round);
                return;
            } else {
                round.stage = self.next_stage(&mut round, maps, stored_log);
            }
            self.round = Some(round);
        }
    }

    fn next_round(&mut self, now: Time, maps: &mut Maps) -> Option<Round> {
        let is_due = |at: Option<Time>| at.is_some_and(|at| at <= now);
        let needs_memory = self.modified.len() * 2 > self.cache.len() && self.cache.is_too_large();
        let everything = needs_memory || is_due(self.write_back_at);
        let settles = !self.log.is_blocked()
            && (everything
                || is_due(self.confirm_at)
                || maps.has_lingering()
                || self.pending.unlogged() >= MAX_UNLOGGED);
        let step = self.sweep.take_step();
        if !everything && !settles && step.is_none() {
            return None;
        }
        let mut round = Round {
            settles,
            ..Round::default()
        };
        if let Some(step) = step {
            round.pages.clone_from(&self.merged);
            round.log_start = step.log_start;
        }
        if everything {
            self.write_back_at = None;
            round.pages.clone_from(&self.modified);
        }
        if settles {
            self.confirm_at = None;
            round.confirmed = std::mem::take(&mut self.confirmed);
            let regions = maps.begin_settling().chain(round.confirmed.iter().copied());
            let pages = regions.flat_map(|region| ByteRange::new(region * REGION, REGION).units(PAGE_SPAN));
            round
                .pages
                .extend(pages.filter(|index| self.modified.contains(index)));
            self.log.append(self.pending.take_unlogged());
        }
        Some(round)
    }

    /// Returns whether a snapshot keeps the table pages from being written.
    pub(super) fn is_frozen(&mut self) -> bool {
        // The volume has priority over the table of a snapshot.
        if self.cache.is_exhausted() && self.is_mostly_modified() {
            self.freezes.clear();
        }
        self.freezes.retain(Freeze::is_needed);
        !self.freezes.is_empty()
    }

    /// Takes the next batch from `pages`. A blank page is not written.
    fn take_pages(&mut self, pages: &mut BTreeSet<u64>, maps: &mut Maps) -> Vec<StoredPage> {
        let mut batch = Vec::new();
        for index in std::iter::from_fn(|| pages.pop_first()).take(MAX_BATCH) {
            self.modified.remove(&index);
            if self.merged.remove(&index) {
                self.log.note_merged(index);
            }
            if let Some(entries) = self.cache.get(index).filter(|entries| ***entries != BLANK) {
                self.storing.insert(index);
                batch.push(encode_table_page(index, entries));
            } else {
                maps.set_occupied(index, false);
            }
        }
        batch
    }

    /// Starts what follows the stage that `round` has completed.
    //= docs/dev/replication.md#K9
    fn next_stage(&mut self, round: &mut Round, maps: &mut Maps, stored_log: &mut LogBounds) -> Stage {
        match round.stage {
            Stage::Pages => {
                round.settles &= !self.log.is_blocked();
                if self.pending.is_empty() && self.merged.is_empty() {
                    self.log.clear();
                } else if round.settles {
                    self.log.append(Vec::new());
                }
                Stage::MergeRecords
            }
            Stage::MergeRecords => {
                round.settles &= !self.log.is_blocked();
                self.log.drop_before(round.log_start.unwrap_or(0));
                let Some(bounds) = self.log.bounds_to_store(*stored_log) else {
                    return Stage::Nothing;
                };
                *stored_log = bounds;
                maps.overwrite_superblock();
                if mutation!(LogBoundsNotAwaited) {
                    Stage::Nothing
                } else {
                    Stage::Superblock
                }
            }
            Stage::Superblock | Stage::Nothing => Stage::Nothing,
        }
    }

    fn end_round(&mut self, now: Time, round: Round, maps: &mut Maps) {
        if round.settles {
            maps.end_settling();
            for region in round.confirmed {
                maps.set_unconfirmed(region..region + 1, false);
            }
        } else if !round.confirmed.is_empty() {
            self.confirmed.extend(round.confirmed);
            self.confirm_at = Some(now);
        }
    }

    /// Records the end of a batch. A failed batch is not repeated, so that dirty bits can be cleared in a full pool.
    pub(in crate::replica) fn batch_done(&mut self, succeeded: bool, maps: &mut Maps) {
        self.log.batch_done(succeeded);
        for index in std::mem::take(&mut self.storing) {
            if succeeded {
                maps.set_occupied(index, true);
            } else if !mutation!(FailedTableWriteIgnored) {
                self.unconfirm(span_of(index), maps);
            }
        }
    }
}
