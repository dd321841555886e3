//! Failed pools on nodes that are connected, and which of them are due for a rebuild.
//!
//! A failed pool is treated like a lost node: its replicas are rebuilt after the same delay, and not while too
//! much of the cluster is affected.

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::node::{EvacuationMode, Node, NodeKind};
use stor_catalogue::pool::{LostReplica, PoolCondition};
use stor_catalogue::volume::Volume;
use stor_replication::ids::{ReplicaId, VolumeId};

use super::evacuation::is_overdue;
use crate::observed::Observations;
use crate::observed::failures::{failure, is_broken};
use crate::policy::Policy;

/// Storage that is unusable although its node is connected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Failures {
    /// Failed pools, as pairs of node and pool name.
    pub failed: BTreeSet<(String, String)>,
    /// The failed pools whose replicas are rebuilt now.
    pub due: BTreeSet<(String, String)>,
    /// Replicas that are damaged or were lost with replaced storage, and their nodes.
    pub lost: BTreeMap<(VolumeId, ReplicaId), String>,
}

impl Failures {
    /// Finds the failures. No pool is due yet: see [`Failures::schedule`].
    pub fn find(pools: &[PoolCondition], lost: Vec<LostReplica>, observed: &Observations) -> Self {
        let failed = pools
            .iter()
            .filter(|pool| failure(observed, &pool.node, &pool.name).is_some());
        // A replica that its node serves again needs no rebuild: the old disk was reinstalled.
        let lost = lost
            .into_iter()
            .filter(|one| is_broken(observed, &one.node, one.volume, one.replica));
        Self {
            failed: failed
                .map(|pool| (pool.node.clone(), pool.name.clone()))
                .collect(),
            due: BTreeSet::new(),
            lost: lost.map(|one| ((one.volume, one.replica), one.node)).collect(),
        }
    }

    /// Marks as due the pools that have been failed for longer than the policy allows. `occupied` holds the
    /// pools with replicas: a failed pool that is already empty is no evidence of a wider outage.
    pub fn schedule(
        &mut self,
        pools: &[PoolCondition],
        occupied: &BTreeSet<(String, String)>,
        nodes: &[Node],
        observed: &Observations,
        policy: Policy,
        now: jiff::Timestamp,
    ) {
        let failing: BTreeSet<&String> = self.failed.intersection(occupied).map(|(node, _)| node).collect();
        let counted = || {
            let storage = nodes.iter().filter(|node| node.kind == NodeKind::Storage);
            storage.filter(|node| node.evacuation != Some(EvacuationMode::Lost))
        };
        let affected = counted().filter(|node| !observed.online(&node.name) || failing.contains(&node.name));
        if !policy.may_replace(affected.count(), counted().count()) {
            return;
        }
        self.due = pools
            .iter()
            .filter(|pool| is_overdue(pool.failed_since.as_ref(), policy, now))
            .map(|pool| (pool.node.clone(), pool.name.clone()))
            .filter(|pool| self.failed.contains(pool) && occupied.contains(pool))
            .collect();
    }

    /// The nodes that hold a replica to rebuild.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        let due = self.due.iter().map(|(node, _)| node);
        due.chain(self.lost.values()).map(String::as_str)
    }

    /// Whether the replica's data is unavailable.
    pub(super) fn affects(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.is_lost_or_in(&self.failed, volume, replica)
    }

    /// Whether the replica is rebuilt now.
    pub(super) fn is_due(&self, volume: &Volume, replica: ReplicaId) -> bool {
        self.is_lost_or_in(&self.due, volume, replica)
    }

    fn is_lost_or_in(&self, pools: &BTreeSet<(String, String)>, volume: &Volume, replica: ReplicaId) -> bool {
        let location = volume
            .row
            .replicas
            .get(&replica)
            .zip(volume.locations.get(&replica));
        self.lost.contains_key(&(volume.row.volume, replica))
            || location.is_some_and(|(member, replica_location)| {
                pools.contains(&(member.node.clone(), replica_location.pool.clone()))
            })
    }
}
