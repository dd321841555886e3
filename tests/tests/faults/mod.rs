//! Fault tests: real processes are killed and paused while a client writes continuously and verifies
//! everything it reads.
//!
//! Each test has its own cluster and can run in parallel with others. No test checks how long something took;
//! the longest waits are only printed.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod agent;
mod attach_tokens;
mod backup;
mod ca_rotation;
mod certificates;
mod controllers;
pub(crate) mod dead_disk;
mod deletion;
mod dependencies;
mod drbd_devices;
mod engine;
mod file_damage;
mod floods;
pub(crate) mod handover;
mod leader;
mod locality;
mod membership;
mod migration;
mod moving;
mod node_check;
mod power;
mod rebalance;
mod replicas;
mod resize;
mod resync;
mod rollback;
mod scrub;
mod sectors;
mod sharing;
mod slow_replica;
mod stalls;
mod stopping;
mod takeover;
