//! Stor's controller: the catalogue of what should be, the planner that places replicas, the sessions of
//! satellites that make it so, and the REST API over all of it.

pub mod restore;
pub mod server;
pub mod settings;

// Deliberate defects are for tests: nothing that serves data may be built with them.
const _: () = assert!(
    !stor_replication::DEFECTS,
    "built with the feature `defects` of stor-replication"
);
