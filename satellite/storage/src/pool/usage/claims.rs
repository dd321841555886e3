//! The division of shared space. It looks at evenly spaced addresses, so that its memory does not grow with the pool.

use std::collections::{BTreeMap, HashMap};

/// The number of addresses in the used part of a large pool. They take about 40 MiB. A thousandth of the pool is then measured
/// to 2 %, however fragmented it is.
const SAMPLES: u64 = 1 << 21;
const BLOCK: u64 = 4096;

/// For each sampled address, the lowest rank of the holders that have it.
#[derive(Debug)]
pub(super) struct Claims {
    stride: u64,
    owners: HashMap<u64, u32>,
    /// The number of extents that were looked at.
    pub(super) extents: u32,
}

impl Claims {
    pub(super) fn new(pool_used_bytes: u64) -> Self {
        Self {
            // An odd number of blocks cannot fall in step with allocations, whose sizes are powers of two.
            stride: ((pool_used_bytes / SAMPLES / BLOCK) | 1) * BLOCK,
            owners: HashMap::new(),
            extents: 0,
        }
    }

    /// Records that a holder has `bytes` at the physical `address`.
    pub(super) fn claim(&mut self, rank: u32, address: u64, bytes: u64) {
        self.extents = self.extents.saturating_add(1);
        let end = address.saturating_add(bytes);
        // The pool has grown since its size was read.
        while self.owners.len() as u64 + bytes / self.stride > 2 * SAMPLES {
            self.stride *= 3;
            let kept = self.owners.drain().filter(|(sample, _)| sample % 3 == 0);
            self.owners = kept.map(|(sample, rank)| (sample / 3, rank)).collect();
        }
        for sample in address.div_ceil(self.stride)..end.div_ceil(self.stride) {
            let owner = self.owners.entry(sample).or_insert(rank);
            *owner = rank.min(*owner);
        }
    }

    /// The bytes by rank.
    pub(super) fn into_bytes(self) -> BTreeMap<u32, u64> {
        let mut all = BTreeMap::new();
        for rank in self.owners.into_values() {
            let bytes: &mut u64 = all.entry(rank).or_default();
            *bytes = bytes.saturating_add(self.stride);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_in_a_large_pool_are_measured_within_two_percent() {
        let mut claims = Claims::new(1 << 40);
        // Rank 1 has 2 GiB, and rank 0 every other block of them.
        claims.claim(1, 0, 2 << 30);
        for block in (0..1 << 19).step_by(2) {
            claims.claim(0, block << 12, 4096);
        }
        let found = claims.into_bytes();
        assert_eq!(found.len(), 2);
        assert!(
            found.values().all(|bytes| bytes.abs_diff(1 << 30) < 20 << 20),
            "{found:?}"
        );
    }
}
