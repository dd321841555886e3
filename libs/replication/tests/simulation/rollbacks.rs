//! Storage nodes that come back as an earlier copy of themselves: a cloned VM, or a reverted VM snapshot.
//!
//! Unlike [`super::faults::Fault::OldCopy`], this does not ask whether the copy's age can be told. It rolls back in
//! every situation for which the protocol promises that, however few writes the copy lacks:
//!
//! * after a clean detach, often with the other members down, and
//! * after the replica was removed from the in-sync set, before a resync has opened it.

use stor_replication::ids::{ConfigSeq, ReplicaId};
use stor_replication::volume_row::MemberState;

use super::disk::Disk;
use super::rng::Rng;
use super::world::{MS, SECOND, World};

/// The rollbacks of one seed. They use their own random numbers.
pub(crate) struct Rollbacks {
    rng: Option<Rng>,
    copy: Option<Copy>,
    /// A rolled-back replica that the catalogue may still list as in sync.
    member: Option<ReplicaId>,
    pub(crate) count: u64,
}

struct Copy {
    node: usize,
    replica: ReplicaId,
    joined: Option<ConfigSeq>,
    disk: Disk,
}

impl Rollbacks {
    /// A third of the seeds have them.
    pub(crate) fn new(seed: u64, allowed: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0x0063_6c6f_6e65);
        let wanted = rng.chance(33) && allowed;
        Self {
            rng: wanted.then_some(rng),
            copy: None,
            member: None,
            count: 0,
        }
    }
}

impl World {
    /// Whether the node has a rolled-back replica that is still in the in-sync set. It is as good as a failed disk.
    pub(crate) fn is_rolled_back(&self, node: usize) -> bool {
        let member = self
            .rollbacks
            .member
            .filter(|id| self.row.in_sync().any(|member| member == *id));
        member.is_some_and(|id| self.node_of(id) == Some(node))
    }

    pub(crate) fn has_rolled_back_member(&self) -> bool {
        self.rollbacks.member.is_some()
    }

    /// Call after every change of the row.
    pub(crate) fn note_removal_of_rolled_back(&mut self) {
        let row = &self.row;
        self.rollbacks
            .member
            .take_if(|id| row.in_sync().all(|member| member != *id));
    }

    /// Now and then copies a member's disk, rolls a removed replica back, or has the volume detached.
    pub(crate) fn tend_rollbacks(&mut self) {
        let Some(rng) = &mut self.rollbacks.rng else {
            return;
        };
        let (node, take, stop) = (rng.index(self.plan.copies), rng.chance(15), rng.chance(4));
        if self.healing || self.rollbacks.member.is_some() {
            return;
        }
        if let Some(copy) = self.rollbacks.copy.take_if(|copy| {
            let member = self.row.replicas.get(&copy.replica);
            member.is_none_or(|member| member.state != MemberState::InSync)
        }) {
            let same = self
                .row
                .replicas
                .get(&copy.replica)
                .is_some_and(|member| member.joined == copy.joined);
            let disk = self.nodes[copy.node].store.as_ref().map(|(_, disk)| disk);
            let away = self.nodes[copy.node].satellite.is_none();
            if same && away && disk.is_some_and(Disk::claims_membership) && !self.is_failed(copy.node) {
                self.roll_back(copy);
            }
            return;
        }
        if take
            && let Some((replica, disk)) = &self.nodes[node].store
            && !self.is_failed(node)
            && self.is_served()
        {
            let member = self
                .row
                .replicas
                .get(replica)
                .filter(|member| member.state == MemberState::InSync);
            self.rollbacks.copy = member.map(|member| Copy {
                node,
                replica: *replica,
                joined: member.joined,
                disk: disk.clone(),
            });
        }
        if stop && self.rollbacks.copy.is_some() {
            self.guests.values_mut().for_each(|guest| guest.stopping = true);
        }
    }

    /// An engine of the present epoch serves and has not begun to stop: a copy made now is older than its detach.
    fn is_served(&self) -> bool {
        self.engines
            .values()
            .any(|process| process.epoch == self.row.view.epoch && process.served && !process.ending)
    }

    /// The catalogue has recorded a clean detach.
    pub(crate) fn roll_back_after_detach(&mut self) {
        let members: Vec<usize> = self.row.in_sync().filter_map(|id| self.node_of(id)).collect();
        let sound = members.len() > 1 && members.iter().all(|node| !self.is_failed(*node));
        let leaving = self.row.replicas.values().any(|member| member.leaving);
        let usable = |copy: &mut Copy| self.row.in_sync().any(|id| id == copy.replica);
        let Some(copy) = self.rollbacks.copy.take_if(usable) else {
            return;
        };
        let Some(rng) = self
            .rollbacks
            .rng
            .as_mut()
            .filter(|_| sound && !leaving && !self.healing)
        else {
            return;
        };
        let (alone, length) = (rng.chance(60), rng.spread(100 * MS, 5 * SECOND));
        self.rollbacks.member = Some(copy.replica);
        for node in members.into_iter().filter(|node| *node != copy.node && alone) {
            self.crash_satellite(node, length);
        }
        self.roll_back(copy);
    }

    fn roll_back(
        &mut self,
        Copy {
            node,
            replica,
            mut disk,
            ..
        }: Copy,
    ) {
        self.crash_machine(node, 20 * MS);
        disk.crash(&mut self.rng);
        (disk.full, disk.hangs_until, disk.short_until) = (false, 0, 0);
        self.nodes[node].store = Some((replica, disk));
        self.nodes[node].copy = None;
        self.snapshots.forget(replica);
        self.rollbacks.count += 1;
        self.log(|| format!("n{node} is rolled back"));
    }
}
