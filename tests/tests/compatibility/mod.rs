//! Compatibility with past releases: the stored data of all of them stays readable, and the interfaces of the
//! previous one stay available.
//!
//! The fixtures in `tests/fixtures/` were written by those releases. A failure here means that the code
//! has to change, not the fixture. See `docs/dev/compatibility.md`.

mod cli;
mod fixture;
mod identifiers;
mod linstor;
mod messages;
mod old_cluster;
mod rest;
mod state_files;
mod upgrade;
mod webhooks;
