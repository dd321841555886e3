//! The integration tests of the satellite.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod agent_engines;
mod agent_journal;
mod agent_pools;
mod agent_run;
mod agent_session;
mod agent_state;
mod engine;
mod fake_controller;
mod one_kernel;
mod served;
