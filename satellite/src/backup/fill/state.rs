//! What the tasks of one fill share, and the status that follows from it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use stor_backup::job::Findings;
use stor_replication::bitmap::Bitmap;
use stor_replication::range::{BLOCK, ByteRange};
use tokio::time::Instant;

use super::log::Log;
use super::source::SourceError;

/// The rate is the mean over this time.
const RATE_WINDOW: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct State {
    /// What the replica lacks, as of its last answer and the pieces since. `None` while it is not served.
    pub(super) missing: Option<Bitmap>,
    /// The blocks that a task is getting for the replica.
    pub(super) wanted: Bitmap,
    /// The blocks that this node is downloading, for any replica.
    pub(super) downloading: Bitmap,
    /// The blocks that the replica is writing.
    pub(super) storing: Bitmap,
    /// The blocks that the source lacks. The sweep passes them, until they are tried again.
    pub(super) unobtainable: Bitmap,
    /// The missing blocks that were damaged in a backup when they were last tried.
    pub(super) damaged: Bitmap,
    pub(super) findings: Option<Findings>,
    pub(super) log: Log,
    /// The block at which the sweep continues.
    pub(super) cursor: u64,
    /// When a request last waited for a block, on any node.
    pub(super) demanded_at: Option<Instant>,
    /// What is known of each other node.
    pub(super) peers: BTreeMap<String, Peer>,
    /// Why this node's last download has failed, or is late.
    pub(super) source_error: Option<SourceError>,
    /// Why the replica has not taken the last piece.
    pub(super) store_error: Option<String>,
    pub(super) awaits_turn: bool,
    pub(super) has_opened: bool,
    /// The ranges of the source that hold data, each with its amount.
    pub(super) data_ranges: Vec<(Range<u64>, u64)>,
    pub(super) done: Done,
}

/// Another node of the job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    /// Whether it has said that it will download the rest, and when. Before its first answer, that is assumed.
    pub(super) is_sweeping: (bool, Instant),
    /// When it last failed to supply a block.
    pub(super) failed_at: Option<Instant>,
}

/// The number of bytes that the replica has, over time.
#[derive(Debug)]
pub(super) struct Done {
    samples: VecDeque<(Instant, u64)>,
    pub(super) advanced_at: Instant,
}

impl Done {
    pub(super) fn bytes(&self) -> u64 {
        self.samples.back().map_or(0, |(_, bytes)| *bytes)
    }

    pub(super) fn per_second(&self) -> u64 {
        let Some(((from, before), (to, after))) = self.samples.front().zip(self.samples.back()) else {
            return 0;
        };
        let millis = u64::try_from((*to - *from).as_millis()).unwrap_or(u64::MAX);
        (after.saturating_sub(*before) * 1000)
            .checked_div(millis)
            .unwrap_or(0)
    }

    pub(super) fn record(&mut self, bytes: u64, now: Instant) {
        while self
            .samples
            .pop_front_if(|(at, _)| *at + RATE_WINDOW < now)
            .is_some()
        {}
        self.samples.push_back((now, bytes));
    }
}

impl State {
    pub(super) fn new(blocks: u64) -> Self {
        Self {
            missing: None,
            wanted: Bitmap::new(blocks),
            downloading: Bitmap::new(blocks),
            storing: Bitmap::new(blocks),
            unobtainable: Bitmap::new(blocks),
            damaged: Bitmap::new(blocks),
            findings: None,
            log: Log::default(),
            cursor: 0,
            demanded_at: None,
            peers: BTreeMap::new(),
            source_error: None,
            store_error: None,
            awaits_turn: false,
            has_opened: false,
            data_ranges: Vec::new(),
            done: Done {
                samples: VecDeque::new(),
                advanced_at: Instant::now(),
            },
        }
    }

    pub(super) fn set_missing(&mut self, missing: Option<Bitmap>) {
        if let Some(missing) = missing.as_ref().filter(|_| !self.damaged.is_clear()) {
            let mut intact = self.damaged.inverted();
            intact.or(&missing.inverted());
            self.damaged = intact.inverted();
        }
        self.missing = missing;
    }

    pub(super) fn damage_at(&self) -> Option<u64> {
        Some(self.damaged.next_set(0)? * BLOCK)
    }

    /// Whether the replica has all that the backup still has.
    pub(super) fn lacks_only_damage(&self) -> bool {
        !self.damaged.is_clear()
            && self
                .missing
                .as_ref()
                .is_some_and(|missing| missing.count() <= self.damaged.count())
    }

    /// Whether the replica lacks a block that is not on its way to it.
    pub(super) fn needs(&self, block: u64) -> bool {
        self.missing.as_ref().is_some_and(|missing| missing.get(block))
            && !self.wanted.get(block)
            && !self.storing.get(block)
    }

    /// The missing blocks that the sweep may take, from its cursor on.
    pub(super) fn to_sweep(&self) -> impl Iterator<Item = u64> {
        let from = |first| {
            let next = |from| self.missing.as_ref()?.next_set(from);
            std::iter::successors(next(first), move |block| next(block + 1))
        };
        let all = from(self.cursor).chain(from(0).take_while(|block| *block < self.cursor));
        all.filter(|block| self.needs(*block) && !self.unobtainable.get(*block))
    }

    /// Lets the sweep yield, and continue behind the blocks that a client waits for. It thus reads ahead of that client.
    pub(super) fn note_demand(&mut self, blocks: &[u64]) {
        self.demanded_at = Some(Instant::now());
        self.cursor = blocks.last().map_or(self.cursor, |last| last + 1);
    }

    /// The most data that the replica still lacks. The holes within a range are known only once it has been read.
    pub(super) fn remaining_bytes(&self) -> Option<u64> {
        let missing = self.missing.as_ref().filter(|_| self.has_opened)?;
        let lacking = |(range, bytes): &(Range<u64>, u64)| {
            let blocks = ByteRange::new(range.start, range.end - range.start).units(BLOCK);
            if missing.any(blocks.clone()) {
                (missing.count_in(blocks) * BLOCK).min(*bytes)
            } else {
                0
            }
        };
        Some(self.data_ranges.iter().map(lacking).sum())
    }
}
