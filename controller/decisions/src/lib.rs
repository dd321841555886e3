//! The controller's decisions, as functions of catalogue rows and of the reports in [`observed`].
//!
//! [`placement`] chooses nodes and pools, [`recovery`] compares a restored catalogue with the data, [`schedule`]
//! finds due runs and expired snapshots, [`verdict`] says which copy is good, and [`status`] builds API objects and
//! health checks.
//!
//! Nothing here reads the database or uses the network. `stor-cluster` loads the rows and proposes the commands.

pub mod checksums;
pub mod drbd_device;
pub mod expendable;
pub mod freeze;
pub mod leadership;
pub mod mirror;
pub mod observed;
pub mod offline_use;
pub mod placement;
pub mod policy;
pub mod protection;
pub mod recovery;
#[cfg(test)]
mod samples;
pub mod schedule;
pub mod shares;
pub mod status;
pub mod target;
pub mod verdict;
pub mod wait_clock;
pub mod webhook;
