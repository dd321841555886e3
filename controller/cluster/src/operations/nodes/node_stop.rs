//! The check before a machine is stopped: whether every volume and the quorum of the controllers carry on without it.
//! It reserves nothing, so it holds for one machine at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use stor_api::objects::{Controller, ControllerRole, ReplicaState, StopCheck, StopObstacle};
use stor_catalogue::node;
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, Volume, VolumeFilter, VolumePhase};
use stor_decisions::observed::Observations;
use stor_decisions::{status, verdict};
use stor_input::address::host_and_port;
use stor_proto::satellite::FaultKind;
use stor_replication::ids::ReplicaId;

use crate::cluster::{Cluster, Context};
use crate::operations::{OperationError, Result};
use crate::removal_guard::{Evidence, Question, about_replicas};

const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Attached volumes are probed first. The others are judged by their last report.
const MAX_PROBES_PER_NODE: usize = 256;

/// Checks the machine of the node or controller `name`. Cancel-safe.
pub async fn check(ctx: &Context, name: &str, mut controllers: Vec<Controller>) -> Result<StopCheck> {
    let mut view = ctx.read_view().await?;
    let mut nodes = node::nodes(view.rows()).await?;
    let node_hosts = nodes
        .iter()
        .filter(|node| node.name == name)
        .map(|node| node.address.as_str());
    let controller_hosts = controllers.iter().filter(|one| one.name == name).map(host_of);
    let hosts: Vec<String> = node_hosts.chain(controller_hosts).map(str::to_owned).collect();
    if hosts.is_empty() {
        return Err(OperationError::not_found(Kind::Node, name));
    }
    // The members of a quickstart cluster stand for separate machines.
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let stops = |member: &str, host: &str| {
        member == name || !is_loopback(host) && hosts.iter().any(|one| one.eq_ignore_ascii_case(host))
    };
    // Diskless nodes can share the address of a gateway.
    nodes.retain(|node| node.name == name || node.tenant.is_none() && stops(&node.name, &node.address));
    let stopped: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let mut volumes = BTreeMap::new();
    for node in &stopped {
        let found = volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?;
        volumes.extend(found.into_iter().map(|volume| (volume.name.clone(), volume)));
    }
    drop(view);
    let evidence = Evidence::gather(ctx.cluster(), questions(volumes.values().collect(), &stopped));
    let (evidence, ()) = tokio::join!(evidence, confirm_online(ctx.cluster(), &mut controllers));
    let observed = ctx.cluster().observed.snapshot();

    let mut obstacles = Vec::from_iter(quorum(&controllers, |one| stops(&one.name, host_of(one))));
    obstacles.extend(
        volumes
            .values()
            .filter_map(|volume| outage(volume, &stopped, &evidence, &observed)),
    );
    Ok(StopCheck::new(name.to_owned(), obstacles))
}

/// The probes of the remaining replicas. A node that has just stopped or lost a file is still reported as healthy.
fn questions(mut volumes: Vec<&Volume>, stopped: &[&str]) -> Vec<Question> {
    volumes.sort_by_key(|volume| volume.row.owner.is_none());
    let mut counts = BTreeMap::new();
    let mut questions: Vec<_> = volumes
        .iter()
        .flat_map(|volume| about_replicas(volume, &[]))
        .collect();
    questions.retain(|(node, _)| {
        let count = counts.entry(node.clone()).or_insert(0);
        *count += 1;
        *count <= MAX_PROBES_PER_NODE && !stopped.contains(&node.as_str())
    });
    questions
}

/// Marks the followers as offline that accept no connection now.
async fn confirm_online(cluster: &Cluster, controllers: &mut [Controller]) {
    let members = &cluster.raft.members();
    join_all(
        controllers
            .iter_mut()
            .filter(|one| one.online)
            .map(|one| async move {
                if let Some(member) = members
                    .iter()
                    .find(|member| member.peer.id == one.id && !member.leader)
                {
                    one.online = cluster.dial(member, DIAL_TIMEOUT).await.is_ok();
                }
            }),
    )
    .await;
}

fn host_of(controller: &Controller) -> &str {
    let address = controller.peer_address.trim_start_matches("https://");
    host_and_port(address).map_or(address, |(host, _)| host)
}

fn quorum(controllers: &[Controller], stops: impl Fn(&Controller) -> bool) -> Option<StopObstacle> {
    let voters = || {
        controllers
            .iter()
            .filter(|one| one.role != ControllerRole::Learner)
    };
    let stopped = voters().find(|one| stops(one))?;
    let (all, left) = (
        voters().count(),
        voters().filter(|one| one.online && !stops(one)).count(),
    );
    (left <= all / 2).then(|| {
        StopObstacle::new(
            format!("controller/{}", stopped.name),
            format!("the quorum would be lost: {left} of {all} controllers would remain"),
            "start the other controllers, or add some: storctl controller list".to_owned(),
        )
    })
}

fn outage(
    volume: &Volume,
    stopped: &[&str],
    evidence: &Evidence,
    observed: &Observations,
) -> Option<StopObstacle> {
    let (name, label, row) = (&volume.name, volume.label(), &volume.row);
    let obstacle = |message, remedy| Some(StopObstacle::new(format!("volume/{name}"), message, remedy));
    if let Some(node) = stopped.iter().find(|node| volume.user_attachment(node).is_some()) {
        if let Some(target) = &volume.target {
            return Some(StopObstacle::new(
                format!("target/{target}"),
                format!("{node} is the gateway of target {target}"),
                format!("move it: storctl target move {target}"),
            ));
        }
        return obstacle(
            format!("volume {label} is attached on {node}"),
            format!("move its workload, or detach it: storctl volume detach {name} --node {node}"),
        );
    }
    let replicas = status::replicas(volume, observed);
    // Nobody can use a volume in the trash, and a view can be opened again.
    if volume.phase != VolumePhase::Available
        || volume.is_hidden()
        || volume.view_ends.is_some() && row.owner.is_none()
        || !replicas
            .iter()
            .any(|one| one.in_sync && stopped.contains(&one.node.as_str()))
    {
        return None;
    }
    let engine = row
        .owner
        .as_ref()
        .and_then(|owner| observed.engine(owner, row.volume, row.view.epoch.0));
    let faults = || {
        engine
            .into_iter()
            .flat_map(|engine| &engine.faults)
            .filter(|fault| fault.kind() != FaultKind::Slow)
    };
    let left = replicas.iter().filter(|one| {
        one.state == ReplicaState::InSync
            && !one.leaving
            && evidence.has_answer_from(&one.node)
            && !evidence.denies(&one.node, row.volume, ReplicaId(one.id))
            && observed
                .replica(&one.node, row.volume, ReplicaId(one.id))
                .is_some()
            && !verdict::is_rolled_back(volume, ReplicaId(one.id), observed)
            && faults().all(|fault| fault.replica != one.id)
    });
    let stays: Vec<_> = left.map(|one| ReplicaId(one.id)).collect();
    let (left, min) = (stays.len(), row.effective_min_in_sync());
    if left >= min {
        let goes = replicas.iter().filter(|one| stopped.contains(&one.node.as_str()));
        let goes: Vec<_> = goes.map(|one| ReplicaId(one.id)).collect();
        let objection = verdict::objection(volume, &stays, &goes, observed)?;
        return obstacle(
            format!(
                "volume {label} would have no good replica: the {}",
                objection.reason
            ),
            objection.remedy,
        );
    }
    let remedy = if replicas.len() > min {
        format!(
            "wait until its other replicas are in sync: storctl replica list {name}; to resync a slow one now: \
             storctl replica resync {name}"
        )
    } else {
        format!("add a replica: storctl volume set {name} --replicas {}", min + 1)
    };
    obstacle(
        format!("volume {label} would be unavailable: it needs {min} in sync, and {left} would remain"),
        remedy,
    )
}
