//! Addresses and error statuses that the gRPC services of a controller share.

use std::error::Error as _;
use std::sync::Arc;

use tonic::Status;

use super::{Cluster, ClusterError};

/// Returns the URL for a peer address. Connections between controllers and satellites always use TLS.
pub fn https(address: &str) -> String {
    format!("https://{address}")
}

/// Returns the status that rejects a request on a non-leader. It includes the leader's address, if known.
pub(crate) fn not_leader(cluster: &Cluster) -> Status {
    let mut status = Status::failed_precondition(ClusterError::NotLeader.to_string());
    status.set_source(Arc::new(ClusterError::NotLeader));
    let leadership = cluster.raft.leadership().borrow().clone();
    if let Some(leader) = leadership.leader.filter(|_| !leadership.is_self)
        && let Ok(address) = https(&leader.peer_address).parse()
    {
        status.metadata_mut().insert(stor_proto::LEADER_KEY, address);
    }
    status
}

/// Whether [`not_leader`] has made this status.
pub(crate) fn is_not_leader(status: &Status) -> bool {
    let source = status.source().and_then(|source| source.downcast_ref());
    matches!(source, Some(ClusterError::NotLeader))
}

/// Converts a [`ClusterError`] to a gRPC status.
pub(crate) fn error_status(cluster: &Cluster, error: &ClusterError) -> Status {
    match error {
        ClusterError::NotLeader => not_leader(cluster),
        ClusterError::OutcomeUnknown(_) | ClusterError::TooLarge(_) => Status::unavailable(error.to_string()),
        ClusterError::Database(source) => {
            tracing::error!(error = %source, "cannot read the catalogue for a satellite");
            Status::internal(error.to_string())
        }
    }
}
