//! Integration tests that run Raft nodes with a small key-value application over loopback connections.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod addresses;
mod failover;
mod invalid_rpcs;
mod killed;
mod lost_log;
mod members;
mod pairs;
mod repair;
mod restart;
mod restored;
mod schema;
mod shared_machine;
mod snapshots;
mod startup_errors;
