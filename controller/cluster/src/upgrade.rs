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

use crate::cluster::{Cluster, Trouble};

/// Between questions to those that were not there or not as far.
const ASK: Duration = Duration::from_secs(5);
/// A controller that does not answer in this time is taken for away.
const ANSWER: Duration = Duration::from_secs(2);

/// Raises the level when all controllers can, for as long as this one runs.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    loop {
        if leadership.wait_for(|view| view.is_self).await.is_err() {
            return;
        }
        match raise(&cluster).await {
            // Another version comes with another process.
            Ok(true) => return,
            Ok(false) | Err(Trouble::NotLeader) => {}
            Err(error) => tracing::warn!(%error, "the level of the catalogue could not be raised yet"),
        }
        tokio::time::sleep(ASK).await;
    }
}

/// Whether it is as high as this version knows.
async fn raise(cluster: &Cluster) -> Result<bool, Trouble> {
    let mut look = cluster.look().await?;
    let level = load::level(look.rows()).await?;
    drop(look);
    if level >= NEWEST {
        return Ok(true);
    }
    let mut members = cluster.raft.members();
    members.retain(|member| member.peer.id != cluster.raft.me().id);
    for member in &members {
        match known_to(cluster, member).await {
            Ok(known) if known >= NEWEST => {}
            Ok(known) => {
                tracing::debug!(controller = member.peer.name, known, "an older version");
                return Ok(false);
            }
            Err(status) => {
                tracing::debug!(controller = member.peer.name, %status, "its version is not known");
                return Ok(false);
            }
        }
    }
    let done = cluster.propose(Action::RaiseLevel { to: NEWEST }).await?;
    Ok(done.is_ok())
}

/// What another controller knows. One that does not understand the question knows nothing of levels.
async fn known_to(cluster: &Cluster, member: &MemberInfo) -> Result<u32, Status> {
    let asking = async {
        let mut client = MembersClient::new(cluster.dial(member, ANSWER).await?);
        let LevelReply { newest } = client.level(LevelRequest {}).await?.into_inner();
        Ok(newest)
    };
    let late = |_| Err(Status::deadline_exceeded("no answer in time"));
    tokio::time::timeout(ANSWER, asking).await.unwrap_or_else(late)
}
