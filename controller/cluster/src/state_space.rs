//! The leader's loop that collects the free space under every controller's state directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use stor_proto::satellite::StateDirectory;
use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{SpaceReply, SpaceRequest};
use stor_raft::MemberInfo;
use tonic::Status;

use crate::cluster::Cluster;

const INTERVAL: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the Raft node stops. Does work only while this controller is the leader.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    while leadership.wait_for(|view| view.is_self).await.is_ok() {
        let members = cluster.raft.members();
        let responses = join_all(members.iter().map(|member| fetch_space(&cluster, member))).await;
        // An offline controller has its own health check.
        let directories: BTreeMap<_, _> = members
            .iter()
            .zip(responses)
            .filter_map(|(member, response)| Some((member.peer.name.clone(), directory(response?))))
            .collect();
        cluster.observed.set_controller_directories(directories);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Measures the space in this controller's state directory. Cancel-safe.
pub(crate) async fn measure(cluster: &Cluster) -> Result<SpaceReply, Status> {
    let dir = cluster.raft.dir().to_owned();
    let path = dir.display().to_string();
    let measured = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&dir)).await;
    let space = measured
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(SpaceReply {
        path,
        capacity_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
    })
}

async fn fetch_space(cluster: &Cluster, member: &MemberInfo) -> Option<SpaceReply> {
    let request = async {
        if member.peer.id == cluster.raft.me().id {
            return measure(cluster).await;
        }
        let mut client = MembersClient::new(cluster.dial(member, RESPONSE_TIMEOUT).await?);
        Ok(client.space(SpaceRequest {}).await?.into_inner())
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()
}

fn directory(space: SpaceReply) -> StateDirectory {
    StateDirectory {
        path: space.path,
        capacity_bytes: space.capacity_bytes,
        free_bytes: space.free_bytes,
        error: String::new(),
    }
}
