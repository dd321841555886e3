//! A SQLite database replicated by Raft.
//!
//! An [`Application`] says what its commands are and how one of them changes the database. A [`Node`] keeps
//! the log of commands in `log.db`, agrees on it with the other nodes and applies what is committed to
//! `catalogue.db`, in the same order everywhere.
//!
//! ```text
//!  propose ──► openraft ──► log.db (fsync) ──► other nodes
//!                 │ committed
//!                 ▼
//!              Machine ──► catalogue.db (one transaction per batch, `last_applied` inside) ──► reader()
//! ```
//!
//! Promises: a reply to [`Node::propose`] means that a majority has the command on disk; a database that was
//! cut off at any moment opens again and continues; a node never runs on files it does not understand.
//! Members show each other a certificate of the cluster ([`stor_pki`]); nobody else is listened to.
//! Does not do: tenancy, any knowledge of what the commands mean.

mod application;
mod applied_state;
mod database;
mod directory;
mod forward;
mod log;
mod membership;
mod network;
mod node;
mod options;
mod peer;
mod replay;
mod restore;
mod service;
mod snapshot;
mod snapshot_file;
mod state_machine;
mod storage_error;
mod type_config;
mod wire;

#[cfg(test)]
mod storage_suite;

pub use application::{Application, migrator};
pub use directory::DirectoryError;
pub use forward::ForwardError;
pub use membership::join::{JoinError, join};
pub use membership::{MemberInfo, MembershipError};
pub use network::channel::LARGEST_ANSWER;
pub use network::peer_probe::{Listening, who_listens};
pub use node::leadership::Leadership;
pub use node::propose::ProposeError;
pub use node::startup::OpenError;
pub use node::{InitializeError, Node};
pub use options::{Options, Timing};
pub use peer::PeerInfo;
pub use replay::{ReplayError, install_copy, prepare, replay};
pub use restore::{Origin, RestoreError, discard, examine, restore};
pub use service::{PeerHandler, ServeError};
pub use stor_proto::peer::{Header, HttpRequest, HttpResponse};
