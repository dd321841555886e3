//! The Stor controller: the catalogue of desired state, replica placement, the satellite sessions that apply
//! that state, and the REST API.

pub mod restore;
pub mod server;
pub mod settings;

// Mutations are deliberate bugs for tests. No binary that serves data may be built with them.
const _: () = assert!(
    !stor_replication::MUTATIONS_ENABLED,
    "built with the feature `mutations` of stor-replication"
);
