//! Shows that the tests of `stor-replication` notice what they are there for: each deliberate defect of
//! `stor_replication::mutations` is switched on and must be caught, by a test of a rule, by the simulation, or by
//! both. What catches what is the table in `docs/replication.md`.
//!
//! ```text
//! cargo nextest run -p stor-replication-mutations -E 'test(/^table::/)'    # by the table, quickly
//! cargo test --release -p stor-replication-mutations -- --ignored make_the_table
//! ```
//!
//! The rule tests and the simulation are compiled in, and are run anew in processes of their own with
//! `STOR_DEFECT=Name`; a stack that overflows or an endless loop is a defect noticed, too.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test"
)]

// The shared test sources use the library under this name.
extern crate stor_replication_mutations as stor_replication;

#[path = "../../tests/formats/mod.rs"]
mod formats;
#[path = "../../tests/invariants/mod.rs"]
mod invariants;
#[path = "../../tests/simulation/mod.rs"]
mod simulation;

mod hunt;
mod table;
