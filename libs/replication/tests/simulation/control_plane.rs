//! Simulated control plane: the catalogue, and the agents and operator that change it in addition to the
//! engines.

use stor_replication::engine::{self, State};
use stor_replication::ids::{ConnId, ReplicaId};
use stor_replication::volume_row::{Change, Rejection, SyncState, VolumeRow, decide};
use stor_replication::wire::{Header, Kind, Status, flags};

use super::disk::BLOCK;
use super::oracle::NEVER;
use super::targeted_faults::Trigger;
use super::world::{CONTROLLER, EngineProcess, MS, SECOND, SIZE, SimEvent, World};

impl World {
    /// Sends a proposal to the catalogue as the engine's driver does, and retries until a response arrives.
    pub(crate) fn send_proposal(&mut self, engine: u64, proposal: u64) {
        let Some(process) = self.engines.get(&engine) else {
            return;
        };
        let Some(change) = process.proposals.get(&proposal).cloned() else {
            return;
        };
        let (node, paused) = (process.node, process.paused);
        let lossy = self.plan.lossy_catalogue;
        if !paused && !self.partitioned[node][CONTROLLER] && !self.rng.chance(lossy) {
            let delay = if self.rng.chance(10) && self.plan.latency_spikes {
                self.rng.log_uniform(MS, 2 * SECOND)
            } else {
                self.rng.between(500, 5000)
            };
            self.after(delay, SimEvent::Proposal(engine, proposal, change));
        }
        let retry_delay = self.rng.between(200 * MS, SECOND);
        self.after(retry_delay, SimEvent::RetryProposal(engine, proposal));
    }

    /// Handles a proposal that has reached the catalogue.
    pub(crate) fn decide(&mut self, engine: u64, proposal: u64, change: &Change) {
        if !self.catalogue_up {
            // The proposal may remain in the log of a former leader. It is then committed when a quorum
            // returns, even if the engine no longer wants it.
            if self.rng.chance(80) {
                let later = self.rng.between(10 * MS, 500 * MS);
                self.after(later, SimEvent::Proposal(engine, proposal, change.clone()));
            }
            return;
        }
        let rejection = self.apply(change).err();
        let (row, lossy) = (self.row.clone(), self.plan.lossy_catalogue);
        if !self.rng.chance(lossy) {
            let delay = if self.rng.chance(10) && self.plan.latency_spikes {
                self.rng.log_uniform(MS, 2 * SECOND)
            } else {
                self.rng.between(500, 5000)
            };
            self.after(delay, SimEvent::Outcome(engine, proposal, row, rejection));
        }
    }

    pub(crate) fn deliver_outcome(
        &mut self,
        engine: u64,
        proposal: u64,
        row: VolumeRow,
        rejection: Option<Rejection>,
    ) {
        let Some(process) = self.engines.get_mut(&engine) else {
            return;
        };
        if self.partitioned[CONTROLLER][process.node] || process.proposals.remove(&proposal).is_none() {
            return;
        }
        self.engine_event(
            engine,
            engine::Event::Outcome {
                proposal,
                row,
                rejection,
            },
        );
    }

    pub(crate) fn apply(&mut self, change: &Change) -> Result<(), Rejection> {
        let decided = decide(&self.row, change);
        let decided = decided.and_then(|next| self.validate_snapshot_result(change).map(|()| next));
        let decided = decided.and_then(|next| self.validate_scrub_report(change).map(|()| next));
        let next = decided.inspect_err(|rejection| {
            let line = format!("catalogue rejects {change:?}: {rejection}");
            if let Some(log) = &mut self.log {
                log.push_back(line);
            }
        })?;
        self.log(|| format!("catalogue: {change:?} -> {}", super::trace::row(&next)));
        if next.view < self.row.view || next.revision <= self.row.revision {
            self.violate(format!(
                "the view decreased or the revision did not increase: {:?} to {next:?}",
                self.row
            ));
        }
        if next.in_sync().count() < self.row.in_sync().count().min(self.row.effective_min_in_sync()) {
            self.violate(format!(
                "the in-sync set shrank below its minimum: {:?} to {next:?}",
                self.row
            ));
        }
        if let Change::Remove { members, .. } = change {
            self.check_removal_keeps_data(members);
        }
        self.snapshots.row_changed(&self.row, &next);
        self.row = next;
        self.forget_removed_rollback();
        self.tick();
        match change {
            Change::Remove { .. } => self.trigger(Trigger::Removal),
            Change::Add { .. } => self.trigger(Trigger::Addition),
            Change::Attach { .. } | Change::Restart { .. } => self.trigger(Trigger::Attach),
            Change::SnapshotReady { .. } | Change::SnapshotFailed { .. } => {
                self.record_snapshot_result(change);
            }
            Change::Scrubbed { report, .. } => self.record_scrub_report(report),
            Change::Detach { .. }
            | Change::Place { .. }
            | Change::RequestRemoval { .. }
            | Change::Grow { .. } => {}
        }
        if let Change::Add { member, expect, .. } = change {
            let is_starting = |process: &EngineProcess| process.epoch == expect.epoch && !process.served;
            self.joined_at_start += u64::from(self.engines.values().any(is_starting));
            let node = self.node_of(*member);
            // The resync has restored writes that were lost before the replica's last flush. If it lost
            // writes after that flush and before the addition was committed, it joins without them.
            if let Some(node) = node.map(|node| &mut self.nodes[node])
                && node.loss_seq <= node.flush_started
            {
                node.loss_seq = 0;
            }
        }
        self.record_lost_writes();
        self.broadcast_row();
        Ok(())
    }

    fn broadcast_row(&mut self) {
        let engines: Vec<(u64, usize)> = self
            .engines
            .iter()
            .map(|(id, process)| (*id, process.node))
            .collect();
        for (engine, node) in engines {
            if !self.partitioned[CONTROLLER][node] && self.rng.chance(70) {
                let (row, delay) = (self.row.clone(), self.rng.log_uniform(MS, 3 * SECOND));
                self.after(delay, SimEvent::Row(engine, row));
            }
        }
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.store.as_ref().is_some_and(|(id, _)| *id == replica))
    }

    /// Returns the time at which a replica last lost acknowledged writes, or zero if it has lost none since
    /// it joined.
    pub(crate) fn last_loss(&self, replica: ReplicaId) -> u64 {
        self.node_of(replica).map_or(0, |node| self.nodes[node].loss_seq)
    }

    /// Records that a replica is declared authoritative while no block is divergent, which means that its
    /// lost writes have been repaired.
    pub(crate) fn record_authoritative_request(
        &mut self,
        conn: u64,
        engine: u64,
        node: usize,
        header: &Header,
    ) {
        let authoritative = header.kind == Kind::StoreView && header.flags & flags::AUTHORITATIVE != 0;
        let consistent = |process: &EngineProcess| {
            process.epoch == self.row.view.epoch && process.served && process.engine.divergent_bytes() == 0
        };
        let replica = self.nodes[node].store.as_ref().map(|(id, _)| *id);
        let in_sync = self.row.in_sync().any(|id| Some(id) == replica);
        // A loss on all in-sync replicas must be recorded in the oracle before it is cleared.
        let loss_recorded = self.lost <= self.lost_recorded;
        if authoritative && in_sync && loss_recorded && self.engines.get(&engine).is_some_and(consistent) {
            self.authoritative_requests
                .insert((ConnId(conn), header.op), self.seq);
        }
    }

    /// Clears a replica's loss once it has stored that it is authoritative. A failed disk is excluded,
    /// because its next flush may lose more writes.
    pub(crate) fn record_authoritative_stored(&mut self, node: usize, conn: ConnId, header: &Header) {
        let requested_at = self.authoritative_requests.remove(&(conn, header.op));
        let failed = self.is_failed(node);
        let host = &mut self.nodes[node];
        if header.status == Status::Ok && !failed && requested_at.is_some_and(|seq| host.loss_seq <= seq) {
            host.loss_seq = 0;
        }
    }

    /// Updates the time before which unflushed writes may be lost on all in-sync replicas, and records the
    /// loss in the oracle.
    pub(crate) fn record_lost_writes(&mut self) {
        let lost = self.row.in_sync().map(|id| self.last_loss(id)).min().unwrap_or(0);
        if lost > self.lost {
            self.lost = lost;
            let reopened = self.row.in_sync().filter_map(|id| self.node_of(id));
            self.lost_until = reopened
                .map(|node| self.nodes[node].reopened)
                .min()
                .unwrap_or(NEVER);
        }
        let served = self
            .engines
            .values()
            .any(|process| process.epoch == self.serving && process.served);
        // Acknowledgements to a client that was served before the loss must still be honoured. Only writes
        // from before that client started may be lost.
        let since = self.client_since;
        let lost = self.lost.min(since);
        if lost > self.lost_recorded && served {
            self.lost_recorded = lost;
            self.log(|| "all write caches were lost: unflushed writes may be missing".into());
            let oldest = self.snapshots.requested_at().unwrap_or(self.seq);
            let until = if self.lost > since {
                self.lost_until.min(since)
            } else {
                self.lost_until
            };
            let lost = (lost, until);
            self.oracle.caches_lost(lost, self.client_since, self.seq, oldest);
        }
    }

    /// Acts as the agents and the operator: records detaches, restarts engines, and attaches the volume if it
    /// has no engine.
    pub(crate) fn poll_control_plane(&mut self) {
        if self.finished && self.detach.is_none() {
            return;
        }
        let next = self.rng.between(30 * MS, 400 * MS);
        self.after(next, SimEvent::ControlPlane);
        if !self.catalogue_up {
            return;
        }
        if let Some((expect, clean, milestone)) = self.detach.take() {
            // The detach is rejected if another node has attached the volume in the meantime.
            if self
                .apply(&Change::Detach {
                    expect,
                    clean,
                    milestone,
                })
                .is_ok()
                && clean
            {
                self.roll_back_after_detach();
            }
            return;
        }
        let is_calm = self.is_only_overloaded();
        if !is_calm {
            self.poll_rollbacks();
        }
        if self.faults_ended {
            self.lower_minimum_if_blocked();
            self.replace_failed();
        } else if !self.has_rolled_back_replica() && !is_calm {
            self.request_random_removal();
        }
        self.replace_removed();
        // Resend the current row, as the controller does when a satellite's session starts.
        if self.faults_ended || self.rng.chance(3) {
            self.broadcast_row();
        }
        let expect = self.row.view.epoch;
        let Some(owner) = self.row.owner.clone() else {
            self.no_engine_since = None;
            return self.attach(false);
        };
        let running =
            self.engines.values().any(|process| process.epoch == expect) || self.starting == Some(expect);
        if running {
            self.no_engine_since = None;
            return;
        }
        let since = *self.no_engine_since.get_or_insert(self.now);
        let orphan = self
            .clients
            .iter()
            .find(|(_, client)| client.engine.is_none() && format!("n{}", client.node) == owner)
            .map(|(id, client)| (*id, client.node));
        if let Some((client, node)) = orphan
            && self.nodes[node].up
        {
            if !self.partitioned[node][CONTROLLER] && self.apply(&Change::Restart { owner, expect }).is_ok() {
                self.schedule_engine_start(node, Some(client));
            }
            return;
        }
        if self.now - since > 2 * SECOND {
            self.attach(true);
        }
    }

    pub(crate) fn attach(&mut self, force: bool) {
        let node = self.rng.index(self.nodes.len());
        if self.nodes[node].up {
            self.attach_on(node, force);
        }
    }

    pub(crate) fn attach_on(&mut self, node: usize, force: bool) {
        let change = Change::Attach {
            owner: format!("n{node}"),
            expect: self.row.view.epoch,
            force,
        };
        if self.apply(&change).is_ok() {
            self.schedule_engine_start(node, None);
        }
    }

    fn schedule_engine_start(&mut self, node: usize, client: Option<u64>) {
        // Any other client that waits for an engine will never get one, so it exits.
        let orphans: Vec<u64> = self
            .clients
            .iter()
            .filter(|(id, waiting)| waiting.engine.is_none() && Some(**id) != client)
            .map(|(id, _)| *id)
            .collect();
        for id in orphans {
            self.kill_client(id);
        }
        self.no_engine_since = None;
        self.starting = Some(self.row.view.epoch);
        let (row, delay) = (self.row.clone(), self.rng.log_uniform(MS, 300 * MS));
        self.after(delay, SimEvent::StartEngine { node, row, client });
    }

    /// Returns whether the lost machine has the only in-sync replica that can read some block.
    fn needs_lost_machine(&self) -> bool {
        let (lost, others): (Vec<_>, Vec<_>) = self
            .row
            .in_sync()
            .filter_map(|replica| self.node_of(replica))
            .partition(|node| Some(*node) == self.lost_machine);
        let is_unreadable = |block: u64| {
            let mut disks = others.iter().filter_map(|node| self.nodes[*node].store.as_ref());
            disks.all(|(_, disk)| disk.bad.contains(&block) || disk.damage.contains_key(&block))
        };
        !lost.is_empty() && (0..SIZE / BLOCK).any(is_unreadable)
    }

    /// Lowers the minimum in-sync count as an operator eventually would (R16). This applies when an offline
    /// replica cannot be removed, and its missing promise, its repair or a block that only it can read blocks the
    /// resync of a replacement. All other stalls must resolve without the operator.
    fn lower_minimum_if_blocked(&mut self) {
        let overdue = self.lost_machine.is_some() && self.now > self.lost_machine_at + 300 * SECOND;
        let is_blocked = |process: &EngineProcess| {
            let clock = self.nodes[process.node].clock(self.now);
            process.engine.state(clock) == State::Starting || process.engine.divergent_bytes() > 0
        };
        let epoch = self.row.view.epoch;
        let mut current = self.engines.values().filter(|process| process.epoch == epoch);
        // The same applies to an in-sync replica that was rolled back.
        let overdue = overdue || self.has_rolled_back_replica();
        if overdue && self.row.min_in_sync > 1 && (current.any(is_blocked) || self.needs_lost_machine()) {
            self.row.min_in_sync = 1;
            self.row.revision += 1;
            self.broadcast_row();
        }
    }

    /// Replaces replicas with failed disks, as an operator would, once they have left the in-sync set.
    fn replace_failed(&mut self) {
        for node in 0..self.nodes.len() {
            let failed = self.nodes[node]
                .satellite
                .as_ref()
                .is_some_and(|s| s.replica.superblock().failed);
            let Some((old, _)) = self.nodes[node].store.as_ref().filter(|_| failed) else {
                continue;
            };
            let old = *old;
            match self.row.replicas.get(&old).map(|member| member.state) {
                Some(SyncState::Stale { .. }) => {
                    if self.apply(&Change::RequestRemoval { replica: old }).is_ok() {
                        self.replace(node, old);
                    }
                }
                // The in-sync set never shrinks below its minimum automatically, so the operator lowers the
                // minimum (R16).
                Some(SyncState::InSync) if self.row.min_in_sync > 1 => {
                    self.row.min_in_sync = 1;
                    self.row.revision += 1;
                    self.broadcast_row();
                }
                Some(SyncState::InSync) | None => {}
            }
        }
    }

    /// Requests the removal of a random replica at random intervals, as an operator who moves replicas would.
    fn request_random_removal(&mut self) {
        let Some((at, rng)) = &mut self.removals else {
            return;
        };
        if self.now < *at {
            return;
        }
        *at = self.now + rng.log_uniform(500 * MS, 20 * SECOND);
        let members: Vec<ReplicaId> = self.row.replicas.keys().copied().collect();
        let replica = members[rng.index(members.len())];
        // The request is rejected if it would violate the minimum in-sync count.
        drop(self.apply(&Change::RequestRemoval { replica }));
    }

    /// Deletes removed replicas and creates new ones on the same nodes.
    fn replace_removed(&mut self) {
        for node in 0..self.nodes.len() {
            if self.lost_machine == Some(node) {
                continue;
            }
            let old = self.nodes[node].store.as_ref().map(|(id, _)| *id);
            if let Some(old) = old.filter(|old| !self.row.replicas.contains_key(old)) {
                self.replace(node, old);
            }
        }
    }

    fn replace(&mut self, node: usize, old: ReplicaId) {
        let stored = self.nodes.iter().filter_map(|node| node.store.as_ref());
        let highest = stored.map(|(id, _)| id.0).max().unwrap_or(old.0);
        let id = ReplicaId(highest.max(self.highest_replica_id) + 1);
        self.highest_replica_id = id.0;
        self.log(|| format!("n{node}: r{old} is replaced by r{id}"));
        self.kill_satellite(node, MS);
        self.nodes[node].backup = None;
        let disk = super::replicas::fresh_disk(id, self.nodes[node].cache(node), false, self.plan.checksums);
        self.nodes[node].store = Some((id, disk));
        let add_replica = Change::Place {
            replica: id,
            node: format!("n{node}"),
        };
        if let Err(rejection) = self.apply(&add_replica) {
            self.violate(format!("{add_replica:?} was rejected: {rejection}"));
        }
        self.start_satellite(node);
    }
}
