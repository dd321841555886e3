//! The identity and addresses of a cluster member.

use serde::{Deserialize, Serialize};

/// A member's identity and addresses. Part of every membership entry in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerInfo {
    /// Identifies one member with one log for the lifetime of the cluster. Never reused.
    pub id: u64,
    /// The human-readable name.
    pub name: String,
    /// The `host:port` at which other members reach [`crate::Node::serve`].
    pub peer_address: String,
    /// The address of the member's API, in a format that the application defines. Not used by this crate.
    pub api_address: String,
}

impl std::fmt::Display for PeerInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name, self.peer_address)
    }
}

/// A member's record in the Raft membership: its identity and the incarnation of its log.
///
/// The incarnation is generated when the log is created. A node that restarts with an empty directory has its
/// old id but a new incarnation, and is excluded from Raft. It has lost its votes, and the entries that it
/// acknowledged would otherwise still count towards a majority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    #[serde(flatten)]
    pub(crate) peer: PeerInfo,
    pub(crate) incarnation: String,
}
