//! Integration tests that run real controllers on real ports, with fake satellites.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::print_stdout
)]

mod access;
mod annotations;
mod api;
mod api_fuzz;
mod backup_coverage;
mod backup_restore;
mod ca_rotation;
mod callers;
mod ceilings;
mod controllers;
mod conversion;
mod denials;
#[path = "../../catalogue/src/tests/dump.rs"]
mod dump;
mod failover;
mod leader_tasks;
mod log_filters;
mod messages;
mod node_check;
mod openapi;
mod placement_controls;
mod raft_snapshots;
mod random;
mod removal_guard;
mod satellite;
mod schedules;
mod scrubs;
mod sessions;
#[path = "../../raft/tests/cluster/shared_machine.rs"]
mod shared_machine;
mod source_networks;
mod targets;
mod tenant_isolation;
mod tenants;
mod transports;
mod volumes;
mod webhooks;
