//! Evacuation planning for nodes that are drained, declared lost, or offline for so long that they are
//! treated as lost. Each of their replicas gets a replacement. When the replacement is in sync, the catalogue
//! removes the old replica automatically. Replicas in [failed pools](super::failed_pools) are rebuilt by the
//! same steps.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::expendable::{GiveUp, Item};
use stor_catalogue::node::{EvacuationMode, Node, NodeKind};
use stor_catalogue::replica::{PlaceReplica, RemoveReplica, ReplicaPhase};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_catalogue::{Action, Time};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{Change, MAX_REPLICAS, ReplicaEntry, SyncState, decide};
use uuid::Uuid;

use crate::observed::Observations;
use crate::placement::failed_pools::Failures;
use crate::placement::{self, ReplicaConstraints};
use crate::policy::Policy;

/// A node whose replicas must all move elsewhere.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EvacuatedNode {
    /// The node name.
    pub node: String,
    /// Whether the node is lost, so that the evacuation cannot wait for its data.
    pub lost: bool,
}

/// Returns the nodes to evacuate now.
pub fn nodes(
    rows: &[Node],
    observed: &Observations,
    policy: Policy,
    settled: bool,
    now: jiff::Timestamp,
) -> Vec<EvacuatedNode> {
    let storage = || rows.iter().filter(|node| node.kind == NodeKind::Storage);
    // A node that was declared lost is no evidence of a network outage.
    let counted = || storage().filter(|node| node.evacuation != Some(EvacuationMode::Lost));
    let offline = counted().filter(|node| !observed.online(&node.name)).count();
    let automatic = settled && policy.may_replace(offline, counted().count());
    let evacuated = |node: &Node| {
        let overdue =
            automatic && !observed.online(&node.name) && is_overdue(node.offline_since.as_ref(), policy, now);
        let lost = match node.evacuation {
            Some(EvacuationMode::Lost) => true,
            Some(EvacuationMode::Drain) => overdue,
            None if overdue => true,
            None => return None,
        };
        let node = node.name.clone();
        Some(EvacuatedNode { node, lost })
    };
    storage().filter_map(evacuated).collect()
}

/// The offline nodes that will be treated as lost if nothing changes, each with the time.
pub fn upcoming(
    rows: &[Node],
    observed: &Observations,
    policy: Policy,
    now: jiff::Timestamp,
) -> Vec<(String, jiff::Timestamp)> {
    let start = |one: EvacuatedNode| {
        let row = rows.iter().find(|row| row.name == one.node)?;
        let since = row.offline_since.as_ref()?.timestamp()?;
        let at = since.checked_add(policy.replace_after?).ok()?;
        (row.evacuation.is_none() && at > now).then_some((one.node, at))
    };
    let eventually = nodes(rows, observed, policy, true, jiff::Timestamp::MAX);
    eventually.into_iter().filter_map(start).collect()
}

/// Whether a node or pool has been unavailable for longer than the policy allows.
pub(super) fn is_overdue(since: Option<&Time>, policy: Policy, now: jiff::Timestamp) -> bool {
    let since = since.and_then(Time::timestamp);
    let (Some(since), Some(limit)) = (since, policy.replace_after) else {
        return false;
    };
    let elapsed = now.duration_since(since);
    Duration::try_from(elapsed).is_ok_and(|elapsed| elapsed >= limit)
}

/// The evacuation plan for one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The volume name.
    pub volume: String,
    /// What messages call the volume.
    pub label: String,
    /// The replica to evacuate.
    pub replica: ReplicaId,
    /// The node that holds the replica.
    pub node: String,
    /// The next action, or the reason why none is possible.
    pub action: EvacuationAction,
}

/// The next action for a replica that must be evacuated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EvacuationAction {
    /// Create a replacement. Holds the command, the target node and the target pool.
    Replace(Box<Action>, String, String),
    /// The replacement is being resynced. Holds a description for the user.
    InProgress(String),
    /// The replacement waits for that of this related volume, with which it will then share blocks.
    Follows(String),
    /// The replica is marked for removal, and its engine will remove it.
    PendingRemoval,
    /// The replacement is in sync, but the old replica is kept while another replica is out of sync.
    Kept(String),
    /// The replica is itself a replacement and has no data yet. Remove it, so that the original is replaced
    /// elsewhere.
    Abandon(Box<Action>),
    /// No node can take a replacement, so the new replica of a move becomes the replacement.
    Redirect(Box<Action>),
    /// The replica cannot be moved, and its volume is in the default trash. Remove the replica, or else the volume.
    GiveWay(Box<Action>),
    /// No action is possible. Holds the reason.
    Blocked(String),
}

/// The reasons for which replicas are evacuated.
#[derive(Clone, Copy)]
struct Causes<'a> {
    evacuated: &'a [EvacuatedNode],
    failures: &'a Failures,
}

impl Causes<'_> {
    fn node(&self, volume: &Volume, replica: ReplicaId) -> Option<&EvacuatedNode> {
        let member = volume.row.replicas.get(&replica)?;
        self.evacuated
            .iter()
            .find(|evacuated| evacuated.node == member.node)
    }

    /// Whether the replica has to be replaced.
    fn evacuates(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.node(volume, replica).is_some() || self.failures.is_due(volume, replica)
    }

    /// Whether the replica cannot be the source of a resync.
    fn is_lost(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.node(volume, replica).is_some_and(|evacuated| evacuated.lost)
            || self.failures.affects(volume, replica)
    }
}

/// Plans the evacuation of every replica on the `evacuated` nodes, and of every replica that `failures` has
/// due for a rebuild. `volumes` are the volumes that have such a replica.
pub fn steps(
    evacuated: &[EvacuatedNode],
    failures: &Failures,
    volumes: &[Volume],
    classes: &BTreeMap<String, StoredClassSpec>,
    mut nodes: Vec<placement::Node>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let causes = Causes { evacuated, failures };
    for node in &mut nodes {
        if let Some(evacuated) = evacuated.iter().find(|evacuated| evacuated.node == node.name) {
            let state = if evacuated.lost {
                "considered lost"
            } else {
                "being drained"
            };
            node.excluded
                .get_or_insert_with(|| format!("the node is {state}"));
        }
    }
    let mut arriving = arriving(volumes, causes);
    let (expendable, in_use): (Vec<_>, Vec<_>) = volumes.iter().partition(|one| one.is_expendable());
    for volume in in_use.into_iter().chain(expendable) {
        // Each placement takes the earlier ones of this volume into account.
        let mut planned = volume.clone();
        for (replica, member) in &volume.row.replicas {
            if !causes.evacuates(volume, *replica) {
                continue;
            }
            let mut next_action = choose_action(&planned, *replica, causes, classes, &mut nodes);
            if let (Some(item), EvacuationAction::Blocked(_)) = (volume.expendable, &next_action) {
                // Nobody waits for the rebuild of a deleted volume.
                if causes.is_lost(volume, *replica) {
                    continue;
                }
                next_action =
                    EvacuationAction::GiveWay(Box::new(give_way(volume, item, *replica, &member.node)));
            }
            if let EvacuationAction::Replace(action, node, pool) = &next_action
                && let Action::PlaceReplica(PlaceReplica { placement, .. }) = &**action
            {
                placement::add_planned_replica(&mut planned, placement, Some(*replica));
                // A rebuild does not wait, because redundancy matters more than space.
                if is_thin(&nodes, node, pool) && !causes.is_lost(volume, *replica) {
                    let place = (volume.family, node.clone(), pool.clone());
                    let first = *arriving.entry(place).or_insert(&volume.name);
                    if *first != volume.name {
                        next_action = EvacuationAction::Follows(first.clone());
                    }
                }
            }
            steps.push(Step {
                volume: volume.name.clone(),
                label: volume.label(),
                replica: *replica,
                node: member.node.clone(),
                action: next_action,
            });
        }
    }
    steps
}

/// The volumes whose replacements are being filled, by family, node and pool.
fn arriving<'a>(volumes: &'a [Volume], causes: Causes<'_>) -> BTreeMap<(Uuid, String, String), &'a String> {
    let mut found = BTreeMap::new();
    for volume in volumes {
        for (id, location) in &volume.locations {
            if let Some(member) = volume.row.replicas.get(id).filter(|member| member.is_new())
                && location.replaces.is_some_and(|old| causes.evacuates(volume, old))
            {
                found.insert(
                    (volume.family, member.node.clone(), location.pool.clone()),
                    &volume.name,
                );
            }
        }
    }
    found
}

fn is_thin(nodes: &[placement::Node], node: &str, pool: &str) -> bool {
    let mut pools = nodes
        .iter()
        .filter(|one| one.name == node)
        .flat_map(|one| &one.pools);
    pools.any(|one| one.name == pool && one.is_thin)
}

fn give_way(volume: &Volume, item: Item, replica: ReplicaId, node: &str) -> Action {
    let may_shrink = volume.is_steady()
        && volume.describe_mismatches().is_none()
        && decide(&volume.row, &Change::RequestRemoval { replica }).is_ok();
    if may_shrink {
        let volume = item.volume;
        return Action::RemoveReplica(RemoveReplica { volume, replica });
    }
    let reason = Some(format!(
        "node {node} is being drained, and no other node can take it"
    ));
    Action::GiveUp(GiveUp { item, reason })
}

fn choose_action(
    volume: &Volume,
    replica: ReplicaId,
    causes: Causes<'_>,
    classes: &BTreeMap<String, StoredClassSpec>,
    nodes: &mut [placement::Node],
) -> EvacuationAction {
    let node_of = |id: &ReplicaId| {
        volume
            .row
            .replicas
            .get(id)
            .map_or("?", |member| member.node.as_str())
    };
    let member_is = |id: &ReplicaId, predicate: fn(&ReplicaEntry) -> bool| {
        volume.row.replicas.get(id).is_some_and(predicate)
    };
    if member_is(&replica, |member| member.pending_removal) {
        return EvacuationAction::PendingRemoval;
    }
    let replacement = volume
        .locations
        .iter()
        .find(|(_, location)| location.replaces == Some(replica));
    if let Some((id, _)) = replacement {
        let node = node_of(id);
        return if member_is(id, |member| member.state == SyncState::InSync) {
            EvacuationAction::Kept(format!(
                "its replacement on {node} is in sync; it is kept until all other replicas are in sync"
            ))
        } else {
            EvacuationAction::InProgress(format!(
                "the replica on {node} will replace it once it is in sync"
            ))
        };
    }
    let lost = causes.is_lost(volume, replica);
    let creating = volume
        .locations
        .get(&replica)
        .is_some_and(|location| location.phase == ReplicaPhase::Creating);
    let awaited = creating && member_is(&replica, |member| member.state == SyncState::InSync);
    if lost && awaited && volume.phase == VolumePhase::Creating && !volume.rolling_back && !volume.maybe_stale
    {
        return EvacuationAction::Blocked(
            "the volume is waiting for this replica to be created and was never used: delete the volume \
             and create it again"
                .into(),
        );
    }
    if !volume.is_steady() {
        return EvacuationAction::Blocked(
            "the volume is being created, is being deleted, or is locked".into(),
        );
    }
    let class = volume.spec.class.as_ref().and_then(|class| classes.get(class));
    // An unfinished replacement blocks a new replacement of the original. Remove it if another location
    // exists.
    let replaces = volume
        .locations
        .get(&replica)
        .and_then(|location| location.replaces);
    let mut without = volume.clone();
    without.row.replicas.remove(&replica);
    without.locations.remove(&replica);
    if replaces.is_some_and(|old| causes.evacuates(volume, old)) && member_is(&replica, ReplicaEntry::is_new)
    {
        let constraints = ReplicaConstraints {
            replaces,
            ..ReplicaConstraints::default()
        };
        if placement::place_additional(&without, class, &constraints, nodes).is_ok() {
            let volume = volume.row.volume;
            return EvacuationAction::Abandon(Box::new(Action::RemoveReplica(RemoveReplica {
                volume,
                replica,
            })));
        }
    }
    let source = volume.row.in_sync().any(|id| !causes.is_lost(volume, id));
    if lost && !source {
        return EvacuationAction::Blocked("no other replica is in sync".into());
    }
    // A pool that has only just failed may recover soon, and its replica may hold the correct data (C2).
    let abandoned = causes
        .node(volume, replica)
        .is_some_and(|evacuated| evacuated.lost)
        || causes.failures.is_due(volume, replica);
    if !abandoned
        && let Some(differ) = volume.describe_mismatches()
        && member_is(&replica, |member| member.state == SyncState::InSync)
    {
        return EvacuationAction::Blocked(format!("its replicas {differ}"));
    }
    if volume.row.replicas.len() >= MAX_REPLICAS {
        return EvacuationAction::Blocked(format!(
            "a replacement would temporarily exceed the limit of {MAX_REPLICAS} replicas"
        ));
    }
    let constraints = ReplicaConstraints {
        replaces: Some(replica),
        ..ReplicaConstraints::default()
    };
    // A lost replica does not occupy its node. The replacement may use another pool there, or the same pool
    // on a new disk.
    let occupied = if lost { &without } else { volume };
    match placement::place_additional(occupied, class, &constraints, nodes) {
        Err(rejection) => {
            if abandoned && let Some(action) = placement::redirect_move(volume, replica, class, nodes) {
                return EvacuationAction::Redirect(Box::new(action));
            }
            let each: Vec<String> = rejection
                .decisions
                .iter()
                .map(|decision| format!("{}: {}", decision.node, decision.reason))
                .collect();
            EvacuationAction::Blocked(each.join("; "))
        }
        Ok(placement) => {
            let Some(placement) = placement::single_placement(placement) else {
                return EvacuationAction::Blocked("no node can hold a replacement".into());
            };
            let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
            placement::reserve(nodes, &placement.node, &placement.pool, size);
            let (node, pool) = (placement.node.clone(), placement.pool.clone());
            let action = Action::PlaceReplica(PlaceReplica {
                volume: volume.row.volume,
                placement,
                replaces: Some(replica),
            });
            EvacuationAction::Replace(Box::new(action), node, pool)
        }
    }
}
