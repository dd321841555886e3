//! The agent of Stor's satellite, which reconciles a node with its desired state.
//!
//! It runs the replica server ([`stor_satellite_server`]) and starts an engine ([`stor_satellite_engine`]) for
//! each attached volume. It handles no I/O request of a volume, so it is not optimised for speed.

pub mod agent;
pub mod attach;
pub mod backup;
pub mod catalogue_requests;
pub mod check;
mod data_client;
pub mod desired;
pub mod freeze;
pub mod gateway;
mod import;
mod job;
mod mutations;
pub mod rebuild;
mod snapshot_checks;
mod snapshot_reader;
pub mod state_dir;
mod state_journal;
mod unfinished_replica;

// Mutations are deliberate bugs for tests. A binary that serves data must never be built with them.
const _: () = assert!(
    !stor_replication::MUTATIONS_ENABLED,
    "the satellite must not be built with the `mutations` feature of stor-replication"
);
