//! The leader's loop that collects the software versions of the controllers, and raises the cluster feature version
//! once every controller supports the newest one. See [`stor_catalogue::feature_version`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use stor_catalogue::feature_version::NEWEST;
use stor_catalogue::{Action, cluster};
use stor_decisions::observed::ControllerSoftware;
use stor_proto::trust::members_client::MembersClient;
use stor_proto::trust::{LevelReply, LevelRequest};
use stor_raft::MemberInfo;

use crate::cluster::{Cluster, ClusterError};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A controller that does not respond within this time is treated as offline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the Raft node stops. Acts only while this controller is the leader.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    // The newest supported version cannot change until this process restarts.
    let mut is_raised = false;
    while leadership.wait_for(|view| view.is_self).await.is_ok() {
        let members = cluster.raft.members();
        let responses = join_all(members.iter().map(|member| software(&cluster, member))).await;
        let is_supported =
            (responses.iter()).all(|one| one.as_ref().is_some_and(|one| one.feature_version >= NEWEST));
        let named = members.iter().zip(responses);
        let named: BTreeMap<_, _> = named
            .filter_map(|(member, software)| Some((member.peer.name.clone(), software?)))
            .collect();
        cluster.observed.set_controller_software(named);
        if is_supported && !is_raised {
            match raise(&cluster, &members).await {
                Ok(raised) => is_raised = raised,
                Err(ClusterError::NotLeader) => {}
                Err(error) => tracing::warn!(%error, "cannot raise the cluster feature version yet"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tries to raise the feature version, which all of `polled` support. Returns true if it is now the newest that this
/// binary supports.
async fn raise(cluster: &Cluster, polled: &[MemberInfo]) -> Result<bool, ClusterError> {
    let current = cluster::feature_version(cluster.read_view().await?.rows()).await?;
    if current >= NEWEST {
        return Ok(true);
    }
    let was_polled = |member: &MemberInfo| polled.iter().any(|one| one.peer.id == member.peer.id);
    if !cluster.raft.members().iter().all(was_polled) {
        return Ok(false);
    }
    let result = cluster
        .propose(Action::RaiseFeatureVersion { to: NEWEST })
        .await?;
    Ok(result.is_ok())
}

/// Queries the software of a controller. Returns `None` if it does not respond.
async fn software(cluster: &Cluster, member: &MemberInfo) -> Option<ControllerSoftware> {
    if member.peer.id == cluster.raft.me().id {
        return Some(ControllerSoftware {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_version: NEWEST,
        });
    }
    let request = async {
        let mut client = MembersClient::new(cluster.dial(member, RESPONSE_TIMEOUT).await?);
        client.level(LevelRequest {}).await
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?;
    let response = response.inspect_err(|status| {
        tracing::debug!(controller = member.peer.name, %status, "cannot get the version of the controller");
    });
    let LevelReply { newest, version } = response.ok()?.into_inner();
    Some(ControllerSoftware {
        version,
        feature_version: newest,
    })
}
