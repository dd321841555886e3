//! Simulated storage nodes: the satellite process that drives a replica, its disk and its machine.

use std::collections::BTreeMap;
use std::convert::Infallible;

use stor_replication::checksum::Mode;
use stor_replication::ids::{CacheId, ConnId, Epoch, ReplicaId};
use stor_replication::metadata_format::{PageId, Superblock, encode_page};
use stor_replication::replica::{self, Command, DiskAction, DiskError, Replica};
use stor_replication::resync_queue::is_slot_request;
use stor_replication::wire::{Kind, Status};

use super::checksums::Usage;
use super::disk::Disk;
use super::oracle::NEVER;
use super::targeted_faults::Trigger;
use super::world::{Dir, LINEAGE, MS, Packet, SECOND, SIZE, Satellite, SimEvent, VOLUME, Victim, World};

/// Creates a disk with a new replica. A replica that does not start in sync holds garbage data, which
/// has no checksums.
pub(crate) fn fresh_disk(id: ReplicaId, cache: CacheId, in_sync: bool, checksums: Usage) -> Disk {
    let mut disk = Disk::new(VOLUME, id, SIZE, if in_sync { 0 } else { 3 });
    let mut superblock = Superblock::fresh(SIZE, LINEAGE, cache, in_sync.then_some(id));
    if in_sync && checksums != Usage::None {
        superblock.checksums = Mode::On;
    }
    let page = encode_page(PageId::Superblock, VOLUME, id, 0, &superblock.encode());
    disk.put_page(PageId::Superblock.offset(false), page.to_vec());
    disk
}

/// A policy under which the small volume holds extents, releases them and exhausts the budget.
const SMALL_EXTENTS: replica::HoldPolicy = replica::HoldPolicy {
    extent_regions: 2,
    min_dirty_regions: 1,
    max_extents: 3,
    idle_time: std::time::Duration::from_secs(2),
    min_busy_regions: 4,
    scattered_grace: std::time::Duration::from_secs(3),
};

impl World {
    pub(crate) fn start_satellite(&mut self, node: usize) {
        let clock = self.nodes[node].clock(self.now);
        let (cache, process) = (self.nodes[node].cache(node), self.id());
        let host = &mut self.nodes[node];
        host.starting = false;
        if !host.up || host.satellite.is_some() {
            return;
        }
        let Some((id, disk)) = &host.store else { return };
        let mut read = |offset, len| Ok::<_, Infallible>(disk.read_meta(offset, len));
        match Replica::load(VOLUME, *id, cache, clock, &mut read) {
            Ok(mut replica) => {
                if self.acts_large {
                    replica.set_hold_policy(SMALL_EXTENTS);
                }
                let promised = replica.superblock().fence;
                host.satellite = Some(Satellite {
                    process,
                    replica,
                    paused: false,
                    waiting: std::collections::VecDeque::new(),
                    conns: BTreeMap::new(),
                    tick: u64::MAX,
                    promised,
                    disk_failed: false,
                });
                self.log(|| format!("n{node} satellite starts"));
                self.start_checksums(node);
                self.schedule_replica_tick(node);
            }
            Err(error) => self.violate(format!("n{node}: cannot open the replica: {error}")),
        }
    }

    pub(crate) fn replica_event(&mut self, node: usize, event: replica::Event<super::disk::Data>) {
        let Some(satellite) = &mut self.nodes[node].satellite else {
            return;
        };
        if satellite.paused {
            satellite.waiting.push_back(event);
        } else {
            self.replica_step(node, event);
        }
    }

    pub(crate) fn replica_tick(&mut self, node: usize, process: u64) {
        let now = self.now;
        let Some(satellite) = self.nodes[node]
            .satellite
            .as_mut()
            .filter(|s| s.process == process)
        else {
            return;
        };
        if satellite.tick <= now {
            satellite.tick = u64::MAX;
            self.replica_event(node, replica::Event::Tick);
        }
    }

    fn schedule_replica_tick(&mut self, node: usize) {
        let host = &mut self.nodes[node];
        let Some(deadline) = host.satellite.as_ref().and_then(|s| s.replica.deadline()) else {
            return;
        };
        let at = host.when(deadline).max(self.now + 1);
        let satellite = host.satellite.as_mut().unwrap();
        if at < satellite.tick {
            satellite.tick = at;
            let process = satellite.process;
            self.at(at, SimEvent::ReplicaTick(node, process));
        }
    }

    fn replica_step(&mut self, node: usize, event: replica::Event<super::disk::Data>) {
        let clock = self.nodes[node].clock(self.now);
        let mut out = Vec::new();
        if self.log.is_some() {
            let line = format!("n{node} <- {}", super::trace::replica_event(&event));
            self.log(|| line);
        }
        let satellite = self.nodes[node].satellite.as_mut().unwrap();
        let before = (
            satellite.replica.superblock().fence,
            satellite.replica.superblock().view,
        );
        let status = satellite.replica.checksum_status();
        satellite.replica.step(clock, event, &mut out);
        let after = (
            satellite.replica.superblock().fence,
            satellite.replica.superblock().view,
        );
        let process = satellite.process;
        // Many checks are relaxed after a disk failure, so verify that the disk has really failed.
        if satellite.replica.superblock().failed && !satellite.disk_failed {
            self.violate(format!("n{node} reports a disk failure that did not occur"));
            return;
        }
        let due = satellite.replica.deadline().is_some_and(|at| at <= clock);
        if due {
            self.violate(format!(
                "n{node} would spin: its next deadline has already passed"
            ));
        }
        if after.0 < before.0 || after.1 < before.1 {
            self.violate(format!(
                "n{node}: fence or view decreased from {before:?} to {after:?}"
            ));
        }
        self.check_checksum_step(node, status);
        for command in out {
            match self.take_due_crash([Victim::Satellite, Victim::Machine]) {
                None => {}
                Some((Victim::Machine, downtime)) => return self.crash_machine(node, downtime),
                Some((_, downtime)) => return self.crash_satellite(node, downtime),
            }
            if self.log.is_some() {
                let line = format!("n{node} -> {}", super::trace::replica_command(&command));
                self.log(|| line);
            }
            self.replica_command(node, process, command);
        }
        self.schedule_replica_tick(node);
    }

    fn replica_command(&mut self, node: usize, process: u64, command: Command<super::disk::Data>) {
        match command {
            Command::Reply {
                conn,
                mut header,
                body,
            } => {
                // Other volumes compete for the node's resync slots.
                if is_slot_request(&header) && self.rng.chance(20) {
                    header.offset = 1 + self.rng.below(10);
                }
                let satellite = self.nodes[node].satellite.as_mut().unwrap();
                if header.kind == Kind::Open && header.status == Status::Ok {
                    satellite.promised = satellite.promised.max(header.view.epoch);
                    self.promised = self.promised.max(header.view.epoch);
                    let seq = self.tick();
                    let host = &mut self.nodes[node];
                    if host
                        .store
                        .as_ref()
                        .is_none_or(|(_, disk)| disk.failed_since.is_none())
                    {
                        host.reopened = host.reopened.min(seq);
                    }
                    self.trigger(Trigger::Promise);
                }
                self.record_authoritative_stored(node, conn, &header);
                let satellite = self.nodes[node].satellite.as_ref().unwrap();
                if let Some(id) = satellite.conns.get(&conn).copied() {
                    self.send_message(id, Dir::ToEngine, header, body);
                }
            }
            Command::Drop { conn } => self.close_at_replica(conn.0),
            Command::Fetch(_) | Command::PieceDone { .. } => panic!("no replica fills"),
            Command::CheckFreeSpace => {
                let delay = self.rng.log_uniform(30, 4 * MS);
                self.after(delay, SimEvent::FreeSpaceChecked(node, process));
            }
            Command::Disk { op, action } => {
                let promised = self.nodes[node].satellite.as_ref().unwrap().promised;
                self.check_disk_action(node, promised, &action);
                if let DiskAction::Snapshot(_) = action {
                    self.freeze_table(node);
                }
                let slow = matches!(action, DiskAction::Flush | DiskAction::Snapshot(_));
                if action == DiskAction::Flush {
                    self.nodes[node].flush_started = self.seq;
                }
                let delay = if slow {
                    self.rng.log_uniform(100, 20 * MS)
                } else {
                    self.rng.log_uniform(30, 4 * MS)
                };
                let slow_percent = if self.plan.slow_disk { 20 } else { 1 };
                let delay = if self.rng.chance(slow_percent) && self.plan.latency_spikes {
                    delay + self.rng.log_uniform(MS, 300 * MS)
                } else {
                    delay
                };
                let delay = delay + self.slow_disk.delay(node, self.now, action == DiskAction::Flush);
                let delay = delay + self.disk_queue_delay(node);
                let (_, disk) = self.nodes[node].store.as_mut().unwrap();
                disk.begin(op, action);
                self.after(delay, SimEvent::DiskDone(node, process, op));
            }
            Command::ReadTable { index, count } => {
                let delay = self.rng.log_uniform(30, 10 * MS);
                self.after(delay, SimEvent::TableIoDone(node, process, Some((index, count))));
            }
            Command::StoreTable(pages) => {
                let (_, disk) = self.nodes[node].store.as_mut().unwrap();
                if !std::mem::replace(&mut disk.table_batch, pages).is_empty() {
                    self.violate(format!("n{node}: two table batches are in flight at once"));
                }
                let delay = self.rng.log_uniform(50, 50 * MS);
                self.after(delay, SimEvent::TableIoDone(node, process, None));
            }
            Command::StorePages(pages) => {
                let delay = self.rng.log_uniform(50, 10 * MS);
                let (_, disk) = self.nodes[node].store.as_mut().unwrap();
                if disk.batch.replace(pages).is_some() {
                    self.violate(format!("n{node}: two metadata batches are in flight at once"));
                }
                self.after(delay, SimEvent::PagesDone(node, process));
            }
        }
    }

    fn check_disk_action(&mut self, node: usize, promised: Epoch, action: &DiskAction<super::disk::Data>) {
        let (_, disk) = self.nodes[node].store.as_ref().unwrap();
        let (range, epoch) = match action {
            DiskAction::Write { range, data, .. } => (*range, data.epoch),
            DiskAction::Zero { range, .. } => (*range, promised),
            DiskAction::Read { .. }
            | DiskAction::Extents { .. }
            | DiskAction::Digest { .. }
            | DiskAction::Flush
            | DiskAction::MaySnapshot(_)
            | DiskAction::Snapshot(_) => return,
        };
        let mut regions = range.offset >> 20..=(range.end() - 1) >> 20;
        let marked = regions.all(|region| disk.stored_dirty.get(region));
        let is_zero = |block: u64| disk.blocks.is_always_zero(usize::try_from(block).unwrap());
        let changes_nothing = matches!(action, DiskAction::Zero { .. }) && range.blocks().all(is_zero);
        if epoch < promised {
            self.violate(format!(
                "n{node}: a write of epoch {epoch} started after the promise for epoch {promised}"
            ));
        }
        if !marked && !changes_nothing {
            self.violate(format!(
                "n{node}: a write to {range} started before its dirty bit was durable"
            ));
        }
    }

    /// Returns whether I/O of `process` completes now. If the disk hangs, schedules `again`.
    pub(crate) fn disk_responds(&mut self, node: usize, process: u64, again: SimEvent) -> bool {
        if self.nodes[node]
            .satellite
            .as_ref()
            .is_none_or(|s| s.process != process)
        {
            return false;
        }
        let hangs_until = self.nodes[node].store.as_ref().unwrap().1.hangs_until;
        if hangs_until > self.now {
            self.at(hangs_until.min(self.now + 100 * MS), again);
        }
        hangs_until <= self.now
    }

    pub(crate) fn disk_done(&mut self, node: usize, process: u64, op: u64) {
        if !self.disk_responds(node, process, SimEvent::DiskDone(node, process, op)) {
            return;
        }
        self.notify_of_disk_queue(node);
        let now = self.now;
        let promised = self.nodes[node].satellite.as_ref().unwrap().promised;
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        let Some(running) = disk.running.remove(&op) else {
            return;
        };
        if let DiskAction::Write { data, .. } = &running.action
            && data.epoch < promised
        {
            return self.violate(format!(
                "n{node}: a write of epoch {} reached the disk after the promise for epoch {promised}",
                data.epoch
            ));
        }
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        if let DiskAction::Extents { range } = running.action {
            let extents = disk.extents(&mut self.rng, range);
            return self.replica_event(node, replica::Event::ExtentsFound { op, extents });
        }
        if let DiskAction::Digest { range } = running.action {
            let transient_error = disk.transient_errors_until > now && self.rng.chance(50);
            let digests = (!transient_error).then(|| disk.digests(&mut self.rng, range));
            let with_checksums = digests.as_ref().filter(|_| self.plan.checksums != Usage::None);
            let checksums = with_checksums.map_or(Vec::new(), |digests| disk.checksums(range, digests));
            return self.replica_event(
                node,
                replica::Event::Digested {
                    op,
                    digests,
                    checksums,
                },
            );
        }
        if let DiskAction::MaySnapshot(_) | DiskAction::Snapshot(_) = running.action {
            return self.snapshot_done(node, op, &running);
        }
        let is_write = matches!(running.action, DiskAction::Write { .. } | DiskAction::Zero { .. });
        let is_read = matches!(running.action, DiskAction::Read { .. });
        let result = if disk.transient_errors_until > now && self.rng.chance(50) {
            disk.interrupt(&mut self.rng, &running);
            Err(DiskError::Transient)
        } else if disk.failed_since.is_some() && !is_read {
            disk.fail(&mut self.rng, &running);
            self.last_loss_seq = self.tick();
            self.record_disk_failure(node);
            self.trigger(Trigger::DiskError);
            Err(DiskError::Failed)
        } else if disk.full && is_write {
            disk.fail(&mut self.rng, &running);
            Err(DiskError::NoSpace)
        } else {
            disk.finish(&mut self.rng, &running)
        };
        self.replica_event(node, replica::Event::DiskDone { op, result });
    }

    pub(crate) fn page_write_result(&mut self, node: usize) -> Result<(), DiskError> {
        let (_, disk) = self.nodes[node].store.as_ref().unwrap();
        if disk.transient_errors_until > self.now && self.rng.chance(50) {
            Err(DiskError::Transient)
        } else if disk.failed_since.is_some() {
            self.record_disk_failure(node);
            self.trigger(Trigger::DiskError);
            Err(DiskError::Failed)
        } else if disk.full && disk.full_for_pages {
            Err(DiskError::NoSpace)
        } else {
            Ok(())
        }
    }

    pub(crate) fn pages_done(&mut self, node: usize, process: u64) {
        if !self.disk_responds(node, process, SimEvent::PagesDone(node, process)) {
            return;
        }
        let result = self.page_write_result(node);
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        disk.finish_batch(&mut self.rng, result.is_ok());
        self.check_clean_regions(node);
        if self.plan.checksums != Usage::None && self.rng.chance(10) {
            self.check_stored_table(node);
        }
        self.replica_event(node, replica::Event::PagesStored { result });
    }

    pub(crate) fn free_space_checked(&mut self, node: usize, process: u64) {
        let host = &self.nodes[node];
        let same_process = host.satellite.as_ref().is_some_and(|s| s.process == process);
        if same_process && host.store.as_ref().is_some_and(|(_, disk)| !disk.full) {
            self.replica_event(node, replica::Event::SpaceAvailable);
        }
    }

    fn record_disk_failure(&mut self, node: usize) {
        if let Some(satellite) = &mut self.nodes[node].satellite {
            satellite.disk_failed = true;
        }
    }

    /// Crashes the satellite process. If a disk failure has not been stored yet, crashes the whole machine
    /// instead, because the failure would be forgotten. `docs/dev/replication-failures.md` lists that window
    /// as a known limitation.
    pub(crate) fn crash_satellite(&mut self, node: usize, restart: u64) {
        if self.is_failed(node) && !self.failure_is_stored(node) {
            self.crash_machine(node, restart);
        } else {
            self.kill_satellite(node, restart);
        }
    }

    /// Kills the satellite process. Its disk operations in flight may or may not take effect. They have ended
    /// when the process restarts, because the driver waits for them.
    pub(crate) fn kill_satellite(&mut self, node: usize, restart: u64) {
        let Some(satellite) = self.nodes[node].satellite.take() else {
            return;
        };
        self.log(|| format!("n{node} satellite killed, restarts in {} ms", restart / MS));
        let now = self.now;
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        disk.abandon(&mut self.rng);
        let hang = disk.hangs_until.saturating_sub(now);
        for (ConnId(_), id) in satellite.conns {
            self.close_at_replica(id);
        }
        self.nodes[node].starting = true;
        self.after(restart.max(hang), SimEvent::StartSatellite(node));
    }

    pub(crate) fn crash_machine(&mut self, node: usize, downtime: u64) {
        if !self.nodes[node].up {
            return;
        }
        self.log(|| format!("n{node} machine crashes, reboots in {} ms", downtime / MS));
        let seq = self.tick();
        self.last_loss_seq = seq;
        let host = &mut self.nodes[node];
        host.up = false;
        host.satellite = None;
        host.boot = self.rng.next();
        host.loss_seq = seq;
        host.loss_time = self.now;
        host.reopened = NEVER;
        if let Some((_, disk)) = &mut host.store {
            disk.crash(&mut self.rng);
            (disk.hangs_until, disk.transient_errors_until) = (0, 0);
        }
        let engines: Vec<u64> = self
            .engines
            .iter()
            .filter(|(_, e)| e.node == node)
            .map(|(id, _)| *id)
            .collect();
        for engine in engines {
            self.engines.remove(&engine);
        }
        let clients: Vec<u64> = self
            .clients
            .iter()
            .filter(|(_, g)| g.node == node)
            .map(|(id, _)| *id)
            .collect();
        for client in clients {
            self.kill_client(client);
        }
        self.record_lost_writes();
        self.after(downtime, SimEvent::Reboot(node));
    }

    pub(crate) fn reboot(&mut self, node: usize) {
        if self.nodes[node].up || self.lost_machine == Some(node) {
            return;
        }
        self.log(|| format!("n{node} boots"));
        self.nodes[node].up = true;
        self.nodes[node].offset = self.rng.below(10 * SECOND);
        self.nodes[node].offset += (10_000 * SECOND).saturating_sub(self.now * self.nodes[node].rate / 1000);
        // An engine that still has a connection to this machine gets a reset, at the latest with its next
        // packet.
        let stale: Vec<u64> = self
            .conns
            .iter()
            .filter(|(_, c)| c.node == node && c.process.is_some())
            .map(|(id, _)| *id)
            .collect();
        for id in stale {
            if self.rng.chance(50) {
                self.send_packet(id, Dir::ToEngine, Packet::End);
            }
        }
        self.start_satellite(node);
    }

    pub(crate) fn resume_satellite(&mut self, node: usize) {
        let Some(satellite) = &mut self.nodes[node].satellite else {
            return;
        };
        if !std::mem::take(&mut satellite.paused) {
            return;
        }
        for event in std::mem::take(&mut satellite.waiting) {
            if self.nodes[node].satellite.is_some() && self.violation.is_none() {
                self.replica_event(node, event);
            }
        }
    }

    pub(crate) fn free_disk_space(&mut self, node: usize) {
        if let Some((_, disk)) = &mut self.nodes[node].store {
            disk.full = false;
        }
    }

    pub(crate) fn disk_recovers(&mut self, node: usize) {
        if let Some((_, disk)) = &mut self.nodes[node].store {
            disk.failed_since = None;
        }
    }
}
