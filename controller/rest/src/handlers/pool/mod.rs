//! Pools, their disks and their balance.

pub(super) mod orphans;
pub(super) mod pool_backing;
pub(super) mod pool_disks;
pub(super) mod pool_extend;
pub(super) mod pool_replace;
pub(super) mod pools;
pub(super) mod rebalance;
