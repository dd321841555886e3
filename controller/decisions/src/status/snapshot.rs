//! API objects and health checks for snapshots and their replicas.

use stor_api::objects::{Check, Severity, Snapshot, SnapshotCopy, SnapshotCopyState as State, SnapshotState};
use stor_catalogue::snapshot as row;
use stor_catalogue::snapshot::{SnapshotPhase, SnapshotReplicaPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{SnapshotReplicaState as Reported, SnapshotReplicaStatus};

use crate::observed::Observations;
use crate::observed::failures::failure;
use crate::status::check::check;
use crate::status::evacuation::rebuild_error;

/// Builds the API object for a snapshot. `volume` is its volume, if that still exists.
pub fn snapshot(one: &row::Snapshot, volume: Option<&Volume>, observed: &Observations) -> Snapshot {
    let copies: Vec<SnapshotCopy> = one
        .replicas
        .iter()
        .map(|(replica, copy)| {
            let report = observed.snapshot_replica(&copy.node, one.id, *replica);
            let reported = report.map(SnapshotReplicaStatus::state);
            let failed_pool = failure(observed, &copy.node, &copy.pool);
            let state = match (copy.phase, reported) {
                _ if !observed.online(&copy.node) => State::Offline,
                (_, Some(Reported::Failed)) => State::Failed,
                (SnapshotReplicaPhase::Deleting, _) => State::Deleting,
                _ if failed_pool.is_some() => State::Failed,
                (SnapshotReplicaPhase::Creating, _) if one.phase != SnapshotPhase::Creating => State::Copying,
                (SnapshotReplicaPhase::Creating, _) => State::Creating,
                (SnapshotReplicaPhase::Ready, Some(Reported::Missing)) => State::Missing,
                (SnapshotReplicaPhase::Ready, _) => State::Present,
            };
            let present_report = report.filter(|report| report.state() == Reported::Present);
            SnapshotCopy {
                replica: replica.0,
                node: copy.node.clone(),
                pool: copy.pool.clone(),
                state,
                reason: failed_pool
                    .map(|pool| pool.error.clone())
                    .or_else(|| report.map(|report| report.error.clone()))
                    .unwrap_or_default(),
                allocated_bytes: present_report.map(|report| report.allocated_bytes),
                own_bytes: present_report
                    .filter(|report| !report.exclusive_unknown)
                    .map(|report| report.exclusive_bytes),
                copied_bytes: report
                    .filter(|_| state == State::Copying)
                    .map(|report| report.done_bytes),
            }
        })
        .collect();
    let (kept, wanted) = replica_counts(one, volume);
    let ready = one.phase == SnapshotPhase::Ready;
    let present = copies.iter().filter(|copy| copy.state == State::Present).count();
    let reason = if ready && present.min(kept) < wanted {
        let condition = if kept < wanted {
            "hold it"
        } else {
            "have it available"
        };
        let count = if kept < wanted { kept } else { present };
        let copying = copies.iter().any(|copy| copy.state == State::Copying);
        let suffix = if copying { "; it is being copied" } else { "" };
        format!("{count} of {wanted} replicas {condition}{suffix}")
    } else if ready && let Some(damage) = super::checksums::snapshot_damage(one, observed) {
        damage
    } else if ready && let Some(mismatches) = one.describe_mismatches() {
        mismatches
    } else {
        one.reason.clone()
    };
    Snapshot {
        claim: volume.and_then(Volume::claim),
        volume: volume.map_or(&one.volume_name, |volume| &volume.name).clone(),
        name: one.name.clone(),
        id: one.id.to_string(),
        size_bytes: one.size,
        state: match one.phase {
            SnapshotPhase::Creating | SnapshotPhase::Taken => SnapshotState::Creating,
            SnapshotPhase::Ready => SnapshotState::Ready,
            SnapshotPhase::Failed => SnapshotState::Failed,
            SnapshotPhase::Deleting => SnapshotState::Deleting,
        },
        reason,
        created: one.created.to_string(),
        group: one.group.to_string(),
        copies,
        wanted_copies: wanted as u64,
        grouped: one.group_size > 1,
        revision: one.revision,
        freeze: crate::freeze::result(one),
    }
}

/// Checks for ready snapshots that are unreachable or have fewer replicas than their volume.
pub(super) fn checks(all: &[row::Snapshot], volumes: &[Volume], observed: &Observations) -> Vec<Check> {
    let volumes: std::collections::BTreeMap<_, _> =
        volumes.iter().map(|volume| (volume.row.volume, volume)).collect();
    let mut checks = Vec::new();
    for one in all.iter().filter(|one| one.phase == SnapshotPhase::Ready) {
        let object = format!("snapshot/{}", one.full_name());
        let kept = || {
            one.replicas
                .values()
                .filter(|copy| copy.phase == SnapshotReplicaPhase::Ready)
        };
        if !kept()
            .any(|copy| observed.online(&copy.node) && failure(observed, &copy.node, &copy.pool).is_none())
        {
            let nodes: Vec<&str> = kept().map(|copy| copy.node.as_str()).collect();
            let message = format!("no replica of snapshot {} is reachable", one.full_name());
            let remedy = format!(
                "bring one of these nodes and its pool back online: {}",
                nodes.join(", ")
            );
            checks.push(check(
                "SNAPSHOT_UNREACHABLE",
                Severity::Error,
                message,
                object,
                &remedy,
            ));
            continue;
        }
        let (held, wanted) = replica_counts(one, volumes.get(&one.volume).copied());
        if held < wanted {
            let error = rebuild_error(one, observed);
            let remedy = if error.is_some() {
                "fix the reported error, and the rebuild is retried automatically; if no replica of the \
                 snapshot is readable, delete the snapshot"
            } else {
                "no action is needed while the snapshot is being copied (storctl snapshot describe); a \
                 replica receives it once it is in sync"
            };
            let error = error.map_or_else(String::new, |error| format!("; {error}"));
            let message = format!(
                "{held} of {wanted} replicas hold snapshot {}{error}",
                one.full_name()
            );
            checks.push(check(
                "SNAPSHOT_DEGRADED",
                Severity::Warning,
                message,
                object,
                remedy,
            ));
        }
    }
    checks
}

/// Returns the number of the volume's replicas that hold the snapshot in their pool, and the total number of
/// replicas.
fn replica_counts(one: &row::Snapshot, volume: Option<&Volume>) -> (usize, usize) {
    let ready = || {
        one.replicas
            .values()
            .filter(|copy| copy.phase == SnapshotReplicaPhase::Ready)
    };
    let Some(volume) = volume else {
        return (ready().count(), one.replicas.len());
    };
    let replicas = volume.row.replicas.iter();
    let holding = replicas.filter(|(replica, member)| {
        let location = volume.locations.get(replica);
        location.is_some_and(|location| ready().any(|copy| copy.is_at(&member.node, &location.pool)))
    });
    (holding.count(), volume.row.replicas.len())
}
