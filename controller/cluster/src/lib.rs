//! The control plane of a controller, between the catalogue and the REST API.
//!
//! [`cluster`] holds the shared state. Satellites connect through [`session`].
//! [`operations`] turn requests into catalogue commands, and [`reconcile`] proposes the commands that need no
//! request. The decisions that need no I/O are in [`stor_decisions`].

pub mod catalogue_backup;
pub mod cluster;
pub mod credentials;
mod io_rates;
pub mod io_sampler;
mod mutations;
pub mod operations;
mod reach;
pub mod reconcile;
pub mod removal_guard;
#[cfg(test)]
#[path = "../../decisions/src/samples.rs"]
mod samples;
pub mod security;
pub mod session;
pub mod state_space;
pub mod target_input;
#[cfg(test)]
mod tests;
pub mod upgrade;
mod volume_index;
