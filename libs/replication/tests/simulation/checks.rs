//! What must hold at any moment, and what must have come true after the healing.

use stor_replication::engine::{Request, State};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{EjectReason, MemberState};

use super::disk::{BLOCK, Data, Disk};
use super::world::{SECOND, SIZE, World};

impl World {
    fn member_nodes(&self) -> Vec<usize> {
        self.row.in_sync().filter_map(|id| self.node_of(id)).collect()
    }

    /// A member's disk is an older copy of it, put in its place while it was being taken in: whoever opens it sees that
    /// (R11), and nobody has yet.
    fn is_old(&self, node: usize) -> bool {
        let Some((id, disk)) = &self.nodes[node].store else {
            return false;
        };
        let joined = self.row.replicas.get(id).and_then(|member| member.joined);
        let stored = disk.stored().map(|(config, _)| config);
        joined
            .zip(stored)
            .is_some_and(|(joined, stored)| stored.next() < joined)
    }

    /// In-sync members are equal on regions that are clean on all of them; with `everywhere`, on all.
    pub(crate) fn check_equal(&mut self, everywhere: bool) {
        let mut members = self.member_nodes();
        members.retain(|node| (everywhere || !self.is_old(*node)) && !self.is_rolled_back(*node));
        let [first, rest @ ..] = members.as_slice() else {
            return;
        };
        let mut wrong = None;
        let per_region = (1 << 20) / BLOCK;
        for region in 0..SIZE >> 20 {
            let dirty = |node: &usize| {
                self.nodes[*node]
                    .store
                    .as_ref()
                    .unwrap()
                    .1
                    .stored_dirty
                    .get(region)
            };
            if !everywhere && members.iter().any(dirty) {
                continue;
            }
            let blocks = usize::try_from(region * per_region).unwrap()..;
            let read = |node: &usize| {
                let (_, disk) = self.nodes[*node].store.as_ref().unwrap();
                &disk.blocks.all()[blocks.clone()][..usize::try_from(per_region).unwrap()]
            };
            if rest.iter().all(|node| read(node) == read(first)) {
                continue;
            }
            for block in region * per_region..(region + 1) * per_region {
                if self.has_rotted(block) {
                    continue;
                }
                let block = usize::try_from(block).unwrap();
                let read = |node: &usize| self.nodes[*node].store.as_ref().unwrap().1.block(block);
                if let Some(other) = rest.iter().find(|node| read(node) != read(first)) {
                    wrong = Some(format!(
                        "block {block} is {} on n{first} and {} on n{other}, both in sync, the region clean on all",
                        read(first),
                        read(other)
                    ));
                }
            }
        }
        if let Some(wrong) = wrong {
            self.violate(wrong);
        }
    }

    /// What a read returned, or a snapshot holds. A block that one member could not read and another had lost may be older
    /// than what was acknowledged, but not than what was flushed.
    pub(crate) fn judge_read(&mut self, begun: u64, at: u64, block: u64, content: u64) -> Result<(), String> {
        let told = self.oracle.read(begun, at, block, content);
        if told.is_err() && self.last_wiped > 0 && self.ever_bad.contains_key(&block) {
            return self.oracle.may_be_left(block, content);
        }
        told
    }

    /// Blocks that could not be read somewhere are written, and can be read everywhere.
    pub(crate) fn note_cured(&mut self, at: u64, request: &Request<Data>) {
        let (Request::Write { range, .. } | Request::Zero { range, .. }) = request else {
            return;
        };
        for block in range
            .units(BLOCK)
            .filter(|block| self.ever_bad.contains_key(block))
        {
            let mut disks = self.nodes.iter().filter_map(|node| node.store.as_ref());
            if !disks.any(|(_, disk)| disk.bad.contains(&block)) {
                self.cured.entry(block).or_insert(at);
            }
        }
    }

    /// The nodes of the members that are left without these.
    fn staying(&self, gone: &[(ReplicaId, EjectReason)]) -> Vec<usize> {
        let stay = self
            .row
            .in_sync()
            .filter(|id| gone.iter().all(|(gone, _)| gone != id));
        stay.filter_map(|id| self.node_of(id)).collect()
    }

    /// Who asks for a removal has heard of a disk that goes on: those that stay are not all dead for long.
    pub(crate) fn check_vouched(&mut self, gone: &[(ReplicaId, EjectReason)]) {
        let stay = self.staying(gone);
        let dead = |node: &usize| {
            let disk = self.nodes[*node].store.as_ref().map(|(_, disk)| disk);
            disk.and_then(|disk| disk.broken)
                .is_some_and(|since| self.now - since > 3 * SECOND)
        };
        if !gone.is_empty() && !stay.is_empty() && stay.iter().all(dead) {
            self.violate(format!(
                "{gone:?} are to go, and the disks of all others are dead"
            ));
        }
    }

    /// Who is removed, and never lost anything, does not take along what was acknowledged and nobody who stays has. Unless it was away for as long as it is
    /// waited for, its disk is dead, or the others lost theirs while it was being decided.
    pub(crate) fn check_last_copy(&mut self, gone: &[(ReplicaId, EjectReason)]) {
        let now = self.tick();
        let stay = self.staying(gone);
        let just_now = |node: &usize| self.now < self.nodes[*node].wiped_at + 5 * SECOND;
        if stay.is_empty() || stay.iter().any(just_now) || self.scrubs.rotting {
            return;
        }
        let has = |node: usize, block: u64| {
            let (_, disk) = self.nodes[node].store.as_ref().unwrap();
            let content = disk.block(usize::try_from(block).unwrap());
            self.oracle.may_be_read(now, block, content)
        };
        let mut wrong = None;
        for (replica, reason) in gone {
            let Some(node) = self.node_of(*replica) else {
                continue;
            };
            let late = self.now > self.nodes[node].heard + 25 * SECOND;
            let dead = matches!(reason, EjectReason::DiskFailed | EjectReason::CacheLost);
            if late || dead || self.is_failed(node) || self.nodes[node].wiped > 0 {
                continue;
            }
            let touched = self.oracle.touched().into_iter();
            let mut readable = touched.filter(|block| !self.ever_bad.contains_key(block));
            let last =
                readable.find(|block| has(node, *block) && !stay.iter().any(|other| has(*other, *block)));
            if let Some(block) = last {
                wrong = Some(format!(
                    "block {block}: {replica} is removed, and was the last that had it ({reason})"
                ));
            }
        }
        if let Some(wrong) = wrong {
            self.violate(wrong);
        }
    }

    /// A flush was answered: whatever a loss of power leaves on a member whose disk works is not older than what was flushed.
    /// Of `blocks`: those in which something became durable by it, or all.
    pub(crate) fn check_flushed(&mut self, blocks: &[u64]) {
        let members: Vec<usize> = self
            .member_nodes()
            .into_iter()
            .filter(|node| !self.is_failed(*node))
            .collect();
        let left = |node: usize, block: u64| {
            let (_, disk) = self.nodes[node].store.as_ref().unwrap();
            let mut versions = disk.blocks.versions(usize::try_from(block).unwrap());
            versions.find_map(|content| self.oracle.may_be_left(block, content).err())
        };
        let mut places = blocks
            .iter()
            .flat_map(|block| members.iter().map(move |node| (*node, *block)));
        if let Some((node, wrong)) = places.find_map(|(node, block)| Some((node, left(node, block)?))) {
            self.violate(format!("n{node}: {wrong}"));
        }
    }

    /// Where the dirty bit that a replica has stored is off, a loss of power leaves one thing only.
    pub(crate) fn check_clean_regions(&mut self, node: usize) {
        let disk = self.nodes[node].store.as_ref().map(|(_, disk)| disk);
        if let Some(block) = disk.and_then(Disk::unflushed_and_clean) {
            self.violate(format!(
                "n{node}: block {block} was not flushed, and its region is not dirty"
            ));
        }
    }

    /// Nobody is left who could serve: all in-sync replicas' disks failed for good, or are with the machine that stays away.
    pub(crate) fn is_lost(&self) -> bool {
        let gone = |node: &usize| self.forsaken == Some(*node) || self.is_failed(*node);
        self.member_nodes().iter().all(gone)
    }

    /// Everything is as it was before the faults: `None`, or what is not.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let away = |id: ReplicaId| self.forsaken.is_some() && self.forsaken == self.node_of(id);
        for (id, member) in self.row.replicas.iter().filter(|(id, _)| !away(**id)) {
            if member.state != MemberState::InSync {
                return Some(format!("replica {id} is {:?}", member.state));
            }
        }
        let Some(process) = self
            .engines
            .values()
            .find(|process| process.epoch == self.row.view.epoch)
        else {
            return Some("there is no engine".into());
        };
        let state = process.engine.state(self.nodes[process.node].clock(self.now));
        if state != State::Serving {
            return Some(format!("the engine is {state:?}"));
        }
        if self.guests.values().any(|guest| !guest.ops.is_empty()) {
            return Some("requests are not answered".into());
        }
        if process.engine.unequal_bytes() > 0 {
            return Some("members are not equal yet".into());
        }
        None
    }

    pub(crate) fn describe(&self) -> String {
        let mut text = format!("row {}; ", super::trace::row(&self.row));
        for process in self.engines.values() {
            let state = process.engine.state(self.nodes[process.node].clock(self.now));
            let engine = format!(
                "e{} on n{}: {state:?}, {} in flight, progress {:?}; ",
                process.epoch,
                process.node,
                process.engine.in_flight(),
                process.engine.progress()
            );
            text.push_str(&engine);
        }
        text
    }

    /// After a clean stop: no dirty region, all replicas equal.
    pub(crate) fn check_clean(&mut self) {
        self.check_equal(true);
        let dirty: Vec<ReplicaId> = self
            .nodes
            .iter()
            .filter(|node| {
                node.satellite
                    .as_ref()
                    .is_some_and(|s| s.replica.dirty_regions() > 0)
            })
            .filter_map(|node| node.store.as_ref().map(|(id, _)| *id))
            // One that left is about to be deleted.
            .filter(|id| self.row.replicas.contains_key(id))
            .collect();
        if !dirty.is_empty() {
            self.violate(format!(
                "dirty maps of {dirty:?} are not empty after a clean stop"
            ));
        }
    }
}
