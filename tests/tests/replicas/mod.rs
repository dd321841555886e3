//! Replicas that fail, are damaged, resync, move and grow, while a client writes and verifies.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod corruption;
pub(crate) mod dead_disk;
mod deletion;
mod failures;
mod file_damage;
mod locality;
mod moving;
mod rebalance;
mod resize;
mod resync;
mod rollback;
mod scrub;
mod slow_link;
