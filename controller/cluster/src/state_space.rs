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
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs as long as the Raft node does; works while it leads.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    while leadership.wait_for(|view| view.is_self).await.is_ok() {
        let members = cluster.raft.members();
        let answers = join_all(members.iter().map(|member| ask(&cluster, member))).await;
        // A controller that is down has its own health check. One of release 0.1.0 does not answer this.
        let directories: BTreeMap<_, _> = members
            .iter()
            .zip(answers)
            .filter_map(|(member, answer)| Some((member.peer.name.clone(), directory(answer?))))
            .collect();
        cluster.observed.set_controller_directories(directories);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The space under this controller's state directory. Cancel-safe.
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

async fn ask(cluster: &Cluster, member: &MemberInfo) -> Option<SpaceReply> {
    let asking = async {
        if member.peer.id == cluster.raft.me().id {
            return measure(cluster).await;
        }
        let mut client = MembersClient::new(cluster.dial(member, ANSWER_TIMEOUT).await?);
        Ok(client.space(SpaceRequest {}).await?.into_inner())
    };
    tokio::time::timeout(ANSWER_TIMEOUT, asking).await.ok()?.ok()
}

fn directory(space: SpaceReply) -> StateDirectory {
    StateDirectory {
        path: space.path,
        capacity_bytes: space.capacity_bytes,
        free_bytes: space.free_bytes,
        error: String::new(),
    }
}
