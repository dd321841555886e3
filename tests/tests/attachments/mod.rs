//! Engines, devices and the nodes that use a volume: crashes, handovers, takeovers and multi-attach.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod agent;
mod drbd_devices;
mod engine;
pub(crate) mod handover;
mod migration;
mod sectors;
mod sharing;
mod takeover;
