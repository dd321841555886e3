//! Real processes, killed and stopped under a client that never stops writing and checks all it reads.
//!
//! Each test has a cluster of its own and may run beside others. No test judges how long something took; the
//! longest waits are printed.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod agent;
mod authority;
mod backup;
mod certificates;
mod controllers;
mod dead_disk;
mod deletion;
mod engine;
mod floods;
mod leader;
mod members;
mod migration;
mod moving;
mod power;
mod rebalance;
mod replicas;
mod resize;
mod resync;
mod rights;
mod rollback;
mod scrub;
mod sharing;
mod stopping;
mod takeover;
mod waiting;
