//! Catalogue tests with real processes: linearizability of the API, and recovery after a restore.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod addresses;
mod clones;
pub(crate) mod commands;
pub(crate) mod disks_only;
mod linear;
mod register;
pub(crate) mod restored;
mod revoked;
