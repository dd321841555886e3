//! Stor's satellite: the agent that makes a node what the catalogue wants, the server of its replicas
//! and the engines of the volumes attached to it.

pub mod agent;
pub mod attach;
pub mod catalogue_requests;
mod channel;
pub mod desired;
pub mod engine;
pub mod engine_control;
pub mod failpoint;
mod multi_attach;
mod mutations;
mod payload;
pub mod peer_tls;
pub mod pool;
pub mod replica_server;
pub mod snapshot;
pub mod state_dir;
pub mod state_file;

// Deliberate defects are for tests: nothing that serves data may be built with them.
const _: () = assert!(
    !stor_replication::DEFECTS,
    "built with the feature `defects` of stor-replication"
);
