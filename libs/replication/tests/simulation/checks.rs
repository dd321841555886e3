//! Invariant checks of the simulation: those that hold at all times, and those that must hold after the
//! faults have ended.

use stor_replication::engine::{Request, State};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{EjectReason, SyncState};

use super::disk::{BLOCK, Data, Disk};
use super::unaligned::{block_of, value_of};
use super::world::{SECOND, SIZE, World};

impl World {
    fn in_sync_nodes(&self) -> Vec<usize> {
        self.row.in_sync().filter_map(|id| self.node_of(id)).collect()
    }

    /// Returns whether the node's disk was replaced by an older copy while its replica was joining. The next
    /// engine that opens it will detect this (R11), but none has yet.
    fn predates_join(&self, node: usize) -> bool {
        let Some((id, disk)) = &self.nodes[node].store else {
            return false;
        };
        let joined = self.row.replicas.get(id).and_then(|member| member.joined);
        let stored = disk.stored().map(|(config, _)| config);
        joined
            .zip(stored)
            .is_some_and(|(joined, stored)| stored.next() < joined)
    }

    /// Checks that the in-sync replicas are identical in all regions that are clean on all of them. With
    /// `everywhere`, checks dirty regions too.
    pub(crate) fn check_consistent(&mut self, everywhere: bool) {
        let mut members = self.in_sync_nodes();
        members.retain(|node| (everywhere || !self.predates_join(*node)) && !self.is_rolled_back(*node));
        let [first, rest @ ..] = members.as_slice() else {
            return;
        };
        let mut violation = None;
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
                if self.is_corrupted(block) {
                    continue;
                }
                let block = usize::try_from(block).unwrap();
                let read = |node: &usize| self.nodes[*node].store.as_ref().unwrap().1.block(block);
                if let Some(other) = rest.iter().find(|node| read(node) != read(first)) {
                    violation = Some(format!(
                        "block {block} is {} on n{first} and {} on n{other}, but both are in sync and the \
                         region is clean",
                        read(first),
                        read(other)
                    ));
                }
            }
        }
        if let Some(violation) = violation {
            self.violate(violation);
        }
    }

    /// Checks the content of a block that a read returned or a snapshot holds. If one replica could not read
    /// the block and another lost it, the content may be older than the last acknowledged write, but not
    /// older than the last flushed one.
    pub(crate) fn check_read(
        &mut self,
        started: u64,
        at: u64,
        block: u64,
        content: u64,
    ) -> Result<(), String> {
        let result = self.oracle.read(started, at, block, content);
        if result.is_err() && self.last_loss_seq > 0 && self.ever_bad.contains_key(&block_of(block)) {
            return self.oracle.check_crash_survivor(block, content);
        }
        result
    }

    /// Records that a completed write has made previously unreadable blocks readable on all replicas.
    pub(crate) fn record_rewritten_bad_blocks(&mut self, at: u64, request: &Request<Data>) {
        let (Request::Write { range, .. } | Request::Zero { range, .. }) = request else {
            return;
        };
        let whole_blocks = range.offset.div_ceil(BLOCK)..range.end() / BLOCK;
        for block in whole_blocks.filter(|block| self.ever_bad.contains_key(block)) {
            let mut disks = self.nodes.iter().filter_map(|node| node.store.as_ref());
            if !disks.any(|(_, disk)| disk.bad.contains(&block) || disk.damage.contains_key(&block)) {
                self.rewritten.entry(block).or_insert(at);
            }
        }
    }

    /// Returns the nodes of the in-sync replicas that remain after a removal.
    fn remaining_nodes(&self, removed: &[(ReplicaId, EjectReason)]) -> Vec<usize> {
        let remaining = self
            .row
            .in_sync()
            .filter(|id| removed.iter().all(|(removed, _)| removed != id));
        remaining.filter_map(|id| self.node_of(id)).collect()
    }

    /// Checks that an engine proposes a removal only after confirming a working disk (R2): the disks of the
    /// remaining replicas must not all have failed more than three seconds ago.
    pub(crate) fn check_remaining_disks(&mut self, removed: &[(ReplicaId, EjectReason)]) {
        let remaining = self.remaining_nodes(removed);
        let failed = |node: &usize| {
            let disk = self.nodes[*node].store.as_ref().map(|(_, disk)| disk);
            disk.and_then(|disk| disk.failed_since)
                .is_some_and(|since| self.now - since > 3 * SECOND)
        };
        if !removed.is_empty() && !remaining.is_empty() && remaining.iter().all(failed) {
            self.violate(format!(
                "removal of {removed:?} was proposed, but the disks of all remaining replicas have failed"
            ));
        }
    }

    /// Checks that a removed replica without lost writes is not the last one with an acknowledged write. This
    /// is allowed if it was offline for the whole grace period, its disk has failed, or a remaining replica
    /// lost its cache while the removal was pending.
    pub(crate) fn check_removal_keeps_data(&mut self, removed: &[(ReplicaId, EjectReason)]) {
        let now = self.tick();
        let remaining = self.remaining_nodes(removed);
        let lost_cache_recently = |node: &usize| self.now < self.nodes[*node].loss_time + 5 * SECOND;
        if remaining.is_empty() || remaining.iter().any(lost_cache_recently) || self.scrubs.corruption_active
        {
            return;
        }
        let has_current = |node: usize, block: u64| {
            let (_, disk) = self.nodes[node].store.as_ref().unwrap();
            let content = disk.block(usize::try_from(block_of(block)).unwrap());
            self.oracle.may_be_read(now, block, value_of(block, content))
        };
        let mut violation = None;
        for (replica, reason) in removed {
            let Some(node) = self.node_of(*replica) else {
                continue;
            };
            let grace_expired = self.now > self.nodes[node].last_response + 25 * SECOND;
            let failed = matches!(reason, EjectReason::DiskFailed | EjectReason::CacheLost);
            if grace_expired || failed || self.is_failed(node) || self.nodes[node].loss_seq > 0 {
                continue;
            }
            let touched = self.oracle.touched().into_iter();
            let mut readable = touched.filter(|block| !self.may_be_unreadable(block_of(*block)));
            let last = readable.find(|block| {
                has_current(node, *block) && !remaining.iter().any(|other| has_current(*other, *block))
            });
            if let Some(block) = last {
                violation = Some(format!(
                    "block {block}: replica {replica} was removed although only it had the current data \
                     ({reason})"
                ));
            }
        }
        if let Some(violation) = violation {
            self.violate(violation);
        }
    }

    /// Checks after a completed flush that a power loss cannot leave data older than the flushed data on any
    /// in-sync replica with a working disk. `blocks` are those that the flush may have made durable, or all
    /// blocks.
    pub(crate) fn check_flushed(&mut self, blocks: &[u64]) {
        let members: Vec<usize> = self
            .in_sync_nodes()
            .into_iter()
            .filter(|node| !self.is_failed(*node))
            .collect();
        let check_versions = |node: usize, block: u64| {
            let (_, disk) = self.nodes[node].store.as_ref().unwrap();
            let versions = disk.blocks.versions(usize::try_from(block_of(block)).unwrap());
            let mut values = versions.map(|content| value_of(block, content));
            values.find_map(|content| self.oracle.check_crash_survivor(block, content).err())
        };
        let mut pairs = blocks
            .iter()
            .flat_map(|block| members.iter().map(move |node| (*node, *block)));
        if let Some((node, violation)) =
            pairs.find_map(|(node, block)| Some((node, check_versions(node, block)?)))
        {
            self.violate(format!("n{node}: {violation}"));
        }
    }

    /// Checks that a replica has no unflushed block in a region whose stored dirty bit is clear.
    pub(crate) fn check_clean_regions(&mut self, node: usize) {
        let disk = self.nodes[node].store.as_ref().map(|(_, disk)| disk);
        if let Some(block) = disk.and_then(Disk::unflushed_and_clean) {
            self.violate(format!(
                "n{node}: block {block} is unflushed, but its region is not dirty"
            ));
        }
    }

    /// Returns whether no replica can serve the volume: every in-sync replica has a failed disk or is on the
    /// permanently offline machine.
    pub(crate) fn is_lost(&self) -> bool {
        let unavailable = |node: &usize| self.lost_machine == Some(*node) || self.is_failed(*node);
        self.in_sync_nodes().iter().all(unavailable)
    }

    /// Returns the reason why the volume has not recovered from the faults yet, or `None` if it has.
    pub(crate) fn recovery_blocker(&self) -> Option<String> {
        let is_offline = |id: ReplicaId| self.lost_machine.is_some() && self.lost_machine == self.node_of(id);
        for (id, member) in self.row.replicas.iter().filter(|(id, _)| !is_offline(**id)) {
            if member.state != SyncState::InSync {
                return Some(format!("replica {id} is {:?}", member.state));
            }
        }
        let Some(process) = self
            .engines
            .values()
            .find(|process| process.epoch == self.row.view.epoch)
        else {
            return Some("no engine is running for the current epoch".into());
        };
        let state = process.engine.state(self.nodes[process.node].clock(self.now));
        if state != State::Serving {
            return Some(format!("the engine is {state:?}"));
        }
        // An idle engine learns of a reboot only when its connection times out, and may then remove the replica.
        let mut conns = process.links.values().filter_map(|id| self.conns.get(id));
        let satellite = |node: usize| self.nodes[node].satellite.as_ref().map(|one| one.process);
        if conns
            .any(|conn| conn.engine_side && conn.process.is_some() && conn.process != satellite(conn.node))
        {
            return Some("the engine has a connection to a satellite that has died".into());
        }
        if self.clients.values().any(|client| !client.ops.is_empty()) {
            return Some("client requests are still pending".into());
        }
        if process.engine.divergent_bytes() > 0 {
            return Some("divergent blocks are not repaired yet".into());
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

    /// Checks after a clean shutdown that no region is dirty and all replicas are identical.
    pub(crate) fn check_clean(&mut self) {
        self.check_consistent(true);
        let dirty: Vec<ReplicaId> = self
            .nodes
            .iter()
            .filter(|node| {
                node.satellite
                    .as_ref()
                    .is_some_and(|s| s.replica.dirty_regions() + s.replica.held_regions() > 0)
            })
            .filter_map(|node| node.store.as_ref().map(|(id, _)| *id))
            // Ignore a removed replica, which is about to be deleted.
            .filter(|id| self.row.replicas.contains_key(id))
            .collect();
        if !dirty.is_empty() {
            self.violate(format!(
                "dirty maps of {dirty:?} are not empty after a clean shutdown"
            ));
        }
    }
}
