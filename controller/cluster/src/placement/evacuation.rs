//! Nodes that are emptied: drained, declared lost, or away for so long that they are taken for lost. Each of their
//! replicas gets another one in its place; when that is in sync, the catalogue itself lets the old one go.
//! Replicas in [failed pools](super::failed_pools) are rebuilt by the same steps.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_catalogue::Action;
use stor_catalogue::command::{ClassWish, Leaving, NodeKind};
use stor_catalogue::row::{Node, ReplicaPhase, Volume, VolumePhase};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{MAX_REPLICAS, Member, MemberState};

use crate::observed::Observations;
use crate::placement::failed_pools::Failures;
use crate::placement::{self, Asked};
use crate::policy::Policy;

/// A node that is to hold nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Empty {
    /// Its name.
    pub node: String,
    /// It is gone: what it has can't be waited for.
    pub lost: bool,
}

/// Which nodes are to be emptied now.
pub fn nodes(
    rows: &[Node],
    seen: &Observations,
    policy: Policy,
    settled: bool,
    now: jiff::Timestamp,
) -> Vec<Empty> {
    let storage = || rows.iter().filter(|node| node.kind == NodeKind::Storage);
    // One that was given up says nothing of the network.
    let counted = || storage().filter(|node| node.leaving != Some(Leaving::Lost));
    let away = counted().filter(|node| !seen.online(&node.name)).count();
    let automatic = settled && policy.may_replace(away, counted().count());
    let one = |node: &Node| {
        let overdue =
            automatic && !seen.online(&node.name) && is_overdue(node.offline_since.as_deref(), policy, now);
        let lost = match node.leaving {
            Some(Leaving::Lost) => true,
            Some(Leaving::Drain) => overdue,
            None if overdue => true,
            None => return None,
        };
        let node = node.name.clone();
        Some(Empty { node, lost })
    };
    storage().filter_map(one).collect()
}

/// Away for longer than the policy allows.
pub(super) fn is_overdue(since: Option<&str>, policy: Policy, now: jiff::Timestamp) -> bool {
    let since = since.and_then(|at| at.parse().ok());
    let (Some(since), Some(limit)) = (since, policy.replace_after) else {
        return false;
    };
    let away = now.duration_since(since);
    Duration::try_from(away).is_ok_and(|away| away >= limit)
}

/// One replica of a node that is emptied, and what becomes of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The volume.
    pub volume: String,
    /// The replica.
    pub replica: ReplicaId,
    /// Where it is.
    pub node: String,
    /// What is done about it, or why nothing can be.
    pub fate: Fate,
}

/// See [`Step`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fate {
    /// It is to be replaced: where, by which command.
    Replace(Box<Action>, String, String),
    /// It is being replaced, by the replica on this node.
    UnderWay(String),
    /// Its engine lets it go.
    Leaving,
    /// Another one has taken its place, and it stays as long as a third one is behind.
    Kept(String),
    /// It was to take the place of another one, and has nothing yet: that one is replaced elsewhere.
    GiveUp(Box<Action>),
    /// Nothing can be done.
    Stuck(String),
}

/// The reasons for which replicas are evacuated.
#[derive(Clone, Copy)]
struct Causes<'a> {
    empty: &'a [Empty],
    failures: &'a Failures,
}

impl Causes<'_> {
    fn node(&self, volume: &Volume, replica: ReplicaId) -> Option<&Empty> {
        let member = volume.row.replicas.get(&replica)?;
        self.empty.iter().find(|empty| empty.node == member.node)
    }

    /// Whether the replica has to be replaced.
    fn evacuates(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.node(volume, replica).is_some() || self.failures.is_due(volume, replica)
    }

    /// Whether the replica cannot be the source of a copy.
    fn is_lost(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.node(volume, replica).is_some_and(|empty| empty.lost) || self.failures.affects(volume, replica)
    }
}

/// What becomes of every replica on `empty` nodes, and of those that `failures` has due for a rebuild.
/// `volumes`: those with such a replica.
pub fn steps(
    empty: &[Empty],
    failures: &Failures,
    volumes: &[Volume],
    classes: &BTreeMap<String, ClassWish>,
    mut nodes: Vec<placement::Node>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let causes = Causes { empty, failures };
    for node in &mut nodes {
        if empty.iter().any(|empty| empty.node == node.name) {
            node.barred
                .get_or_insert_with(|| "the node is away for too long".to_owned());
        }
    }
    for volume in volumes {
        // The next one is placed as if those before were there.
        let mut planned = volume.clone();
        for (replica, member) in &volume.row.replicas {
            if !causes.evacuates(volume, *replica) {
                continue;
            }
            let fate = fate(&planned, *replica, causes, classes, &mut nodes);
            if let Fate::Replace(action, ..) = &fate
                && let Action::PlaceReplica { placement, .. } = &**action
            {
                placement::stand_in(&mut planned, placement, Some(*replica));
            }
            steps.push(Step {
                volume: volume.name.clone(),
                replica: *replica,
                node: member.node.clone(),
                fate,
            });
        }
    }
    steps
}

fn fate(
    volume: &Volume,
    replica: ReplicaId,
    causes: Causes<'_>,
    classes: &BTreeMap<String, ClassWish>,
    nodes: &mut [placement::Node],
) -> Fate {
    let node_of = |id: &ReplicaId| {
        volume
            .row
            .replicas
            .get(id)
            .map_or("?", |member| member.node.as_str())
    };
    let is = |id: &ReplicaId, what: fn(&Member) -> bool| volume.row.replicas.get(id).is_some_and(what);
    if is(&replica, |member| member.leaving) {
        return Fate::Leaving;
    }
    let successor = volume
        .places
        .iter()
        .find(|(_, place)| place.replaces == Some(replica));
    if let Some((id, _)) = successor {
        let node = node_of(id);
        return if is(id, |member| member.state == MemberState::InSync) {
            Fate::Kept(format!(
                "the one on {node} has taken its place, and it stays until all others are in sync"
            ))
        } else {
            Fate::UnderWay(format!(
                "the replica on {node} takes its place when it is in sync"
            ))
        };
    }
    let lost = causes.is_lost(volume, replica);
    let unmade = volume
        .places
        .get(&replica)
        .is_some_and(|place| place.phase == ReplicaPhase::Creating);
    let awaited = unmade && is(&replica, |member| member.state == MemberState::InSync);
    if lost && awaited && volume.phase == VolumePhase::Creating && !volume.goes_back && !volume.doubt {
        return Fate::Stuck(
            "the volume waits for this replica to be made, and was never used: delete it and create it anew"
                .into(),
        );
    }
    if volume.phase != VolumePhase::Available || volume.doubt {
        return Fate::Stuck("the volume is being made, deleted, or locked".into());
    }
    let class = volume.wish.class.as_ref().and_then(|class| classes.get(class));
    // The other one is replaced as soon as this one is not in its way any more, where there is a place for that.
    let replaces = volume.places.get(&replica).and_then(|place| place.replaces);
    let mut without = volume.clone();
    without.row.replicas.remove(&replica);
    without.places.remove(&replica);
    if replaces.is_some_and(|old| causes.evacuates(volume, old)) && is(&replica, Member::is_new) {
        let asked = Asked {
            replaces,
            ..Asked::default()
        };
        if placement::further(&without, class, &asked, nodes).is_ok() {
            let volume = volume.row.volume;
            return Fate::GiveUp(Box::new(Action::LeaveReplica { volume, replica }));
        }
    }
    let source = volume.row.in_sync().any(|id| !causes.is_lost(volume, id));
    if lost && !source {
        return Fate::Stuck("no other replica has all writes".into());
    }
    // A pool that has only just failed may be back in a moment, and its replica may be the right one (C2).
    let given_up = causes.node(volume, replica).is_some_and(|empty| empty.lost)
        || causes.failures.is_due(volume, replica);
    if !given_up
        && let Some(differ) = volume.differing()
        && is(&replica, |member| member.state == MemberState::InSync)
    {
        return Fate::Stuck(format!("its copies {differ}"));
    }
    if volume.row.replicas.len() >= MAX_REPLICAS {
        return Fate::Stuck(format!(
            "it would be one replica more than {MAX_REPLICAS} until that is in sync"
        ));
    }
    let asked = Asked {
        replaces: Some(replica),
        ..Asked::default()
    };
    // A lost replica does not occupy its node: another pool there, or its own on a new disk, may take the new one.
    let occupied = if lost { &without } else { volume };
    match placement::further(occupied, class, &asked, nodes) {
        Err(refusal) => {
            let each: Vec<String> = refusal
                .verdicts
                .iter()
                .map(|verdict| format!("{}: {}", verdict.node, verdict.reason))
                .collect();
            Fate::Stuck(each.join("; "))
        }
        Ok(placement) => {
            let Some(placement) = placement::placed(placement) else {
                return Fate::Stuck("no place".into());
            };
            let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
            placement::take(nodes, &placement.node, &placement.pool, size);
            let (node, pool) = (placement.node.clone(), placement.pool.clone());
            let action = Action::PlaceReplica {
                volume: volume.row.volume,
                placement,
                replaces: Some(replica),
            };
            Fate::Replace(Box::new(action), node, pool)
        }
    }
}
