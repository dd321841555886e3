//! Replacement of the replicas that engines find persistently slow (G6).
//!
//! A replacement is an ordinary move, so the old replica stays until the new one is in sync. It copies a whole
//! volume and does not help against overload, so most rules here limit it. The state is in the leader's memory.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::replica::ReplicaSlow;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{FaultKind, ReplicaFault};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{ReplicaEntry, SyncState};

use super::Node;
use super::evacuation::{self, EvacuatedNode, EvacuationAction};
use super::failed_pools::Failures;
use crate::observed::Observations;
use crate::policy::Policy;

/// An in-sync replica is replaced after this long. A report outlasts a burst of writes by a minute, which must not
/// be enough.
const IN_SYNC_DELAY: Duration = Duration::from_mins(2);
/// A finding outlasts its last report by this long, because an engine reports another fault while it reconnects.
const FINDING_TTL: Duration = Duration::from_secs(15);
/// After a move, its volume is not moved again and its source node is avoided for this long.
const MOVE_COOLDOWN: Duration = Duration::from_hours(24);
const MAX_CONCURRENT_MOVES: usize = 4;
const MAX_EVENTS_PER_PASS: usize = 32;

/// Returns the engine's report on a replica, if the replica is persistently slow.
pub(crate) fn report<'a>(
    volume: &Volume,
    replica: ReplicaId,
    observed: &'a Observations,
) -> Option<&'a ReplicaFault> {
    let row = &volume.row;
    let engine = observed.engine(row.owner.as_deref()?, row.volume, row.view.epoch.0)?;
    engine
        .faults
        .iter()
        .find(|fault| fault.replica == replica.0 && fault.kind() == FaultKind::Slow && fault.persistent)
}

#[derive(Debug)]
struct Finding {
    node: String,
    /// The node of the engine.
    reporter: Option<String>,
    in_sync: bool,
    /// The start of the wait for a replacement.
    since: Instant,
    reported: Instant,
}

#[derive(Debug)]
struct Move {
    node: String,
    at: Instant,
    /// The replica, until its replacement has appeared. A rejected move is repeated, but a cancelled one is not.
    unconfirmed: Option<ReplicaId>,
}

/// The slow replicas of the cluster, and the recent moves of such replicas.
#[derive(Debug, Default)]
pub struct SlowReplicas {
    findings: BTreeMap<(VolumeId, ReplicaId), Finding>,
    moves: BTreeMap<VolumeId, Move>,
}

impl SlowReplicas {
    /// Reads the reports on `volumes`, and returns the commands that record new findings.
    pub fn observe(&mut self, volumes: &[Volume], observed: &Observations, now: Instant) -> Vec<Action> {
        let mut events = Vec::new();
        for volume in volumes {
            let id = volume.row.volume;
            if let Some(moved) = self.moves.get_mut(&id) {
                moved
                    .unconfirmed
                    .take_if(|replica| has_replacement(volume, *replica));
            }
            for (&replica, member) in &volume.row.replicas {
                let Some(fault) = report(volume, replica, observed) else {
                    continue;
                };
                let earlier = self.findings.get(&(id, replica));
                if earlier.is_none() {
                    if events.len() == MAX_EVENTS_PER_PASS {
                        continue;
                    }
                    events.push(Action::ReplicaSlow(ReplicaSlow {
                        volume: id,
                        replica,
                        latency_ms: fault.latency_ms,
                        fastest_ms: fault.fastest_ms,
                    }));
                }
                let in_sync = member.state == SyncState::InSync;
                let finding = Finding {
                    node: member.node.clone(),
                    reporter: volume.row.owner.clone(),
                    in_sync,
                    since: earlier
                        .filter(|one| one.in_sync == in_sync)
                        .map_or(now, |one| one.since),
                    reported: now,
                };
                self.findings.insert((id, replica), finding);
            }
        }
        self.findings
            .retain(|_, one| now.duration_since(one.reported) < FINDING_TTL);
        self.moves
            .retain(|_, one| now.duration_since(one.at) < MOVE_COOLDOWN);
        events
    }

    /// The nodes that have a slow replica, or from which one was moved recently.
    pub fn nodes(&self) -> BTreeSet<String> {
        let slow = self.findings.values().map(|one| &one.node);
        slow.chain(self.moves.values().map(|one| &one.node))
            .cloned()
            .collect()
    }

    /// The replicas that are due for a replacement. `now` is the time of the last [`Self::observe`].
    pub fn due<'a>(
        &self,
        volumes: &'a [Volume],
        policy: Policy,
        now: Instant,
    ) -> Vec<(&'a Volume, ReplicaId)> {
        let is_moving = |volume: &&Volume| {
            self.moves.contains_key(&volume.row.volume)
                && volume.row.replicas.values().any(ReplicaEntry::is_new)
        };
        if volumes.iter().filter(is_moving).count() >= MAX_CONCURRENT_MOVES {
            return Vec::new();
        }
        volumes
            .iter()
            .flat_map(|volume| volume.row.replicas.keys().map(move |replica| (volume, *replica)))
            .filter(|(volume, replica)| self.is_due(volume, *replica, policy, now))
            .collect()
    }

    fn is_due(&self, volume: &Volume, replica: ReplicaId, policy: Policy, now: Instant) -> bool {
        let id = volume.row.volume;
        let (Some(finding), Some(replace_after)) = (self.findings.get(&(id, replica)), policy.replace_after)
        else {
            return false;
        };
        // An excluded replica delays no client, and gets as long to recover as an offline one.
        let delay = if finding.in_sync {
            IN_SYNC_DELAY
        } else {
            replace_after
        };
        let others = || volume.row.replicas.iter().filter(|(other, _)| **other != replica);
        // If only a local replica is fast and the engine's node finds several nodes slow, its own link is the cause.
        let blames_reporter = || {
            others().all(|(_, member)| Some(&member.node) == finding.reporter.as_ref())
                && self
                    .findings
                    .values()
                    .any(|one| one.reporter == finding.reporter && one.node != finding.node)
        };
        finding.reported == now
            && now.duration_since(finding.since) >= delay
            && self
                .moves
                .get(&id)
                .is_none_or(|moved| moved.unconfirmed == Some(replica))
            && !has_replacement(volume, replica)
            && others().all(|(_, member)| member.state == SyncState::InSync)
            && !blames_reporter()
    }

    /// Returns the command that replaces the first of the `due` replicas for which another node has room.
    pub fn replace(
        &mut self,
        due: &[(&Volume, ReplicaId)],
        classes: &BTreeMap<String, StoredClassSpec>,
        mut nodes: Vec<Node>,
        policy: Policy,
        now: Instant,
    ) -> Option<Action> {
        let slow = self.nodes();
        // Recent moves count too, because load follows its volumes from node to node.
        if !policy.may_replace(slow.len(), nodes.iter().filter(|node| !node.diskless).count()) {
            return None;
        }
        for node in nodes
            .iter_mut()
            .filter(|node| node.unreachable || slow.contains(&node.name))
        {
            node.excluded = Some("the node is slow or unreachable".to_owned());
        }
        due.iter().find_map(|&(volume, replica)| {
            let finding = self.findings.get_mut(&(volume.row.volume, replica))?;
            // Whatever the outcome, the next attempt waits again.
            finding.since = now;
            let node = finding.node.clone();
            let source = [EvacuatedNode {
                node: node.clone(),
                lost: false,
            }];
            let volumes = std::slice::from_ref(volume);
            let steps = evacuation::steps(&source, &Failures::default(), volumes, classes, nodes.clone());
            let step = steps.into_iter().find(|step| step.replica == replica)?;
            let EvacuationAction::Replace(action, ..) = step.action else {
                return None;
            };
            self.moves.insert(
                volume.row.volume,
                Move {
                    node,
                    at: now,
                    unconfirmed: Some(replica),
                },
            );
            Some(*action)
        })
    }
}

fn has_replacement(volume: &Volume, replica: ReplicaId) -> bool {
    volume
        .locations
        .values()
        .any(|location| location.replaces == Some(replica))
}
