//! The table pages that a replica has in memory, within a budget that all replicas of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::checksum::{ENTRIES, Entries};
use crate::metadata_format::PAGE;

/// Maximum number of pages that one call of [`Cache::trim`] visits, which bounds its delay for requests.
const MAX_VISITS: usize = 4096;

/// The memory limit for the cached table pages of a node. Pages that requests in flight need may exceed it.
#[derive(Debug)]
pub struct CacheBudget {
    max_pages: usize,
    pages: AtomicUsize,
    /// The number of caches that are not empty.
    users: AtomicUsize,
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
        })
    }

    /// Returns the bytes in use.
    pub fn used_bytes(&self) -> usize {
        self.pages.load(Relaxed) * PAGE
    }
}

#[derive(Debug)]
struct Cached {
    entries: Arc<Entries>,
    /// The page was used since the clock hand passed it.
    used: bool,
}

/// The cached pages of one table. Eviction uses the clock algorithm.
#[derive(Debug)]
pub(super) struct Cache {
    budget: Arc<CacheBudget>,
    pages: BTreeMap<u64, Cached>,
    hand: u64,
}

impl Cache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Self {
        Self {
            budget,
            pages: BTreeMap::new(),
            hand: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.pages.len()
    }

    pub(super) fn get(&self, index: u64) -> Option<&Arc<Entries>> {
        self.pages.get(&index).map(|page| &page.entries)
    }

    /// Records a use of the page. Returns whether it is cached.
    pub(super) fn touch(&mut self, index: u64) -> bool {
        self.pages.get_mut(&index).map(|page| page.used = true).is_some()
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
            }
        });
        Arc::make_mut(&mut page.entries)
    }

    /// Returns whether the node is above its limit.
    pub(super) fn is_exhausted(&self) -> bool {
        self.budget.pages.load(Relaxed) > self.budget.max_pages
    }

    /// Returns whether this cache has to shrink. One that has more than an equal share leaves the last eighth of the
    /// budget free, so that the others can grow.
    pub(super) fn is_too_large(&self) -> bool {
        let shared = self.budget.max_pages - self.budget.max_pages / 8;
        let above_share = || self.len() * self.budget.users.load(Relaxed) > shared;
        self.budget.pages.load(Relaxed) > shared && (self.is_exhausted() || above_share())
    }

    /// Evicts pages that are not `needed` while the cache is too large.
    pub(super) fn trim(&mut self, needed: impl Fn(u64) -> bool) {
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
    }
}
