//! What blocks of 4 KiB read as, and what else a loss of power may leave of those that were not flushed.

use std::collections::BTreeMap;

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    /// What each reads as.
    now: Vec<u64>,
    /// Of those that may be several things: each of them and when it was written, the durable one first, the one that is
    /// read last.
    open: BTreeMap<usize, Vec<(u64, u64)>>,
}

impl Blocks {
    pub(crate) fn new(count: usize, fill: u64) -> Self {
        Self {
            now: vec![fill; count],
            open: BTreeMap::new(),
        }
    }

    /// The same to read, and durable.
    pub(crate) fn settled(&self) -> Self {
        Self {
            now: self.now.clone(),
            open: BTreeMap::new(),
        }
    }

    /// What they read as.
    pub(crate) fn all(&self) -> &[u64] {
        &self.now
    }

    /// What a loss of power may leave of one.
    pub(crate) fn versions(&self, block: usize) -> impl Iterator<Item = u64> {
        let open = self.open.get(&block);
        let only = open.is_none().then(|| self.now[block]);
        open.into_iter()
            .flatten()
            .map(|(content, _)| *content)
            .chain(only)
    }

    /// Those of which it may leave several things.
    pub(crate) fn open(&self) -> impl Iterator<Item = usize> {
        self.open.keys().copied()
    }

    /// One is written, and not durable yet; answers how many things it may be.
    pub(crate) fn put(&mut self, block: usize, content: u64, at: u64) -> usize {
        let before = std::mem::replace(&mut self.now[block], content);
        let versions = self.open.entry(block).or_insert_with(|| vec![(before, 0)]);
        versions.push((content, at));
        versions.len()
    }

    /// One is this and nothing else.
    pub(crate) fn set(&mut self, block: usize, content: u64) {
        self.now[block] = content;
        self.open.remove(&block);
    }

    /// One of the things a block may be is none any more.
    pub(crate) fn drop_version(&mut self, block: usize, version: usize) {
        if let Some(versions) = self.open.get_mut(&block) {
            versions.remove(version);
        }
    }

    /// What was written by then is durable.
    pub(crate) fn flush(&mut self, covers: u64) {
        self.open.retain(|_, versions| {
            let keep = versions.iter().rposition(|(_, at)| *at <= covers);
            versions.drain(..keep.unwrap_or(0));
            versions.len() > 1
        });
    }

    /// Everything is.
    pub(crate) fn flush_all(&mut self) {
        self.open.clear();
    }

    /// The power goes: `pick` chooses among so many for each block that may be several things. Whether there was any.
    pub(crate) fn lose(&mut self, mut pick: impl FnMut(usize) -> usize) -> bool {
        let open = std::mem::take(&mut self.open);
        for (block, versions) in &open {
            self.now[*block] = versions[pick(versions.len())].0;
        }
        !open.is_empty()
    }
}
