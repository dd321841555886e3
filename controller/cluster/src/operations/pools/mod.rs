//! Pools and their disks.

pub mod disks;
pub mod orphans;
pub mod pool_replace;
