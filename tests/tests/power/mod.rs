//! Power failure tests. All files of the cluster are on disks that lose unflushed data at a power cut.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod catalogue;
mod cuts;
mod disk;
mod ledger;
mod load;
mod machines;
mod restore;
mod snapshot;
