//! Exhaustive model checker for the replication protocol on one block. See `docs/dev/model.md`.
//!
//! A [`State`](state::State) is the complete system state, and a [`Step`](protocol::Step) is one transition.
//! Each module lists the enabled steps of its kind and applies them. The code that applies a step does not
//! check its preconditions again. Disabling a [`Rule`](rules::Rule) changes one condition.
//!
//! Non-goals: time, more than one block, liveness.

pub(crate) mod canonical;
pub(crate) mod catalogue;
pub mod check;
pub mod checksums;
pub(crate) mod engine;
pub(crate) mod io;
pub(crate) mod membership;
pub mod properties;
pub mod protocol;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod resync;
pub mod rules;
pub mod scope;
pub(crate) mod snapshot;
pub mod state;
pub(crate) mod superseded;
pub(crate) mod switchover;
pub mod table;
pub mod trace;
