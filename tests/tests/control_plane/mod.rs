//! Controllers that crash, change their members or lose an outside service.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

pub(crate) mod backup;
mod crashes;
mod dependencies;
mod leader;
mod lost_leader;
mod membership;
