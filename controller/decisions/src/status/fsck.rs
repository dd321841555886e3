//! Consistency check (`fsck`) between the catalogue and the data that nodes report, object by object.
//!
//! The cluster status shows the effect on volumes and merges similar findings. This check lists each
//! inconsistency separately, with its remedy. A node that is not connected cannot be checked, which is also a
//! finding. Replicas and snapshot replicas that are being created or deleted are skipped.

use std::collections::BTreeMap;

use stor_api::objects::{Check, Severity};
use stor_api::size;
use stor_catalogue::node::Node;
use stor_catalogue::recovery::is_newer_view;
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase, SnapshotReplicaPhase};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_proto::satellite::{ReplicaState, ReplicaStatus, SnapshotReplicaState};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId, View, VolumeId};

use super::check::check;
use crate::observed::Observations;

/// Returns all consistency findings, sorted by object.
pub fn consistency_findings(
    nodes: &[Node],
    volumes: &[Volume],
    snapshots: &[Snapshot],
    observed: &Observations,
) -> Vec<Check> {
    let mut found = unreported_nodes(nodes, observed);
    for volume in volumes.iter().filter(|one| one.phase != VolumePhase::Deleting) {
        found.extend(replicas(volume, observed));
        found.extend(unserved(volume, observed));
    }
    found.extend(strays(volumes, observed));
    for snapshot in snapshots.iter().filter(|one| one.phase == SnapshotPhase::Ready) {
        found.extend(snapshot_replicas(snapshot, observed));
    }
    found.extend(orphans(observed));
    found.extend(super::unknown_volumes::checks(volumes, observed, false));
    found.sort_by_cached_key(sort_key);
    found
}

/// The sort key of a finding.
pub fn sort_key(finding: &Check) -> String {
    format!(
        "{} {} {}",
        finding.objects.join(" "),
        finding.code,
        finding.message
    )
}

fn unreported_nodes(nodes: &[Node], observed: &Observations) -> Vec<Check> {
    let offline = nodes.iter().filter(|node| observed.node(&node.name).is_none());
    let to_check = |node: &Node| {
        check(
            "NODE_UNHEARD",
            Severity::Warning,
            format!("cannot check node {}: it is not connected", node.name),
            format!("node/{}", node.name),
            "start stor-satellite on the node, then repeat the check",
        )
    };
    offline.map(to_check).collect()
}

fn replicas(volume: &Volume, observed: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (id, member) in &volume.row.replicas {
        let ready = volume
            .locations
            .get(id)
            .is_some_and(|location| location.phase == ReplicaPhase::Ready);
        if !ready || observed.node(&member.node).is_none() {
            continue;
        }
        let subject = format!("replica {id} of volume {} on node {}", volume.name, member.node);
        let report = observed.replica(&member.node, volume.row.volume, *id);
        if let Some((code, severity, problem, remedy)) = replica(volume, *id, report) {
            let object = format!("replica/{}/{}", volume.name, member.node);
            found.push(check(
                code,
                severity,
                format!("{subject} {problem}"),
                object,
                &remedy,
            ));
        }
    }
    found
}

/// Checks one replica against its node's report. Returns the code, severity, problem and remedy of a finding.
fn replica(
    volume: &Volume,
    id: ReplicaId,
    report: Option<&ReplicaStatus>,
) -> Option<(&'static str, Severity, String, String)> {
    let name = &volume.name;
    let replace = format!("storctl replica remove {name} --id {id}, then storctl replica add {name}");
    let Some(report) = report.filter(|report| report.state() != ReplicaState::Unspecified) else {
        let remedy = "check the state of its pool: storctl pool list".to_owned();
        return Some((
            "REPLICA_UNREPORTED",
            Severity::Warning,
            "is not reported by its node".to_owned(),
            remedy,
        ));
    };
    let stored = View {
        epoch: Epoch(report.stored_epoch),
        config: ConfigSeq(report.stored_config),
    };
    if is_newer_view(stored, volume.row.view) {
        let problem = format!(
            "is at view {stored}, which is newer than the catalogue's view {}",
            volume.row.view
        );
        let remedy = format!("inspect the state of the replicas: storctl volume adopt {name} --dry-run");
        return Some(("CATALOGUE_BEHIND", Severity::Error, problem, remedy));
    }
    match report.state() {
        ReplicaState::Missing => {
            return Some((
                "REPLICA_MISSING",
                Severity::Error,
                "is missing".to_owned(),
                format!("reattach its disk, or replace the replica: {replace}"),
            ));
        }
        ReplicaState::Failed => {
            let problem = format!("is unusable: {}", report.error);
            return Some((
                "REPLICA_FAILED",
                Severity::Error,
                problem,
                format!("if the error persists, replace the replica: {replace}"),
            ));
        }
        ReplicaState::Unspecified | ReplicaState::Ready | ReplicaState::Deleted | ReplicaState::Found => {}
    }
    if !report.lineage.is_empty() && report.lineage != volume.row.lineage.to_string() {
        let problem = "holds data of a different lineage than the volume".to_owned();
        return Some(("REPLICA_LINEAGE", Severity::Error, problem, replace));
    }
    // Replicas grow before the volume does.
    let (min, max) = (volume.row.size, volume.grow_to.unwrap_or(volume.row.size));
    if report.size_bytes != 0 && !(min..=max.max(min)).contains(&report.size_bytes) {
        let problem = format!(
            "has size {}, but the volume has size {}",
            size::format(report.size_bytes),
            size::format(min)
        );
        return Some(("REPLICA_SIZE", Severity::Error, problem, replace));
    }
    None
}

/// Finds an attachment whose node runs no engine for it.
fn unserved(volume: &Volume, observed: &Observations) -> Option<Check> {
    let owner = volume.row.owner.as_deref()?;
    observed.node(owner)?;
    if observed
        .engine(owner, volume.row.volume, volume.row.view.epoch.0)
        .is_some()
    {
        return None;
    }
    let name = &volume.name;
    Some(check(
        "ATTACHMENT_UNSERVED",
        Severity::Error,
        format!(
            "volume {name} is attached on node {owner}, which runs no engine of epoch {} for it",
            volume.row.view.epoch
        ),
        format!("volume/{name}"),
        &format!(
            "check the satellite's log on that node, or run storctl volume detach {name} and attach the \
             volume again"
        ),
    ))
}

/// Finds engines that have no attachment.
fn strays(volumes: &[Volume], observed: &Observations) -> Vec<Check> {
    let rows: BTreeMap<VolumeId, &Volume> = volumes.iter().map(|one| (one.row.volume, one)).collect();
    let mut found = Vec::new();
    for (node, node_report) in observed.nodes().filter(|(node, _)| observed.node(node).is_some()) {
        for (id, engine) in &node_report.engines {
            let row = rows.get(id);
            // The engine of a secondary is legitimate: it forwards to the primary.
            let is_attached =
                |row: &&Volume| row.row.owner.as_deref() == Some(node) || row.secondaries.contains_key(node);
            if row.is_some_and(is_attached) {
                continue;
            }
            let name = row.map_or_else(|| id.to_string(), |row| row.name.clone());
            found.push(check(
                "ENGINE_STRAY",
                Severity::Warning,
                format!(
                    "node {node} runs an engine of epoch {} for volume {name}, which is not attached there",
                    engine.epoch
                ),
                format!("volume/{name}"),
                "the engine cannot modify data and stops when its node receives the desired state; if it \
                 keeps running, restart stor-satellite on the node",
            ));
        }
    }
    found
}

fn snapshot_replicas(snapshot: &Snapshot, observed: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (replica, copy) in &snapshot.replicas {
        if copy.phase != SnapshotReplicaPhase::Ready || observed.node(&copy.node).is_none() {
            continue;
        }
        let report = observed.snapshot_replica(&copy.node, snapshot.id, *replica);
        let problem = match report.map(|report| (report.state(), &report.error)) {
            Some((SnapshotReplicaState::Present | SnapshotReplicaState::Copying, _)) => continue,
            Some((SnapshotReplicaState::Failed, error)) => format!("is unusable: {error}"),
            Some((SnapshotReplicaState::Missing, _)) => "is missing".to_owned(),
            Some((SnapshotReplicaState::Unspecified | SnapshotReplicaState::Deleted, _)) | None => {
                "is not reported by its node".to_owned()
            }
        };
        found.push(check(
            "COPY_MISSING",
            Severity::Warning,
            format!(
                "the replica of snapshot {} on node {} {problem}",
                snapshot.full_name(),
                copy.node
            ),
            format!("snapshot/{}", snapshot.full_name()),
            "reattach its disk; a lost snapshot replica is rebuilt automatically from another node",
        ));
    }
    found
}

/// Finds orphans in pools, and pools that could not be scanned for orphans.
fn orphans(observed: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (node, node_report) in observed.nodes().filter(|(node, _)| observed.node(node).is_some()) {
        for (name, pool) in &node_report.pools {
            let object = format!("pool/{name}/{node}");
            if !pool.checked {
                let message = format!("pool {name} on node {node} could not be scanned");
                let remedy = "see storctl pool list for the reason; no pool is scanned until the recovery of a \
                     restored catalogue is complete";
                found.push(check(
                    "POOL_UNCHECKED",
                    Severity::Warning,
                    message,
                    object,
                    remedy,
                ));
            } else if let Some(first) = pool.orphans.first() {
                let message = format!(
                    "pool {name} on node {node} holds {} orphaned item(s), such as {}",
                    pool.orphans.len(),
                    first.name
                );
                let remedy = "list them with storctl pool check, and add --remove to remove them";
                found.push(check("ORPHANS", Severity::Warning, message, object, remedy));
            }
        }
    }
    found
}
