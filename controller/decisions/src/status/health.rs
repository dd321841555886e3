//! Health checks: every condition that needs attention, with its remedy, most severe first.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{
    Check, Controller, ControllerRole, Health, Node, NodeState, Replica, ReplicaState, Severity, Status,
    Tombstone, TombstoneState, Volume, VolumeState, volume_of,
};
use stor_catalogue::volume;
use stor_proto::satellite::FaultKind;
use stor_replication::engine::FailReason;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{EjectReason, SyncState};

use super::check::check;
use super::inputs::StatusInputs;
use super::volume::{engine, replacement};
use super::{ca_rotation, evacuation, recovery, scrubs, summary};
use crate::observed::Observations;

/// Builds the status summary of the cluster.
pub fn status(inputs: StatusInputs<'_>) -> Status {
    let mut checks = controllers(&inputs.controllers);
    checks.extend(nodes(inputs.nodes, &disposable_nodes(&inputs)));
    super::refusals::explain(&mut checks, inputs.observed);
    checks.extend(super::refusals::relayed(&inputs));
    checks.extend(super::duplicates::checks(&inputs));
    checks.extend(super::pools::checks(inputs.pools, inputs.rows, inputs.observed));
    checks.extend(volumes(inputs.rows, inputs.volumes, inputs.observed));
    checks.extend(super::waits::checks(inputs.rows, inputs.observed));
    checks.extend(super::overload::checks(inputs.rows, inputs.observed));
    checks.extend(super::state_directories::checks(inputs.observed));
    checks.extend(super::tasks::checks(inputs.observed));
    checks.extend(super::webhooks::checks(inputs.webhook_deliveries));
    checks.extend(scrubs::checks(inputs.rows));
    checks.extend(super::checksums::checks(&inputs));
    checks.extend(super::versions::checks(inputs.observed, &inputs.engine_rollout));
    checks.extend(super::schedules::checks(inputs.schedules));
    checks.extend(inputs.backups_ended.iter().map(super::schedules::backups_ended));
    checks.extend(inputs.standbys_left.iter().map(super::mirrors::standby_left));
    checks.extend(inputs.targets.iter().filter_map(super::targets::health));
    checks.extend(inputs.mirrors.iter().filter_map(super::mirrors::health));
    checks.extend(
        inputs
            .mirror_groups
            .iter()
            .filter_map(super::mirrors::group_health),
    );
    checks.extend(inputs.rows.iter().filter_map(super::mirrors::incomplete_restore));
    checks.extend(
        inputs
            .rows
            .iter()
            .filter_map(|row| super::fill::health(row, inputs.observed)),
    );
    checks.extend(super::backup::checks(inputs.damaged_backups));
    checks.extend(recovery::checks(&inputs));
    checks.extend(inputs.ca_rotation.and_then(ca_rotation::unfinished));
    checks.extend(evacuation::checks(&inputs));
    checks.extend(pending_cleanup(inputs.tombstones));
    checks.extend(super::snapshot::checks(
        inputs.snapshots,
        inputs.rows,
        inputs.observed,
    ));
    let (health, checks) = rank(checks);
    let drains = evacuation::work(&inputs);
    let rollout = inputs
        .engine_rollout
        .progress()
        .map(|line| format!("engines: {line}"));
    Status {
        claims: claims(&checks, inputs.volumes),
        cluster_name: None,
        cluster_id: inputs.cluster_id,
        version: env!("CARGO_PKG_VERSION").into(),
        health,
        checks,
        controllers: inputs.controllers,
        nodes: summary::count_nodes(inputs.nodes),
        pools: summary::sum_pools(inputs.pools),
        volumes: summary::count_volumes(inputs.rows, inputs.volumes, inputs.quiet_volumes),
        work: rollout
            .into_iter()
            .chain(drains)
            .chain(summary::work(inputs.rows, inputs.volumes))
            .chain(
                inputs
                    .rows
                    .iter()
                    .filter_map(|row| super::checksums::work(row, inputs.observed)),
            )
            .collect(),
    }
}

/// The claims of the volumes that are objects of the checks, or whose replicas or snapshots are.
pub(super) fn claims(checks: &[Check], volumes: &[Volume]) -> BTreeMap<String, String> {
    let objects = checks.iter().flat_map(|check| &check.objects);
    let named: BTreeSet<_> = objects.filter_map(|object| volume_of(object)).collect();
    let volumes = volumes
        .iter()
        .filter(|volume| named.contains(volume.name.as_str()));
    volumes
        .filter_map(|volume| Some((volume.name.clone(), volume.claim()?)))
        .collect()
}

/// Merges and sorts the checks, and derives the overall health.
pub(super) fn rank(checks: Vec<Check>) -> (Health, Vec<Check>) {
    let mut checks = merge_similar(checks);
    checks.sort_by(|a, b| {
        b.severity
            .cmp(&a.severity)
            .then_with(|| (&a.code, &a.objects).cmp(&(&b.code, &b.objects)))
    });
    let health = checks
        .iter()
        .map(|check| check.severity)
        .max()
        .map_or(Health::Ok, |worst| match worst {
            Severity::Info => Health::Ok,
            Severity::Warning => Health::Warn,
            Severity::Error => Health::Err,
        });
    (health, checks)
}

/// Maximum number of checks with the same code that are listed separately.
const MAX_SEPARATE_CHECKS: usize = 4;

/// Merges checks with the same code if there are many. For example, an offline node affects each of its
/// volumes.
fn merge_similar(checks: Vec<Check>) -> Vec<Check> {
    let mut kinds: BTreeMap<(Severity, String), Vec<Check>> = BTreeMap::new();
    for check in checks {
        kinds
            .entry((check.severity, check.code.clone()))
            .or_default()
            .push(check);
    }
    let fold = |mut similar: Vec<Check>| {
        similar.sort_by(|a, b| a.objects.cmp(&b.objects));
        let more = similar.len().saturating_sub(1);
        if more < MAX_SEPARATE_CHECKS {
            return similar;
        }
        let objects = similar.iter().flat_map(|check| check.objects.clone()).collect();
        similar.truncate(1);
        similar
            .into_iter()
            .map(|first| Check {
                message: format!("{}; and {more} more like this", first.message),
                objects: Vec::clone(&objects),
                ..first
            })
            .collect()
    };
    kinds.into_values().flat_map(fold).collect()
}

fn controllers(controllers: &[Controller]) -> Vec<Check> {
    let voters = controllers.iter().filter(|c| c.role != ControllerRole::Learner);
    let voters: Vec<String> = voters.map(|c| format!("controller/{}", c.name)).collect();
    let down = controllers.iter().filter(|c| !c.online).map(|c| {
        check(
            "CONTROLLER_DOWN",
            Severity::Warning,
            format!("controller {} is not reachable from the leader", c.name),
            format!("controller/{}", c.name),
            &format!(
                "start stor-controller on its host, or ask its /readyz if it runs; if the host is permanently lost, run \
                 storctl controller remove {}, then add a new controller: storctl controller add NAME",
                c.name
            ),
        )
    });
    let even = (voters.len() == 2).then(|| Check {
        code: "CONTROLLERS_EVEN".into(),
        severity: Severity::Warning,
        message: "the cluster has only two voting controllers: if either fails, no changes are possible"
            .into(),
        objects: voters,
        remedy: "add a third controller on another host: storctl controller add NAME".into(),
    });
    down.chain(even).collect()
}

/// The self-registered nodes without attachments. Tenants remove such machines routinely.
fn disposable_nodes<'a>(inputs: &StatusInputs<'a>) -> BTreeSet<&'a str> {
    let self_registered = inputs.node_rows.iter().filter(|node| node.is_self_registered());
    let mut nodes: BTreeSet<_> = self_registered.map(|node| node.name.as_str()).collect();
    for volume in inputs.rows {
        for node in volume.row.owner.iter().chain(volume.secondaries.keys()) {
            nodes.remove(node.as_str());
        }
    }
    nodes
}

fn nodes(nodes: &[Node], disposable: &BTreeSet<&str>) -> Vec<Check> {
    nodes
        .iter()
        .filter_map(|node| match node.state {
            NodeState::Online => None,
            NodeState::Offline if disposable.contains(node.name.as_str()) => None,
            NodeState::New => Some(check(
                "NODE_NEW",
                Severity::Info,
                format!("node {} has never connected", node.name),
                format!("node/{}", node.name),
                "start stor-satellite on the node",
            )),
            NodeState::Offline => {
                let since = node
                    .last_seen
                    .as_ref()
                    .map_or_else(String::new, |t| format!(" (last seen {t})"));
                Some(check(
                    "NODE_OFFLINE",
                    Severity::Warning,
                    format!("node {} is not connected{since}", node.name),
                    format!("node/{}", node.name),
                    "start stor-satellite on the node and check that it can reach every controller",
                ))
            }
        })
        .collect()
}

/// Lists the nodes that hold an in-sync replica, whether or not they are online.
fn in_sync_nodes(volume: &Volume) -> String {
    let in_sync = volume.replicas.iter().filter(|replica| replica.in_sync);
    let nodes: Vec<&str> = in_sync.map(|replica| replica.node.as_str()).collect();
    nodes.join(" or ")
}

/// The remedy for a degraded volume, based on the state of each replica.
fn degraded_remedy(row: &volume::Volume, volume: &Volume, observed: &Observations) -> String {
    let ran_out_of_space = |replica: &Replica| {
        let member = row.row.replicas.get(&ReplicaId(replica.id));
        member.is_some_and(|member| {
            matches!(
                member.state,
                SyncState::Stale {
                    reason: EjectReason::NoSpace,
                    ..
                }
            )
        })
    };
    let mut remedies = Vec::new();
    let mut offline = Vec::new();
    for replica in volume
        .replicas
        .iter()
        .filter(|one| one.state != ReplicaState::InSync)
    {
        match replica.state {
            ReplicaState::Offline => offline.push(replica.node.as_str()),
            ReplicaState::Failed => remedies.push(failed_replica_remedy(row, replica, observed)),
            ReplicaState::Stale if ran_out_of_space(replica) => {
                remedies.push(free_space_remedy(replica));
            }
            ReplicaState::InSync
            | ReplicaState::Creating
            | ReplicaState::Stale
            | ReplicaState::Syncing
            | ReplicaState::Deleting => {}
        }
    }
    if !offline.is_empty() {
        remedies.insert(0, format!("bring {} back online", offline.join(" and ")));
    }
    remedies.push("missing data is resynced automatically".to_owned());
    remedies.join("; ")
}

/// `cause` is the remedy for the cause of an overdue creation. A rollback has a way out even if that cannot be fixed.
fn creation_remedy(row: &volume::Volume, cause: Option<&str>) -> String {
    if row.rolling_back {
        let command = match &row.rollback_source {
            Some(snapshot) => format!("storctl snapshot rollback {}@{snapshot}", row.name),
            None => format!("storctl snapshot rollback {}@SNAPSHOT", row.name),
        };
        return format!(
            "{}, or repeat the rollback, which then skips the failed snapshot replica: {command}; to keep the \
             volume's previous data instead: {command} --undo",
            cause.unwrap_or("fix the reported error"),
        );
    }
    let general = "fix the reported error, or delete the volume and create it again to get a new placement";
    cause.unwrap_or(general).to_owned()
}

fn free_space_remedy(replica: &Replica) -> String {
    let Replica { pool, node, .. } = replica;
    format!("free space in pool {pool} on {node}: enlarge it, or delete volumes or snapshots in it")
}

/// The remedy for a suspended volume, based on the faults that its engine reports for the in-sync replicas.
fn suspended_remedy(row: &volume::Volume, volume: &Volume, observed: &Observations) -> String {
    let faults = engine(row, observed).map_or(&[][..], |engine| &engine.faults);
    let (mut remedies, mut offline) = (Vec::new(), false);
    for replica in volume.replicas.iter().filter(|replica| replica.in_sync) {
        let fault = faults.iter().find(|fault| fault.replica == replica.id);
        match fault.map(stor_proto::satellite::ReplicaFault::kind) {
            Some(FaultKind::NoSpace) => remedies.push(free_space_remedy(replica)),
            Some(FaultKind::Slow) | None => {}
            Some(_) => offline = true,
        }
    }
    if offline {
        remedies.push("bring the listed nodes back online".to_owned());
    } else if remedies.is_empty() {
        // The engine has reported no fault yet.
        remedies.push(
            "bring the listed nodes back online, or free space in their pools if they are full".to_owned(),
        );
    }
    remedies.push("I/O resumes automatically".to_owned());
    remedies.join("; ")
}

/// The way out if nodes are offline, and fewer replicas remain than a write needs.
fn lower_minimum_remedy(row: &volume::Volume, volume: &Volume) -> Option<String> {
    let count = |state| {
        volume
            .replicas
            .iter()
            .filter(|one| one.in_sync && one.state == state)
            .count()
    };
    let (left, needed) = (count(ReplicaState::InSync), row.row.effective_min_in_sync());
    ((1..needed).contains(&left) && count(ReplicaState::Offline) > 0).then(|| {
        let command = format!("storctl volume set {} --min-in-sync {left}", row.name);
        format!("writes wait for {needed} replicas; to continue with fewer: {command}")
    })
}

/// The remedy for a replica that its node cannot use.
fn failed_replica_remedy(row: &volume::Volume, replica: &Replica, observed: &Observations) -> String {
    let id = ReplicaId(replica.id);
    let report = observed.replica(&replica.node, row.row.volume, id);
    if report.is_some_and(|report| report.unrecoverable) {
        if let Some(commands) = replacement(row, id) {
            return format!("the replica's files are unusable; {commands}");
        }
        return format!(
            "restore the files of the replica on {}: mount its disk, or copy them from an intact source; \
             otherwise restore the volume from a snapshot or a backup, or detach it and check for a stale \
             replica: storctl volume adopt {} --force --dry-run",
            replica.node, row.name
        );
    }
    format!(
        "check pool {} on node {} and the satellite's log on that node; the replica is used again as soon \
         as the node can open it",
        replica.pool, replica.node
    )
}

const REATTACH: &str = "stop the volume's users, detach it from all its nodes, and attach it again; in Kubernetes, \
                        delete its pods";

pub(super) fn volumes(rows: &[volume::Volume], volumes: &[Volume], observed: &Observations) -> Vec<Check> {
    let mut checks = Vec::new();
    for (row, volume) in rows.iter().zip(volumes) {
        let object = format!("volume/{}", volume.name);
        let bring_back = format!(
            "bring an in-sync replica back online, on node {}",
            in_sync_nodes(volume)
        );
        let (degraded, resume) = (
            degraded_remedy(row, volume, observed),
            suspended_remedy(row, volume, observed),
        );
        let force = format!(
            "bring the listed nodes back online, or run storctl volume delete {} --force, which reports \
             the data that it leaves behind",
            volume.name
        );
        // The cause of an overdue operation has a more specific remedy.
        let cause = super::waits::overdue(row, observed)
            .first()
            .map(|wait| wait.remedy(row));
        let create = creation_remedy(row, cause.as_deref());
        let has_lost_writes = volume.reason.contains(&FailReason::CacheLost.to_string());
        let cause = cause.filter(|_| volume.state != VolumeState::Creating && !has_lost_writes);
        let redundant = volume
            .replicas
            .iter()
            .all(|replica| replica.state == ReplicaState::InSync);
        let found = match volume.state {
            VolumeState::Degraded if redundant => None,
            VolumeState::Degraded => Some((
                "VOLUME_DEGRADED",
                Severity::Warning,
                "has reduced redundancy",
                degraded.as_str(),
            )),
            VolumeState::Unknown => Some((
                "VOLUME_UNKNOWN",
                Severity::Warning,
                "has not been reported since the last leader change",
                "wait a moment; if this persists, bring the listed nodes back online",
            )),
            VolumeState::Suspended => Some((
                "VOLUME_SUSPENDED",
                Severity::Error,
                "has suspended I/O",
                resume.as_str(),
            )),
            VolumeState::Failed => Some((
                "VOLUME_FAILED",
                Severity::Error,
                "is unavailable",
                if has_lost_writes { REATTACH } else { &bring_back },
            )),
            VolumeState::Creating if !volume.reason.is_empty() => Some((
                "VOLUME_CREATING",
                Severity::Warning,
                "is still being created",
                create.as_str(),
            )),
            // A deferred deletion is not a problem: it waits for the user to delete the snapshots.
            VolumeState::Deleting if !volume.reason.is_empty() && !row.deletion_deferred => Some((
                "VOLUME_DELETING",
                Severity::Info,
                "is still being deleted",
                force.as_str(),
            )),
            VolumeState::Creating
            | VolumeState::Healthy
            | VolumeState::CatalogueBehind
            | VolumeState::Deleting => None,
        };
        if let Some((code, severity, summary, remedy)) = found {
            let message = format!("volume {} {summary}: {}", volume.name, volume.reason);
            let mut remedies = vec![cause.unwrap_or_else(|| remedy.to_owned())];
            if matches!(volume.state, VolumeState::Degraded | VolumeState::Suspended) {
                remedies.extend(lower_minimum_remedy(row, volume));
            }
            checks.push(check(code, severity, message, object, &remedies.join("; ")));
        }
        for replica in volume
            .replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::Failed)
        {
            checks.push(check(
                "REPLICA_FAILED",
                Severity::Error,
                format!(
                    "the replica of volume {} on {} is unusable: {}",
                    volume.name, replica.node, replica.reason
                ),
                format!("replica/{}/{}", volume.name, replica.node),
                &failed_replica_remedy(row, replica, observed),
            ));
        }
    }
    checks
}

/// Checks for pools that still hold files of deleted or moved replicas, which their node cannot remove now.
fn pending_cleanup(tombstones: &[Tombstone]) -> Vec<Check> {
    let mut by_pool: BTreeMap<(&str, &str), Vec<&Tombstone>> = BTreeMap::new();
    for tombstone in tombstones {
        if tombstone.state != TombstoneState::Removing {
            let location = (tombstone.node.as_str(), tombstone.pool.as_str());
            by_pool.entry(location).or_default().push(tombstone);
        }
    }
    let to_check = |((node, pool), pending): ((&str, &str), Vec<&Tombstone>)| {
        let failed = pending.iter().find(|one| one.state == TombstoneState::Failed);
        let (severity, reason) = match failed {
            Some(one) => (Severity::Warning, one.reason.as_str()),
            None => (Severity::Info, "cleanup resumes when the node is back online"),
        };
        let count = pending.len();
        let replicas = if count == 1 {
            "replica that is"
        } else {
            "replicas that are"
        };
        check(
            "LEFT_BEHIND",
            severity,
            format!("pool {pool} on {node} still has {count} {replicas} no longer needed: {reason}"),
            format!("pool/{pool}/{node}"),
            &format!(
                "start stor-satellite on the node; if its disk is dead: storctl pool replace {pool} --node \
                 {node}; if the node is permanently lost: storctl node delete {node} --force"
            ),
        )
    };
    by_pool.into_iter().map(to_check).collect()
}
