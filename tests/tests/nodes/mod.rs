//! Nodes and their pools: starting, stopping, checks, stalls and orphaned data.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod check;
mod orphans;
mod pools;
mod power;
pub(crate) mod stalls;
mod start;
mod stopping;
