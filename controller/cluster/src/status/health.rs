//! Health: every reason why something needs a look, with what to do, worst first.

use std::collections::BTreeMap;

use stor_api::objects::{
    Check, Controller, ControllerRole, Health, NodeState, Pool, PoolState, ReplicaState, Severity, Status,
    VolumeState,
};
use stor_api::objects::{Node, Replica, Tombstone, TombstoneState, Volume};
use stor_api::size;
use stor_catalogue::row;
use stor_catalogue::snapshot::Snapshot;
use stor_proto::FULL_BELOW;
use stor_replication::volume_row::EjectReason;

use super::evacuation;
use super::recovery;
use super::scrubs;
use super::summary;
use super::volume::{LAST, REPLACE};
use crate::observed::Observations;
use crate::placement::evacuation::Step;
use crate::security::ca_rotation::Progress;

/// Fill levels, in percent, from which a pool is reported; from the last on, nothing new is placed there.
const FULL: [u128; 3] = [80, 90, 95];
/// From here on the metadata of a thin pool is reported; nothing new is placed there from 90 on.
const METADATA_FULL: u128 = 75;

/// All that goes into a status.
#[derive(Debug)]
pub struct Facts<'a> {
    /// Identity of the cluster.
    pub cluster_id: String,
    /// Controllers.
    pub controllers: Vec<Controller>,
    /// Nodes.
    pub nodes: &'a [Node],
    /// Pools on nodes.
    pub pools: &'a [Pool],
    /// Volumes as they are stored.
    pub rows: &'a [row::Volume],
    /// The same as they are shown.
    pub volumes: &'a [Volume],
    /// What is left of deleted volumes.
    pub tombstones: &'a [Tombstone],
    /// Snapshots as they are stored.
    pub snapshots: &'a [Snapshot],
    /// What satellites report.
    pub seen: &'a Observations,
    /// Nodes as they are stored.
    pub node_rows: &'a [row::Node],
    /// What becomes of the replicas on nodes that are to be emptied.
    pub emptying: &'a [Step],
    /// Which history of the catalogue it is.
    pub history: Option<row::History>,
    /// How far the cluster is with another authority.
    pub authority: Option<&'a Progress>,
}

/// The cluster on one screen.
pub fn status(facts: Facts<'_>) -> Status {
    let mut checks = controllers(&facts.controllers);
    checks.extend(nodes(facts.nodes));
    checks.extend(super::duplicates::checks(&facts));
    checks.extend(pools(facts.pools));
    checks.extend(left_pools(facts.seen));
    checks.extend(volumes(facts.rows, facts.volumes, facts.seen));
    checks.extend(super::waits::checks(facts.rows, facts.seen));
    checks.extend(super::state_directories::checks(facts.seen));
    checks.extend(scrubs::checks(facts.rows));
    checks.extend(recovery::checks(&facts));
    checks.extend(facts.authority.and_then(authority));
    checks.extend(evacuation::checks(&facts));
    checks.extend(left_behind(facts.tombstones));
    checks.extend(super::snapshot::checks(facts.snapshots, facts.rows, facts.seen));
    let mut checks = folded(checks);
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
    Status {
        cluster_id: facts.cluster_id,
        version: env!("CARGO_PKG_VERSION").into(),
        health,
        checks,
        controllers: facts.controllers,
        nodes: summary::count_nodes(facts.nodes),
        pools: summary::sum_pools(facts.pools),
        volumes: summary::count_volumes(facts.volumes),
        work: summary::work(facts.rows, facts.volumes),
    }
}

/// Two authorities are one too many: whoever has the key of the former one may still make members.
fn authority(progress: &Progress) -> Option<Check> {
    progress.former.as_ref()?;
    let away: Vec<String> = progress.behind.iter().map(|one| one.object.clone()).collect();
    let (message, remedy) = if away.is_empty() {
        (
            "all certificates are of a new authority; the former one is believed still".to_owned(),
            "storctl controller rotate-authority says what it is needed for, and with --finish ends it",
        )
    } else {
        (
            format!("no certificate of the new authority yet: {}", away.join(", ")),
            "bring them back, or take them out of the cluster; then: storctl controller rotate-authority",
        )
    };
    Some(check(
        "AUTHORITY_CHANGING",
        Severity::Warning,
        message,
        "cluster".to_owned(),
        remedy,
    ))
}

/// Of what goes wrong in many places the same way, this many are told one by one.
const ONE_BY_ONE: usize = 4;

/// Checks of one code as one, where there are many: a node that is gone concerns each of its volumes.
fn folded(checks: Vec<Check>) -> Vec<Check> {
    let mut kinds: BTreeMap<(Severity, String), Vec<Check>> = BTreeMap::new();
    for check in checks {
        kinds
            .entry((check.severity, check.code.clone()))
            .or_default()
            .push(check);
    }
    let fold = |mut alike: Vec<Check>| {
        alike.sort_by(|a, b| a.objects.cmp(&b.objects));
        let more = alike.len().saturating_sub(1);
        if more < ONE_BY_ONE {
            return alike;
        }
        let objects = alike.iter().flat_map(|check| check.objects.clone()).collect();
        alike.truncate(1);
        alike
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

pub(super) fn check(code: &str, severity: Severity, message: String, object: String, remedy: &str) -> Check {
    Check {
        code: code.into(),
        severity,
        message,
        objects: vec![object],
        remedy: remedy.into(),
    }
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
                "start stor-controller on its host; if the host is gone for good: storctl controller remove {}, then \
                 make another: storctl controller add NAME",
                c.name
            ),
        )
    });
    let even = (voters.len() == 2).then(|| Check {
        code: "CONTROLLERS_EVEN".into(),
        severity: Severity::Warning,
        message: "two controllers vote: when either fails, nothing can be changed".into(),
        objects: voters,
        remedy: "make a third, on another host: storctl controller add NAME".into(),
    });
    down.chain(even).collect()
}

fn nodes(nodes: &[Node]) -> Vec<Check> {
    nodes
        .iter()
        .filter_map(|node| match node.state {
            NodeState::Online => None,
            NodeState::New => Some(check(
                "NODE_NEW",
                Severity::Info,
                format!("node {} was never seen", node.name),
                format!("node/{}", node.name),
                "start stor-satellite on it",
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
                    "start stor-satellite on the node and check that it reaches a controller",
                ))
            }
        })
        .collect()
}

fn pools(pools: &[Pool]) -> Vec<Check> {
    let mut checks = Vec::new();
    for pool in pools {
        let (name, object) = (
            format!("{} on {}", pool.name, pool.node),
            format!("pool/{}/{}", pool.name, pool.node),
        );
        match pool.state {
            // It has not lost its disk, and must not be replaced.
            PoolState::Failed if pool.capacity_bytes > 0 && pool.free_bytes < FULL_BELOW => checks.push(check(
                "POOL_FAILED",
                Severity::Error,
                format!("pool {name} can't be used: {}", pool.error),
                object,
                "enlarge the pool, delete volumes or snapshots in it, or move replicas away: storctl rebalance",
            )),
            PoolState::Failed => checks.push(check(
                "POOL_FAILED",
                Severity::Error,
                format!("pool {name} can't be used: {}", pool.error),
                object,
                &format!(
                    "check the pool's directory or volume group, and its disk, on the node; if the disk is dead, install \
                     a new one and run: storctl pool replace {} --node {}{}",
                    pool.name,
                    pool.node,
                    if pool.kind == "file" { "" } else { " --device DEV" }
                ),
            )),
            PoolState::Ready if pool.capacity_bytes > 0 => {
                checks.extend(metadata(pool, &name, &object));
                let used = u128::from(pool.capacity_bytes.saturating_sub(pool.free_bytes)) * 100
                    / u128::from(pool.capacity_bytes);
                let Some(level) = FULL.iter().rev().find(|level| used >= **level) else {
                    continue;
                };
                let severity = if *level >= 90 {
                    Severity::Error
                } else {
                    Severity::Warning
                };
                checks.push(check(
                    "POOL_FULL",
                    severity,
                    format!("pool {name} is {used} % full, {} are free", size::format(pool.free_bytes)),
                    object,
                    "add space or another node's pool, or delete volumes; at 95 % nothing new is placed there",
                ));
            }
            PoolState::Ready | PoolState::Pending | PoolState::Offline => {}
        }
    }
    checks
}

/// Pools that are not the cluster's any more, and whose disks are not free.
fn left_pools(seen: &Observations) -> Vec<Check> {
    let online = seen.nodes().filter(|(node, _)| seen.node(node).is_some());
    let left = online.flat_map(|(node, heard)| heard.left_pools.iter().map(move |pool| (node, pool)));
    left.map(|(node, pool)| {
        check(
            "POOL_LEFT",
            Severity::Warning,
            format!(
                "pool {} was taken away from node {node}, which can't give it back: {}",
                pool.name, pool.error
            ),
            format!("pool/{}/{node}", pool.name),
            "put right what is named; the node tries again every few seconds",
        )
    })
    .collect()
}

/// A thin pool whose metadata fills up: sooner than its data only with many snapshots, and worse.
fn metadata(pool: &Pool, name: &str, object: &str) -> Option<Check> {
    let used = u128::from(pool.metadata_used_bytes) * 100 / u128::from(pool.metadata_capacity_bytes.max(1));
    (used >= METADATA_FULL).then(|| {
        check(
            "POOL_METADATA_FULL",
            Severity::Error,
            format!("the metadata of pool {name} is {used} % full; when it is full, its replicas fail"),
            object.to_owned(),
            &format!(
                "grow it on the node: `vgextend --metadatasize 64m {} DISK` unless the volume group has room (one that Stor made has none), \
                 then `lvextend --poolmetadatasize +SIZE {}`; or delete snapshots",
                pool.dir.split('/').next().unwrap_or_default(),
                pool.dir
            ),
        )
    })
}

/// Where the replicas are that have every write, whatever became of the nodes.
fn in_sync_nodes(volume: &Volume) -> String {
    let in_sync = volume.replicas.iter().filter(|replica| replica.in_sync);
    let nodes: Vec<&str> = in_sync.map(|replica| replica.node.as_str()).collect();
    nodes.join(" or ")
}

/// What gives a volume back the copies it lacks, by what is wrong with each.
fn regain(volume: &Volume) -> String {
    let mut remedies = Vec::new();
    let mut away = Vec::new();
    for replica in volume
        .replicas
        .iter()
        .filter(|one| one.state != ReplicaState::InSync)
    {
        match replica.state {
            ReplicaState::Offline => away.push(replica.node.as_str()),
            ReplicaState::Failed => remedies.push(mend(replica)),
            ReplicaState::Stale if replica.reason == EjectReason::NoSpace.to_string() => {
                remedies.push(make_room(replica));
            }
            ReplicaState::InSync
            | ReplicaState::Creating
            | ReplicaState::Stale
            | ReplicaState::Syncing
            | ReplicaState::Deleting => {}
        }
    }
    if !away.is_empty() {
        remedies.insert(0, format!("bring {} back", away.join(" and ")));
    }
    remedies.push("what is missing is copied by itself".to_owned());
    remedies.join("; ")
}

fn make_room(replica: &Replica) -> String {
    let Replica { pool, node, .. } = replica;
    format!("make room in pool {pool} on {node}: grow it, or delete volumes or snapshots there")
}

/// What lets a volume go on whose engine waits for replicas, by what that says of each.
fn resume(volume: &Volume) -> String {
    let is_full = |replica: &&Replica| {
        let told = format!("on node {} ({})", replica.node, EjectReason::NoSpace);
        volume.reason.contains(&told)
    };
    let mut remedies: Vec<_> = volume.replicas.iter().filter(is_full).map(make_room).collect();
    if remedies.is_empty() || remedies.len() < volume.reason.matches(" on node ").count() {
        remedies.push("bring the named nodes back".to_owned());
    }
    remedies.push("I/O goes on by itself".to_owned());
    remedies.join("; ")
}

/// What helps a replica that its node can't use.
fn mend(replica: &Replica) -> String {
    if let Some((_, command)) = replica.reason.split_once(REPLACE) {
        return format!("its files are of no use any more; {REPLACE}{command}");
    }
    if replica.reason.ends_with(LAST) {
        return format!(
            "bring back the files of the replica on {}: mount its disk, or copy them from where they are still whole; \
             without them, a snapshot or a backup of the volume is what is left",
            replica.node
        );
    }
    format!(
        "look at pool {} on node {}, and at the satellite's log there; the replica is used again when its node can open it",
        replica.pool, replica.node
    )
}

fn volumes(rows: &[row::Volume], volumes: &[Volume], seen: &Observations) -> Vec<Check> {
    let mut checks = Vec::new();
    for (row, volume) in rows.iter().zip(volumes) {
        let object = format!("volume/{}", volume.name);
        let bring_back = format!(
            "bring back {}: a replica that is in sync is there",
            in_sync_nodes(volume)
        );
        let (degraded, resume) = (regain(volume), resume(volume));
        let force = format!(
            "bring the named nodes back; or: storctl volume delete {} --force, which says what it leaves behind",
            volume.name
        );
        let create = if row.goes_back {
            format!(
                "put right what is named, or go back to a snapshot again, which does without the copy there; or keep what \
                 the volume held: storctl snapshot rollback {}@SNAPSHOT --undo",
                volume.name
            )
        } else {
            "put right what is named, or delete the volume: another one is placed elsewhere".to_owned()
        };
        // The cause of an overdue wait knows better what helps.
        let cause = super::waits::overdue(row, seen)
            .first()
            .map(|wait| wait.remedy(row));
        let redundant = volume
            .replicas
            .iter()
            .all(|replica| replica.state == ReplicaState::InSync);
        let found = match volume.state {
            VolumeState::Degraded if redundant => None,
            VolumeState::Degraded => Some((
                "VOLUME_DEGRADED",
                Severity::Warning,
                "has less than its full redundancy",
                degraded.as_str(),
            )),
            VolumeState::Unknown => Some((
                "VOLUME_UNKNOWN",
                Severity::Warning,
                "was not heard of since the present controller leads",
                "wait a moment; if it stays, bring the named nodes back",
            )),
            VolumeState::Suspended => Some((
                "VOLUME_SUSPENDED",
                Severity::Error,
                "answers no I/O",
                resume.as_str(),
            )),
            VolumeState::Failed => Some((
                "VOLUME_FAILED",
                Severity::Error,
                "can't be served",
                bring_back.as_str(),
            )),
            VolumeState::Creating if !volume.reason.is_empty() => Some((
                "VOLUME_CREATING",
                Severity::Warning,
                "is still being created",
                create.as_str(),
            )),
            // One that waits for its snapshots waits for somebody's wish.
            VolumeState::Deleting if !volume.reason.is_empty() && !row.retired => Some((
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
        if let Some((code, severity, what, remedy)) = found {
            let message = format!("volume {} {what}: {}", volume.name, volume.reason);
            checks.push(check(
                code,
                severity,
                message,
                object,
                cause.as_deref().unwrap_or(remedy),
            ));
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
                    "the replica of volume {} on {} can't be used: {}",
                    volume.name, replica.node, replica.reason
                ),
                format!("replica/{}/{}", volume.name, replica.node),
                &mend(replica),
            ));
        }
    }
    checks
}

/// Nodes that have files of replicas that were deleted or moved, which they can't remove now.
fn left_behind(tombstones: &[Tombstone]) -> Vec<Check> {
    let mut places: BTreeMap<(&str, &str), Vec<&Tombstone>> = BTreeMap::new();
    for tombstone in tombstones {
        if tombstone.state != TombstoneState::Removing {
            let place = (tombstone.node.as_str(), tombstone.pool.as_str());
            places.entry(place).or_default().push(tombstone);
        }
    }
    let tell = |((node, pool), left): ((&str, &str), Vec<&Tombstone>)| {
        let failed = left.iter().find(|one| one.state == TombstoneState::Failed);
        let (severity, why) = match failed {
            Some(one) => (Severity::Warning, one.reason.as_str()),
            None => (Severity::Info, "removed when the node is back"),
        };
        let count = left.len();
        let replicas = if count == 1 {
            "replica that is"
        } else {
            "replicas that are"
        };
        check(
            "LEFT_BEHIND",
            severity,
            format!("pool {pool} on {node} still has {count} {replicas} not wanted any more: {why}"),
            format!("pool/{pool}/{node}"),
            &format!(
                "start stor-satellite on the node; if its disk is dead: storctl pool replace {pool} --node {node}; if \
                 the node is gone for good: storctl node delete {node} --force"
            ),
        )
    };
    places.into_iter().map(tell).collect()
}
