//! Compatibility with release 0.1.0: its stored data stays readable, and its interfaces stay available.
//!
//! The fixtures in `tests/fixtures/0.1.0` were written by that release. A failure here means that the code
//! has to change, not the fixture. See `docs/dev/compatibility.md`.

mod cli;
mod fixture;
mod identifiers;
mod messages;
mod old_cluster;
mod rest;
mod state_files;
mod upgrade;
