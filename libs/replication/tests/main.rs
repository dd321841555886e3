//! The integration tests of the replication protocol.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod formats;
mod invariants;
mod simulation;
