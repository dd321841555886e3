//! A SQLite database replicated by Raft.
//!
//! An [`Application`] defines its commands and how each one changes the database. A [`Node`] stores the
//! command log in `log.db`, replicates it to the other nodes, and applies committed commands to
//! `catalogue.db` in the same order on every node.
//!
//! ```text
//!  propose ──► openraft ──► log.db (fsync) ──► other nodes
//!                 │ committed
//!                 ▼
//!           StateMachine ──► catalogue.db (one transaction per batch, `last_applied` inside) ──► reader()
//! ```
//!
//! Guarantees:
//! * A reply from [`Node::propose`] means that a majority has the command on disk.
//! * A node that crashes at any point can reopen its files and continue.
//! * A node never runs on files whose format it does not support.
//! * Members authenticate each other with cluster certificates ([`stor_pki`]); other peers are rejected.
//!
//! Non-goals: tenancy, and interpreting commands.

mod application;
mod applied_state;
mod conversion;
mod database;
mod directory;
mod forward;
mod log;
mod membership;
mod network;
mod node;
mod open;
mod options;
mod peer;
mod repair;
mod replay;
mod restore;
mod service;
mod snapshot;
mod snapshot_file;
mod state_machine;
mod storage_error;
mod type_config;
mod wire;
mod write_connection;

#[cfg(test)]
mod storage_suite;

pub use application::{Application, migrator};
pub use directory::DirectoryError;
pub use forward::ForwardError;
pub use log::disk_watch::DiskHangs;
pub use membership::join::{JoinError, join};
pub use membership::{MemberInfo, MembershipError};
pub use network::channel::MAX_RESPONSE_BODY_BYTES;
pub use network::peer_probe::{ProbedPeer, probe_peer};
pub use node::integrity::suspect_damage;
pub use node::leadership::Leadership;
pub use node::propose::ProposeError;
pub use node::startup::OpenError;
pub use node::{InitializeError, Node};
pub use options::{Options, Timing};
pub use peer::PeerInfo;
pub use repair::{RepairError, Repaired, repair};
pub use replay::{ReplayError, install_copy, prepare, replay};
pub use restore::{Origin, RestoreError, discard, examine, restore};
pub use service::{PeerHandler, ServeError};
pub use stor_proto::peer::{Header, HttpRequest, HttpResponse};
