//! Model of a volatile write cache: the content of each 4 KiB block, and the versions that a power loss may
//! leave of unflushed blocks.

use std::collections::BTreeMap;

/// The blocks of a disk or a snapshot replica, each represented by one number.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    /// The content that a read of each block returns.
    current: Vec<u64>,
    /// The possible versions of each unflushed block, as content and write time. The durable version is
    /// first, and the current one is last.
    unflushed: BTreeMap<usize, Vec<(u64, u64)>>,
}

impl Blocks {
    pub(crate) fn new(count: usize, fill: u64) -> Self {
        Self {
            current: vec![fill; count],
            unflushed: BTreeMap::new(),
        }
    }

    /// Returns a copy with the same content in which all blocks are durable.
    pub(crate) fn durable_copy(&self) -> Self {
        Self {
            current: self.current.clone(),
            unflushed: BTreeMap::new(),
        }
    }

    /// Returns the current content of all blocks.
    pub(crate) fn all(&self) -> &[u64] {
        &self.current
    }

    /// Iterates over the contents that `block` may have after a power loss.
    pub(crate) fn versions(&self, block: usize) -> impl Iterator<Item = u64> {
        let unflushed = self.unflushed.get(&block);
        let only = unflushed.is_none().then(|| self.current[block]);
        unflushed
            .into_iter()
            .flatten()
            .map(|(content, _)| *content)
            .chain(only)
    }

    /// Returns whether a block is zeroes, and stays so after a power loss.
    pub(crate) fn is_always_zero(&self, block: usize) -> bool {
        self.versions(block).all(|content| content == 0)
    }

    /// Iterates over the blocks that have more than one possible version.
    pub(crate) fn unflushed(&self) -> impl Iterator<Item = usize> {
        self.unflushed.keys().copied()
    }

    /// Writes a block without making it durable. Returns the number of its possible versions.
    pub(crate) fn put(&mut self, block: usize, content: u64, at: u64) -> usize {
        let before = std::mem::replace(&mut self.current[block], content);
        let versions = self.unflushed.entry(block).or_insert_with(|| vec![(before, 0)]);
        versions.push((content, at));
        versions.len()
    }

    /// Writes a block durably and discards its other versions.
    pub(crate) fn set(&mut self, block: usize, content: u64) {
        self.current[block] = content;
        self.unflushed.remove(&block);
    }

    /// Removes one possible version of a block.
    pub(crate) fn drop_version(&mut self, block: usize, version: usize) {
        if let Some(versions) = self.unflushed.get_mut(&block) {
            versions.remove(version);
        }
    }

    /// Makes all writes up to time `covers` durable.
    pub(crate) fn flush(&mut self, covers: u64) {
        self.unflushed.retain(|_, versions| {
            let keep = versions.iter().rposition(|(_, at)| *at <= covers);
            versions.drain(..keep.unwrap_or(0));
            versions.len() > 1
        });
    }

    /// Makes all writes durable.
    pub(crate) fn flush_all(&mut self) {
        self.unflushed.clear();
    }

    /// Simulates a power loss. For each unflushed block, `pick` gets the number of versions and returns the
    /// index of the one that survives. Returns whether any block was unflushed.
    pub(crate) fn lose_cache(&mut self, mut pick: impl FnMut(usize) -> usize) -> bool {
        let unflushed = std::mem::take(&mut self.unflushed);
        for (block, versions) in &unflushed {
            self.current[*block] = versions[pick(versions.len())].0;
        }
        !unflushed.is_empty()
    }
}
