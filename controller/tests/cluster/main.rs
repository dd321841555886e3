//! Controllers as they run, over their real ports, with satellites that only pretend.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::print_stdout
)]

mod access;
mod anywhere;
mod api;
mod authority;
mod callers;
mod controllers;
#[path = "../../catalogue/src/tests/dump.rs"]
mod dump;
mod failover;
mod garbage;
mod others;
mod random;
mod restored;
mod satellite;
mod scrubs;
mod sessions;
mod tenants;
mod volumes;
