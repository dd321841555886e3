//! Linearizability testing with blocks as registers: checks that the responses to many concurrent clients
//! could have come from a single fault-free disk.
//!
//! [`RegisterWorkload`] reads and writes the same blocks over many connections and records each request with its start
//! and end time. [`check()`] verifies the recorded history of one block. The history is kept outside the
//! volume.

mod check;
mod client;
mod record;
mod workload;

pub use check::{Violation, ZEROED, check};
pub use record::{Kind, Operation, Record, Stamp};
pub use workload::{RegisterWorkload, WorkloadResult};
