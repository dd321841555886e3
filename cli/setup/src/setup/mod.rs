//! Machine setup: `storctl init` creates a cluster on this machine, and `storctl join` adds this machine to
//! one.
//!
//! Both write the configuration files, enrol the daemons and start their systemd units.
//!
//! Guarantees:
//!
//! * Each run derives the remaining steps from the files of the daemons and from the cluster. There is no
//!   progress file, so a run can follow an interrupted one, or a manual installation.
//! * An existing configuration file, unit or state directory is never replaced.
//! * No join token is created for a node that has connected before, because its use revokes that node's key.
//! * The API token of the join line is not stored.
//!
//! Non-goals: installing programs or images, preparing disks, and undoing a setup.

mod address;
mod config;
mod controller;
mod controller_queue;
mod host;
mod init;
mod join;
mod machine;
mod node;
mod retry;
mod state;
mod units;

pub use init::init;
pub use join::{JoinArgs, join};
pub use machine::MachineArgs;
