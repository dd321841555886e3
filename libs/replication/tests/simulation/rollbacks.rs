//! Disk rollbacks: storage nodes that return with an earlier state, such as a cloned VM or a reverted VM
//! snapshot.
//!
//! Unlike [`super::faults::Fault::RestoreBackup`], this does not check whether the rollback is detectable. It
//! rolls back in every situation in which the protocol guarantees detection, however few writes the backup
//! lacks:
//!
//! * after a clean detach, often while the other in-sync replicas are offline, and
//! * after the replica was removed from the in-sync set, before a resync has opened it.

use stor_replication::ids::{ConfigSeq, ReplicaId};
use stor_replication::volume_row::SyncState;

use super::disk::Disk;
use super::rng::Rng;
use super::world::{MS, SECOND, World};

/// The rollback state of one seed. It has its own random number generator.
pub(crate) struct Rollbacks {
    rng: Option<Rng>,
    backup: Option<Backup>,
    /// A rolled-back replica that the catalogue may still list as in sync.
    replica: Option<ReplicaId>,
    pub(crate) count: u64,
}

struct Backup {
    node: usize,
    replica: ReplicaId,
    joined: Option<ConfigSeq>,
    disk: Disk,
}

impl Rollbacks {
    /// Enables rollbacks for a third of the seeds, if `allowed`.
    pub(crate) fn new(seed: u64, allowed: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0x0063_6c6f_6e65);
        let enabled = rng.chance(33) && allowed;
        Self {
            rng: enabled.then_some(rng),
            backup: None,
            replica: None,
            count: 0,
        }
    }
}

impl World {
    /// Returns whether the node has a rolled-back replica that is still in the in-sync set. The checks treat
    /// it like a failed disk.
    pub(crate) fn is_rolled_back(&self, node: usize) -> bool {
        let member = self
            .rollbacks
            .replica
            .filter(|id| self.row.in_sync().any(|member| member == *id));
        member.is_some_and(|id| self.node_of(id) == Some(node))
    }

    pub(crate) fn has_rolled_back_replica(&self) -> bool {
        self.rollbacks.replica.is_some()
    }

    /// Stops tracking the rolled-back replica once it has left the in-sync set. Call this after every change
    /// of the row.
    pub(crate) fn forget_removed_rollback(&mut self) {
        let row = &self.row;
        self.rollbacks
            .replica
            .take_if(|id| row.in_sync().all(|member| member != *id));
    }

    /// At random, backs up the disk of an in-sync replica, rolls back a removed replica, or triggers a
    /// detach.
    pub(crate) fn poll_rollbacks(&mut self) {
        let Some(rng) = &mut self.rollbacks.rng else {
            return;
        };
        let (node, take_backup, stop) = (rng.index(self.plan.replicas), rng.chance(15), rng.chance(4));
        if self.faults_ended || self.rollbacks.replica.is_some() {
            return;
        }
        if let Some(backup) = self.rollbacks.backup.take_if(|backup| {
            let member = self.row.replicas.get(&backup.replica);
            member.is_none_or(|member| member.state != SyncState::InSync)
        }) {
            let same_join = self
                .row
                .replicas
                .get(&backup.replica)
                .is_some_and(|member| member.joined == backup.joined);
            let disk = self.nodes[backup.node].store.as_ref().map(|(_, disk)| disk);
            let offline = self.nodes[backup.node].satellite.is_none();
            if same_join && offline && disk.is_some_and(Disk::claims_in_sync) && !self.is_failed(backup.node)
            {
                self.roll_back(backup);
            }
            return;
        }
        if take_backup
            && let Some((replica, disk)) = &self.nodes[node].store
            && !self.is_failed(node)
            && self.is_served()
        {
            let member = self
                .row
                .replicas
                .get(replica)
                .filter(|member| member.state == SyncState::InSync);
            self.rollbacks.backup = member.map(|member| Backup {
                node,
                replica: *replica,
                joined: member.joined,
                disk: disk.clone(),
            });
        }
        if stop && self.rollbacks.backup.is_some() {
            self.clients
                .values_mut()
                .for_each(|client| client.stopping = true);
        }
    }

    /// Returns whether an engine of the current epoch is serving and has not started to stop. A backup taken
    /// now predates its detach.
    fn is_served(&self) -> bool {
        self.engines
            .values()
            .any(|process| process.epoch == self.row.view.epoch && process.served && !process.stopping)
    }

    /// Rolls back an in-sync replica after the catalogue has recorded a clean detach, if a usable backup
    /// exists.
    pub(crate) fn roll_back_after_detach(&mut self) {
        let members: Vec<usize> = self.row.in_sync().filter_map(|id| self.node_of(id)).collect();
        let healthy = members.len() > 1 && members.iter().all(|node| !self.is_failed(*node));
        let removal_pending = self.row.replicas.values().any(|member| member.pending_removal);
        let usable = |backup: &mut Backup| self.row.in_sync().any(|id| id == backup.replica);
        let Some(backup) = self.rollbacks.backup.take_if(usable) else {
            return;
        };
        let Some(rng) = self
            .rollbacks
            .rng
            .as_mut()
            .filter(|_| healthy && !removal_pending && !self.faults_ended)
        else {
            return;
        };
        let (crash_others, length) = (rng.chance(60), rng.log_uniform(100 * MS, 5 * SECOND));
        self.rollbacks.replica = Some(backup.replica);
        for node in members
            .into_iter()
            .filter(|node| *node != backup.node && crash_others)
        {
            self.crash_satellite(node, length);
        }
        self.roll_back(backup);
    }

    fn roll_back(
        &mut self,
        Backup {
            node,
            replica,
            mut disk,
            ..
        }: Backup,
    ) {
        self.crash_machine(node, 20 * MS);
        disk.crash(&mut self.rng);
        (disk.full, disk.hangs_until, disk.transient_errors_until) = (false, 0, 0);
        self.nodes[node].store = Some((replica, disk));
        self.nodes[node].backup = None;
        self.forget_missing_snapshots(replica);
        self.rollbacks.count += 1;
        self.log(|| format!("n{node} is rolled back"));
    }
}
