//! The leader's loop that raises the cluster feature version once every controller supports the newest one.
//! See [`stor_catalogue::feature_version`].

use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::feature_version::NEWEST;
use stor_catalogue::{Action, load};
use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{LevelReply, LevelRequest};
use stor_raft::MemberInfo;
use tonic::Status;

use crate::cluster::{Cluster, ClusterError};

/// Interval between polls while a controller is offline or runs an older version.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A controller that does not respond within this time is treated as offline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Raises the feature version once all controllers support it. Acts only while this controller is the leader.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    loop {
        if leadership.wait_for(|view| view.is_self).await.is_err() {
            return;
        }
        match raise(&cluster).await {
            // The newest supported version cannot change until this process restarts.
            Ok(true) => return,
            Ok(false) | Err(ClusterError::NotLeader) => {}
            Err(error) => tracing::warn!(%error, "cannot raise the cluster feature version yet"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tries to raise the feature version. Returns true if it is now at least the newest that this binary
/// supports.
async fn raise(cluster: &Cluster) -> Result<bool, ClusterError> {
    let mut view = cluster.read_view().await?;
    let current = load::feature_version(view.rows()).await?;
    drop(view);
    if current >= NEWEST {
        return Ok(true);
    }
    let mut members = cluster.raft.members();
    members.retain(|member| member.peer.id != cluster.raft.me().id);
    for member in &members {
        match supported_version(cluster, member).await {
            Ok(known) if known >= NEWEST => {}
            Ok(known) => {
                tracing::debug!(
                    controller = member.peer.name,
                    known,
                    "controller supports only an older feature version"
                );
                return Ok(false);
            }
            Err(status) => {
                tracing::debug!(controller = member.peer.name, %status, "cannot get the feature version of the controller");
                return Ok(false);
            }
        }
    }
    let result = cluster
        .propose(Action::RaiseFeatureVersion { to: NEWEST })
        .await?;
    Ok(result.is_ok())
}

/// Queries the newest feature version that another controller supports. A controller that predates feature
/// versions returns an error.
async fn supported_version(cluster: &Cluster, member: &MemberInfo) -> Result<u32, Status> {
    let request = async {
        let mut client = MembersClient::new(cluster.dial(member, RESPONSE_TIMEOUT).await?);
        let LevelReply { newest } = client.level(LevelRequest {}).await?.into_inner();
        Ok(newest)
    };
    let timed_out = |_| Err(Status::deadline_exceeded("request timed out"));
    tokio::time::timeout(RESPONSE_TIMEOUT, request)
        .await
        .unwrap_or_else(timed_out)
}
