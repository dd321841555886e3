//! The merge of pending entries into their table pages (K9).
//!
//! A *sweep* goes through the table in order. Each of its steps reads some pages, and the next round of the write-back
//! writes them. After the last step, the log no longer needs the pages that it had before the first.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Table;
use super::pending::SEGMENT_PAGES;
use crate::replica::Command;
use crate::replica::maps::Maps;
use crate::time::Time;

/// A sweep that nothing else needs starts after this time without a new pending entry.
const IDLE_TIME: Duration = Duration::from_mins(1);
/// The time between its steps.
const IDLE_STEP_INTERVAL: Duration = Duration::from_secs(1);
/// A step reads at most this many pages, in this many segments. It takes at most a quarter of the cache.
const STEP_PAGES: u64 = 128;
const STEP_SEGMENTS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The first page of the next step.
    next_page: u64,
    /// The end of the log before the first step.
    log_end: u64,
    /// The pages that the current step still waits for.
    step: Option<BTreeSet<u64>>,
    idle_at: Option<Time>,
    is_stopped: bool,
}

/// A step whose pages are all modified.
#[derive(Debug)]
pub(super) struct Step {
    /// After the last step: the log needs no page before this position once the step's pages are durable.
    pub(super) log_start: Option<u64>,
}

impl Sweep {
    pub(super) fn note_write(&mut self) {
        self.idle_at = None;
    }

    /// Starts no further step, so that the replica can be closed.
    pub(super) fn stop(&mut self) {
        (self.is_stopped, self.idle_at) = (true, None);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.idle_at.filter(|_| self.step.is_none())
    }

    /// Returns whether the step has waited for page `index`.
    pub(super) fn page_loaded(&mut self, index: u64) -> bool {
        self.step.as_mut().is_some_and(|missing| missing.remove(&index))
    }

    pub(super) fn take_step(&mut self) -> Option<Step> {
        self.step.take_if(|missing| missing.is_empty())?;
        Some(Step {
            log_start: (self.next_page == 0 || mutation!(LogDroppedEarly)).then_some(self.log_end),
        })
    }
}

impl Table {
    /// Starts the next step of the sweep, if one is due.
    //= docs/dev/replication.md#K9
    pub(super) fn start_step<P>(&mut self, now: Time, maps: &Maps, out: &mut Vec<Command<P>>) {
        if self.sweep.is_stopped || self.pending.is_empty() && self.log.is_empty() {
            self.sweep.idle_at = None;
            return;
        }
        let idle_at = *self.sweep.idle_at.get_or_insert(now + IDLE_TIME);
        let is_due = idle_at <= now || self.log.needs_merge() || self.cache.has_too_many_pending();
        if self.sweep.step.is_some() || !is_due {
            return;
        }
        self.sweep.idle_at = Some(idle_at.max(now + IDLE_STEP_INTERVAL));
        // Its pages could not be written, and might cost a snapshot its table.
        if self.is_frozen() {
            return;
        }
        if self.sweep.next_page == 0 {
            self.sweep.log_end = self.log.end();
        }
        let (mut missing, mut pages) = (BTreeSet::new(), 0);
        let max_pages = (self.cache.max_pages() as u64 / 4).clamp(SEGMENT_PAGES, STEP_PAGES);
        for _ in 0..STEP_SEGMENTS {
            let next = self.pending.next_span(self.sweep.next_page);
            let Some(span) = next.filter(|_| pages + SEGMENT_PAGES <= max_pages) else {
                break;
            };
            pages += span.end - span.start;
            self.sweep.next_page = span.end;
            for index in span.clone() {
                if self.pending.count(index) == 0 {
                    continue;
                }
                if self.is_ready(index, maps) {
                    self.modify(index);
                } else {
                    missing.insert(index);
                }
            }
            self.read_missing(span, maps, out);
        }
        if self.pending.next_span(self.sweep.next_page).is_none() {
            self.sweep.next_page = 0;
        }
        self.sweep.step = Some(missing);
    }
}
