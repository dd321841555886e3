//! Where the catalogue and what nodes hold are not the same, object by object.
//!
//! The status tells what that means for volumes, and gathers what is alike; here each difference is told by itself, with what
//! settles it. Of nodes that are not connected nothing is known, and that is told, too. What is about to change is passed over:
//! replicas and copies that are being made or removed.

use std::collections::BTreeMap;

use stor_api::objects::{Check, Severity};
use stor_api::size;
use stor_catalogue::is_above;
use stor_catalogue::row::{Node, ReplicaPhase, Volume, VolumePhase};
use stor_catalogue::snapshot::{CopyPhase, Snapshot, SnapshotPhase};
use stor_proto::satellite::{ReplicaState, ReplicaStatus, SnapshotCopyState};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId, View, VolumeId};

use super::health::check;
use crate::observed::Observations;

/// Everything that differs, by what it is about.
pub fn differences(
    nodes: &[Node],
    volumes: &[Volume],
    snapshots: &[Snapshot],
    seen: &Observations,
) -> Vec<Check> {
    let mut found = unheard(nodes, seen);
    for volume in volumes.iter().filter(|one| one.phase != VolumePhase::Deleting) {
        found.extend(replicas(volume, seen));
        found.extend(unserved(volume, seen));
    }
    found.extend(strays(volumes, seen));
    for snapshot in snapshots.iter().filter(|one| one.phase == SnapshotPhase::Ready) {
        found.extend(copies(snapshot, seen));
    }
    found.extend(orphans(seen));
    found.extend(super::unknown_volumes::checks(volumes, seen, false));
    found.sort_by_cached_key(place);
    found
}

/// Where a difference stands in the list.
pub fn place(one: &Check) -> String {
    format!("{} {} {}", one.objects.join(" "), one.code, one.message)
}

fn unheard(nodes: &[Node], seen: &Observations) -> Vec<Check> {
    let away = nodes.iter().filter(|node| seen.node(&node.name).is_none());
    let tell = |node: &Node| {
        check(
            "NODE_UNHEARD",
            Severity::Warning,
            format!("what node {} holds is not known: it is not connected", node.name),
            format!("node/{}", node.name),
            "start stor-satellite on it, and look again",
        )
    };
    away.map(tell).collect()
}

fn replicas(volume: &Volume, seen: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (id, member) in &volume.row.replicas {
        let settled = volume
            .places
            .get(id)
            .is_some_and(|place| place.phase == ReplicaPhase::Ready);
        if !settled || seen.node(&member.node).is_none() {
            continue;
        }
        let what = format!("replica {id} of volume {} on node {}", volume.name, member.node);
        let report = seen.replica(&member.node, volume.row.volume, *id);
        if let Some((code, severity, why, remedy)) = replica(volume, *id, report) {
            let object = format!("replica/{}/{}", volume.name, member.node);
            found.push(check(code, severity, format!("{what} {why}"), object, &remedy));
        }
    }
    found
}

/// What is wrong with one replica, by what its node says of it.
fn replica(
    volume: &Volume,
    id: ReplicaId,
    report: Option<&ReplicaStatus>,
) -> Option<(&'static str, Severity, String, String)> {
    let name = &volume.name;
    let anew = format!("storctl replica remove {name} --id {id}, then storctl replica add {name}");
    let Some(report) = report.filter(|report| report.state() != ReplicaState::Unspecified) else {
        let remedy = "look whether its pool can be used: storctl pool list".to_owned();
        return Some((
            "REPLICA_UNREPORTED",
            Severity::Warning,
            "is not told of".to_owned(),
            remedy,
        ));
    };
    let stored = View {
        epoch: Epoch(report.stored_epoch),
        config: ConfigSeq(report.stored_config),
    };
    if is_above(stored, volume.row.view) {
        let why = format!("is at view {stored}, above the catalogue's {}", volume.row.view);
        let remedy = format!("storctl volume adopt {name} --dry-run shows what the replicas say");
        return Some(("CATALOGUE_BEHIND", Severity::Error, why, remedy));
    }
    match report.state() {
        ReplicaState::Missing => {
            return Some((
                "REPLICA_MISSING",
                Severity::Error,
                "is not there".to_owned(),
                format!("bring its disk back; or {anew}"),
            ));
        }
        ReplicaState::Failed => {
            let why = format!("can't be used: {}", report.error);
            return Some((
                "REPLICA_FAILED",
                Severity::Error,
                why,
                format!("if nothing else helps: {anew}"),
            ));
        }
        ReplicaState::Unspecified | ReplicaState::Ready | ReplicaState::Deleted | ReplicaState::Found => {}
    }
    if !report.lineage.is_empty() && report.lineage != volume.row.lineage.to_string() {
        let why = "holds data of another history than the volume's".to_owned();
        return Some(("REPLICA_LINEAGE", Severity::Error, why, anew));
    }
    // They grow before the volume does.
    let (least, most) = (volume.row.size, volume.grow_to.unwrap_or(volume.row.size));
    if report.size_bytes != 0 && !(least..=most.max(least)).contains(&report.size_bytes) {
        let why = format!(
            "has {}, the volume {}",
            size::format(report.size_bytes),
            size::format(least)
        );
        return Some(("REPLICA_SIZE", Severity::Error, why, anew));
    }
    None
}

/// An attachment that its node does not serve.
fn unserved(volume: &Volume, seen: &Observations) -> Option<Check> {
    let owner = volume.row.owner.as_deref()?;
    seen.node(owner)?;
    if seen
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
        &format!("look at the satellite's log there; or storctl volume detach {name} and attach it anew"),
    ))
}

/// Engines that nobody attached.
fn strays(volumes: &[Volume], seen: &Observations) -> Vec<Check> {
    let rows: BTreeMap<VolumeId, &Volume> = volumes.iter().map(|one| (one.row.volume, one)).collect();
    let mut found = Vec::new();
    for (node, heard) in seen.nodes().filter(|(node, _)| seen.node(node).is_some()) {
        for (id, engine) in &heard.engines {
            let row = rows.get(id);
            // A guest's forwards to the one that serves the volume.
            let has_it =
                |row: &&Volume| row.row.owner.as_deref() == Some(node) || row.guests.contains_key(node);
            if row.is_some_and(has_it) {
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
                "it can change nothing, and ends when its node is told so: restart stor-satellite there if it stays",
            ));
        }
    }
    found
}

fn copies(snapshot: &Snapshot, seen: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (replica, copy) in &snapshot.copies {
        if copy.phase != CopyPhase::Ready || seen.node(&copy.node).is_none() {
            continue;
        }
        let report = seen.copy(&copy.node, snapshot.id, *replica);
        let why = match report.map(|report| (report.state(), &report.error)) {
            Some((SnapshotCopyState::There | SnapshotCopyState::Copying, _)) => continue,
            Some((SnapshotCopyState::Failed, error)) => format!("can't be used: {error}"),
            Some((SnapshotCopyState::Missing, _)) => "is not there".to_owned(),
            Some((SnapshotCopyState::Unspecified | SnapshotCopyState::Deleted, _)) | None => {
                "is not told of".to_owned()
            }
        };
        found.push(check(
            "COPY_MISSING",
            Severity::Warning,
            format!(
                "the copy of snapshot {} on node {} {why}",
                snapshot.title(),
                copy.node
            ),
            format!("snapshot/{}", snapshot.title()),
            "bring its disk back; one that is lost is made anew of another copy by itself",
        ));
    }
    found
}

/// What is in pools and belongs to nothing, and pools that were not looked through for it.
fn orphans(seen: &Observations) -> Vec<Check> {
    let mut found = Vec::new();
    for (node, heard) in seen.nodes().filter(|(node, _)| seen.node(node).is_some()) {
        for (name, pool) in &heard.pools {
            let object = format!("pool/{name}/{node}");
            if !pool.checked {
                let message = format!("pool {name} on node {node} could not be looked through");
                let remedy = "storctl pool list says why; while a restored catalogue is not settled, none is";
                found.push(check(
                    "POOL_UNCHECKED",
                    Severity::Warning,
                    message,
                    object,
                    remedy,
                ));
            } else if let Some(first) = pool.orphans.first() {
                let message = format!(
                    "pool {name} on node {node} holds {} that belong to nothing, such as {}",
                    pool.orphans.len(),
                    first.name
                );
                let remedy = "storctl pool check lists them, and removes them with --remove";
                found.push(check("ORPHANS", Severity::Warning, message, object, remedy));
            }
        }
    }
    found
}
