//! The table pages that a replica has in memory, within a budget that all replicas of a node share. Pending entries
//! count against it too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use crate::checksum::{ENTRIES, Entries};
use crate::metadata_format::PAGE;

/// Maximum number of pages that one call of [`Cache::trim`] visits, which bounds its delay for requests.
const MAX_VISITS: usize = 4096;
/// This many passing pages stay, because their readers may not have reached them.
const MIN_PASSING: usize = 48;

/// The memory limit for the checksums of a node. Pages that requests in flight need may exceed it.
#[derive(Debug)]
pub struct CacheBudget {
    max_pages: usize,
    pages: AtomicUsize,
    /// The number of caches that are not empty.
    users: AtomicUsize,
    pending_bytes: AtomicUsize,
    /// The number of tables with pending entries.
    pending_users: AtomicUsize,
    is_log_allowed: AtomicBool,
}

impl CacheBudget {
    /// The smallest default limit, which covers a working set of about 250 GiB.
    pub const DEFAULT_BYTES: usize = 256 << 20;

    /// Returns the default limit for a node with `memory` bytes. A sixteenth of them covers 64 times as much data.
    pub fn default_for(memory: u64) -> usize {
        usize::try_from(memory / 16).map_or(Self::DEFAULT_BYTES, |share| share.max(Self::DEFAULT_BYTES))
    }

    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_pages: bytes / PAGE,
            pages: AtomicUsize::new(0),
            users: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            pending_users: AtomicUsize::new(0),
            is_log_allowed: AtomicBool::new(false),
        })
    }

    /// Sets whether entries may become pending (K9). Otherwise each write reads its page, as it does when the
    /// pending entries have reached their limit.
    pub fn allow_log(&self, is_allowed: bool) {
        self.is_log_allowed.store(is_allowed, Relaxed);
    }

    /// The pages that the pending entries leave.
    fn available_pages(&self) -> usize {
        self.max_pages
            .saturating_sub(self.pending_bytes.load(Relaxed) / PAGE)
    }

    fn pending_exceeds(&self, quarters: usize) -> bool {
        self.pending_bytes.load(Relaxed) >= self.max_pages * (PAGE / 4) * quarters
    }

    /// Returns the bytes in use.
    pub fn used_bytes(&self) -> usize {
        self.pages.load(Relaxed) * PAGE + self.pending_bytes.load(Relaxed)
    }
}

#[derive(Debug)]
struct Cached {
    entries: Arc<Entries>,
    /// The page was used since the clock hand passed it.
    used: bool,
    is_passing: bool,
}

/// The cached pages of one table. Eviction takes the passing ones first, and then uses the clock algorithm.
#[derive(Debug)]
pub(super) struct Cache {
    budget: Arc<CacheBudget>,
    pages: BTreeMap<u64, Cached>,
    hand: u64,
    /// The passing pages, the oldest first. Some may have been evicted.
    passing: VecDeque<u64>,
    pending_bytes: usize,
}

impl Cache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Self {
        Self {
            budget,
            pages: BTreeMap::new(),
            hand: 0,
            passing: VecDeque::new(),
            pending_bytes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.pages.len()
    }

    /// Returns the limit of the node.
    pub(super) fn max_pages(&self) -> usize {
        self.budget.max_pages
    }

    pub(super) fn get(&self, index: u64) -> Option<&Arc<Entries>> {
        self.pages.get(&index).map(|page| &page.entries)
    }

    /// Records a use of the page. Returns whether it is cached.
    pub(super) fn touch(&mut self, index: u64) -> bool {
        self.pages.get_mut(&index).map(|page| page.used = true).is_some()
    }

    /// Marks a page that is needed only once, so that it takes no other page's place.
    pub(super) fn let_pass(&mut self, index: u64) {
        if let Some(page) = self.pages.get_mut(&index) {
            page.is_passing = true;
            self.passing.push_back(index);
        }
    }

    pub(super) fn set_pending_bytes(&mut self, bytes: usize) {
        let (old, budget) = (std::mem::replace(&mut self.pending_bytes, bytes), &self.budget);
        if old != bytes {
            // A decrease wraps around.
            budget.pending_bytes.fetch_add(bytes.wrapping_sub(old), Relaxed);
            budget.pending_users.fetch_add(
                usize::from(old == 0).wrapping_sub(usize::from(bytes == 0)),
                Relaxed,
            );
        }
    }

    /// Returns whether the node has memory for more pending entries. They get up to three quarters of it.
    pub(super) fn takes_pending(&self) -> bool {
        self.budget.is_log_allowed.load(Relaxed) && !self.budget.pending_exceeds(3)
    }

    /// Returns whether this table has to merge. The pending entries of the node should take half of its memory, so the
    /// tables with an average share or more begin there.
    pub(super) fn has_too_many_pending(&self) -> bool {
        let budget = &self.budget;
        let has_share =
            || self.pending_bytes * budget.pending_users.load(Relaxed) >= budget.pending_bytes.load(Relaxed);
        self.pending_bytes > 0 && budget.pending_exceeds(2) && (has_share() || budget.pending_exceeds(3))
    }

    /// Returns a page for modification. A page that is not cached starts blank.
    pub(super) fn get_mut(&mut self, index: u64) -> &mut Entries {
        let is_first = self.pages.is_empty();
        let page = self.pages.entry(index).or_insert_with(|| {
            self.budget.pages.fetch_add(1, Relaxed);
            self.budget.users.fetch_add(usize::from(is_first), Relaxed);
            Cached {
                entries: Arc::new([0; ENTRIES]),
                used: true,
                is_passing: false,
            }
        });
        Arc::make_mut(&mut page.entries)
    }

    /// Returns whether the node is above its limit.
    pub(super) fn is_exhausted(&self) -> bool {
        self.budget.pages.load(Relaxed) > self.budget.available_pages()
    }

    /// Returns whether this cache has to shrink. One that has more than an equal share leaves the last eighth of the
    /// budget free, so that the others can grow.
    pub(super) fn is_too_large(&self) -> bool {
        let available = self.budget.available_pages();
        let shared = available - available / 8;
        let above_share = || self.len() * self.budget.users.load(Relaxed) > shared;
        self.budget.pages.load(Relaxed) > shared && (self.is_exhausted() || above_share())
    }

    /// Evicts pages that are not `needed` while the cache is too large.
    pub(super) fn trim(&mut self, needed: impl Fn(u64) -> bool) {
        while self.passing.len() > MIN_PASSING && self.is_too_large() {
            let Some(index) = self.passing.front().copied() else {
                break;
            };
            let is_passing = self.pages.get(&index).is_some_and(|page| page.is_passing);
            if is_passing && needed(index) && !self.is_exhausted() {
                return;
            }
            self.passing.pop_front();
            if is_passing && !needed(index) {
                self.pages.remove(&index);
                self.release(1);
            }
        }
        for _ in 0..(2 * self.len() + 2).min(MAX_VISITS) {
            if !self.is_too_large() {
                return;
            }
            let Some((&index, page)) = self.pages.range_mut(self.hand..).next() else {
                self.hand = 0;
                continue;
            };
            self.hand = index + 1;
            if !std::mem::take(&mut page.used) && !needed(index) {
                self.pages.remove(&index);
                self.release(1);
            }
        }
    }

    pub(super) fn clear(&mut self) {
        let count = std::mem::take(&mut self.pages).len();
        self.passing = VecDeque::new();
        self.release(count);
    }

    fn release(&self, pages: usize) {
        self.budget.pages.fetch_sub(pages, Relaxed);
        self.budget
            .users
            .fetch_sub(usize::from(pages > 0 && self.pages.is_empty()), Relaxed);
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.clear();
        self.set_pending_bytes(0);
    }
}
