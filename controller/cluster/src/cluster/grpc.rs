//! Addresses and error statuses that the gRPC services of a controller share.

use tonic::Status;

use super::{Cluster, Trouble};

/// Where controllers and satellites meet: TLS always.
pub fn https(address: &str) -> String {
    format!("https://{address}")
}

/// Refuses a session and names the leader where it is known.
pub(crate) fn not_leader(cluster: &Cluster) -> Status {
    let mut status = Status::failed_precondition("this controller does not lead the cluster");
    let leadership = cluster.raft.leadership().borrow().clone();
    if let Some(leader) = leadership.leader.filter(|_| !leadership.is_self)
        && let Ok(address) = https(&leader.peer_address).parse()
    {
        status.metadata_mut().insert("stor-leader", address);
    }
    status
}

/// The status for a failure of the cluster.
pub(crate) fn trouble(cluster: &Cluster, trouble: &Trouble) -> Status {
    match trouble {
        Trouble::NotLeader => not_leader(cluster),
        Trouble::Undecided(_) | Trouble::TooLarge(_) => Status::unavailable(trouble.to_string()),
        Trouble::Database(source) => {
            tracing::error!(error = %source, "reading the catalogue for a satellite failed");
            Status::internal(trouble.to_string())
        }
    }
}
