//! Fault injection: the kinds of faults and their schedule. Each seed selects its own subset.

use stor_replication::engine::Timeouts;
use stor_replication::volume_row::SyncState;

use stor_replication::ids::{ConfigSeq, Milestone};

use super::checksums::Usage;
use super::disk::BLOCK;
use super::oracle::NEVER;
use super::rng::Rng;
use super::targeted_faults::Trigger;
use super::world::{CONTROLLER, MS, NODES, SECOND, SIZE, ScheduledCrash, SimEvent, Victim, World};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    EngineCrash,
    EnginePause,
    SatelliteCrash,
    SatellitePause,
    MachineCrash,
    PowerLoss,
    Partition,
    PartitionOneWay,
    PartitionController,
    BreakConnection,
    Takeover,
    /// The engine's node is partitioned from all other nodes, and one of them takes over the volume.
    Split,
    Stop,
    CatalogueOutage,
    BadBlocks,
    BrokenDisk,
    FullDisk,
    DiskHang,
    /// A temporary resource shortage: disk operations fail with an error that can be retried.
    TransientErrors,
    /// The machine of the current engine crashes.
    PrimaryCrash,
    /// A process or machine crashes between two commands of one step.
    CrashMidStep,
    /// A machine is suspended: its processes stop while its clock keeps running.
    Sleep,
    /// Messages are corrupted in transit for some time.
    FlipBits,
    /// One copy of a metadata page is corrupted.
    CorruptMetadata,
    /// A disk is backed up. Later, the backup replaces the disk while its replica is out of sync.
    RestoreBackup,
    /// All machines but one lose power. They return while the satellite of that one is still paused.
    PowerLossButOne,
}

const ALL: [Fault; 25] = [
    Fault::EngineCrash,
    Fault::EnginePause,
    Fault::SatelliteCrash,
    Fault::SatellitePause,
    Fault::MachineCrash,
    Fault::PowerLoss,
    Fault::Partition,
    Fault::PartitionOneWay,
    Fault::PartitionController,
    Fault::BreakConnection,
    Fault::Takeover,
    Fault::Split,
    Fault::Stop,
    Fault::CatalogueOutage,
    Fault::BadBlocks,
    Fault::BrokenDisk,
    Fault::FullDisk,
    Fault::DiskHang,
    Fault::TransientErrors,
    Fault::PrimaryCrash,
    Fault::CrashMidStep,
    Fault::Sleep,
    Fault::FlipBits,
    Fault::CorruptMetadata,
    Fault::RestoreBackup,
];

/// The configuration, workload and faults that a seed has selected.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) replicas: usize,
    pub(crate) min_in_sync: u8,
    pub(crate) begin_stale: bool,
    /// Percentage of messages with a long delay.
    pub(crate) slow_net: u64,
    pub(crate) lossy_catalogue: u64,
    pub(crate) faults: Vec<Fault>,
    /// Maximum time between faults.
    pub(crate) max_fault_interval: u64,
    /// Maximum duration of a fault.
    pub(crate) max_fault_duration: u64,
    pub(crate) length: u64,
    /// The first blocks of the areas that clients access.
    pub(crate) hot: Vec<u64>,
    /// The faults that protocol events trigger.
    pub(crate) triggers: Vec<(Trigger, Fault)>,
    /// Clients are idle for a long time between bursts.
    pub(crate) long_idle: bool,
    /// Clients are never idle.
    pub(crate) steady: bool,
    /// Maximum number of requests in flight per client.
    pub(crate) depth: usize,
    /// Clock rates differ by the maximum that the protocol tolerates.
    pub(crate) clocks_differ: bool,
    pub(crate) slow_disk: bool,
    /// Some disk operations take up to 0.3 s, and some messages of the catalogue up to 2 s.
    pub(crate) latency_spikes: bool,
    pub(crate) timeouts: Timeouts,
    /// Percentage of connections that reach the node of another replica.
    pub(crate) misrouted: u64,
    /// Number of corrupted messages per ten thousand.
    pub(crate) corrupted: u64,
    /// Probability, in percent, that a snapshot is requested at each opportunity.
    pub(crate) snapshots: u64,
    pub(crate) checksums: Usage,
}

impl Plan {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let share = rng.between(10, 70);
        let mut faults: Vec<Fault> = ALL.into_iter().filter(|_| rng.chance(share)).collect();
        if faults.is_empty() {
            faults.push(ALL[rng.index(ALL.len())]);
        }
        let split = faults.contains(&Fault::Split);
        let areas = rng.between(1, 6);
        let hot = (0..areas)
            .map(|_| {
                let region = rng.between(1, 7) * ((1 << 20) / BLOCK);
                if rng.chance(30) {
                    region - 4
                } else {
                    rng.below(SIZE / BLOCK - 8)
                }
            })
            .collect();
        let replicas = if rng.chance(60) { 3 } else { 2 };
        let mut plan = Self {
            replicas,
            min_in_sync: if rng.chance(70) { 1 } else { 2 },
            begin_stale: rng.chance(20),
            slow_net: [0, 1, 10][rng.index(3)],
            lossy_catalogue: [0, 5, 30][rng.index(3)],
            faults,
            max_fault_interval: rng.log_uniform(200 * MS, 10 * SECOND),
            max_fault_duration: rng.log_uniform(100 * MS, 60 * SECOND),
            length: rng.between(10, 60) * SECOND + if split { 30 * SECOND } else { 0 },
            hot,
            triggers: Vec::new(),
            long_idle: false,
            steady: false,
            depth: 8,
            clocks_differ: false,
            slow_disk: false,
            latency_spikes: true,
            timeouts: Timeouts::DEFAULT,
            misrouted: 0,
            corrupted: 0,
            snapshots: 0,
            checksums: Usage::None,
        };
        match rng.below(6) {
            0 | 1 => plan.choose_targeted_plan(rng),
            2 | 3 => plan.add_random_triggers(rng),
            _ => {}
        }
        plan
    }

    /// Creates a plan with a steady workload and no random faults.
    pub(crate) fn without_faults(rng: &mut Rng) -> Self {
        let mut plan = Self::new(rng);
        plan.faults.clear();
        plan.triggers.clear();
        (plan.slow_net, plan.lossy_catalogue, plan.misrouted) = (0, 0, 0);
        plan.steady = true;
        plan
    }
}

impl World {
    pub(crate) fn fault(&mut self) {
        if self.faults_ended || self.plan.faults.is_empty() {
            return;
        }
        let max_interval = self.plan.max_fault_interval;
        let next = self.rng.log_uniform(20 * MS, max_interval);
        self.after(next, SimEvent::Fault);
        let fault = self.plan.faults[self.rng.index(self.plan.faults.len())];
        self.inject(fault);
    }

    /// Injects `fault` now, on random nodes and for a random duration.
    pub(crate) fn inject(&mut self, fault: Fault) {
        if self.faults_ended {
            return;
        }
        let max_duration = self.plan.max_fault_duration;
        let length = self.rng.log_uniform(20 * MS, max_duration);
        let node = self.rng.index(self.plan.replicas);
        let other = self.rng.index(NODES);
        self.log(|| format!("FAULT {fault:?} n{node} n{other} for {} ms", length / MS));
        self.apply_fault(fault, node, other, length);
    }

    pub(crate) fn apply_fault(&mut self, fault: Fault, node: usize, other: usize, length: u64) {
        match fault {
            Fault::EngineCrash => {
                if let Some(engine) = self.random_engine() {
                    self.kill_engine(engine);
                }
            }
            Fault::EnginePause => {
                if let Some(engine) = self.random_engine() {
                    self.engines.get_mut(&engine).unwrap().paused = true;
                    self.after(length, SimEvent::ResumeEngine(engine));
                }
            }
            Fault::SatelliteCrash => {
                self.crash_satellite(node, length);
            }
            Fault::SatellitePause => {
                if let Some(satellite) = &mut self.nodes[node].satellite {
                    satellite.paused = true;
                    self.after(length, SimEvent::ResumeSatellite(node));
                }
            }
            Fault::MachineCrash => self.crash_machine(other, length),
            Fault::PowerLoss => {
                let max_duration = self.plan.max_fault_duration;
                for node in 0..NODES {
                    let downtime = self.rng.log_uniform(20 * MS, max_duration);
                    self.crash_machine(node, downtime);
                }
            }
            Fault::Partition if node != other => {
                self.partition(node, other, length);
                self.partition(other, node, length);
            }
            Fault::PartitionOneWay if node != other => {
                if self.rng.chance(50) {
                    self.partition(node, other, length);
                } else {
                    self.partition(other, node, length);
                }
            }
            Fault::PartitionController => {
                self.partition(other, CONTROLLER, length);
                if self.rng.chance(70) {
                    self.partition(CONTROLLER, other, length);
                }
            }
            Fault::BreakConnection => {
                let ids: Vec<u64> = self.conns.keys().copied().collect();
                if !ids.is_empty() {
                    let id = ids[self.rng.index(ids.len())];
                    self.break_conn(id);
                }
            }
            Fault::Takeover if self.catalogue_up => self.attach(true),
            Fault::Takeover | Fault::Partition | Fault::PartitionOneWay => {}
            Fault::Split => self.split(),
            Fault::Stop => {
                let clients: Vec<u64> = self.clients.keys().copied().collect();
                if !clients.is_empty() {
                    let id = clients[self.rng.index(clients.len())];
                    self.clients.get_mut(&id).unwrap().stopping = true;
                }
            }
            Fault::CatalogueOutage => {
                self.catalogue_up = false;
                self.after(length, SimEvent::CatalogueRecovers);
            }
            Fault::BadBlocks
            | Fault::BrokenDisk
            | Fault::FullDisk
            | Fault::DiskHang
            | Fault::TransientErrors => {
                self.inject_disk_fault(fault, node, length);
            }
            Fault::PrimaryCrash => {
                let owner = self
                    .engines
                    .values()
                    .find(|process| process.epoch == self.row.view.epoch);
                if let Some(node) = owner.map(|process| process.node) {
                    self.crash_machine(node, length);
                }
            }
            Fault::CrashMidStep => {
                let after = self.rng.log_uniform(1, 3000);
                let victim = [Victim::Engine, Victim::Satellite, Victim::Machine][self.rng.index(3)];
                self.scheduled_crash = Some(ScheduledCrash {
                    victim,
                    after,
                    downtime: length,
                });
            }
            Fault::Sleep => self.sleep(other, length),
            Fault::FlipBits => {
                self.plan.corrupted = self.rng.log_uniform(1, 300);
                self.after(length, SimEvent::EndWireCorruption);
            }
            Fault::CorruptMetadata => self.corrupt_metadata(node),
            Fault::RestoreBackup => self.back_up_or_restore(node),
            Fault::PowerLossButOne => self.cut_power_except(node),
        }
    }

    /// Suspends all processes of a machine for `length`. Its clock keeps running.
    fn sleep(&mut self, node: usize, length: u64) {
        let engines: Vec<u64> = self
            .engines
            .iter()
            .filter(|(_, process)| process.node == node)
            .map(|(id, _)| *id)
            .collect();
        for engine in engines {
            self.engines.get_mut(&engine).unwrap().paused = true;
            self.after(length, SimEvent::ResumeEngine(engine));
        }
        if let Some(satellite) = &mut self.nodes[node].satellite {
            satellite.paused = true;
            self.after(length, SimEvent::ResumeSatellite(node));
        }
    }

    /// Flips a bit in a metadata page that the replica can recover from its second copy.
    fn corrupt_metadata(&mut self, node: usize) {
        // The process keeps its maps in memory, so the page is valid again after its next write.
        if let Some((_, disk)) = self.nodes[node].store.as_mut()
            && disk.batch.is_none()
        {
            disk.corrupt_metadata(&mut self.rng);
        }
    }

    /// Backs up the whole disk, or replaces the disk with the existing backup. The backup is restored only if
    /// the rollback is detectable: the replica is out of sync, and has joined or stored a milestone since the
    /// backup.
    fn back_up_or_restore(&mut self, node: usize) {
        let Some((id, disk)) = &self.nodes[node].store else {
            return;
        };
        let (id, stored) = (*id, disk.stored());
        let Some(member) = self.row.replicas.get(&id) else {
            return;
        };
        let absent = member.state != SyncState::InSync;
        let (joined, min_milestone) = (member.joined, member.milestone);
        let Some(stored) = stored else { return };
        let detectable = |(config, milestone): (ConfigSeq, Milestone)| {
            joined.is_some_and(|joined| config.next() < joined) || milestone < min_milestone
        };
        let host = &mut self.nodes[node];
        let idle = host.satellite.is_none();
        match host.backup.take() {
            Some((of, stored, mut backup)) if of == id && absent && idle && detectable(stored) => {
                backup.crash(&mut self.rng);
                host.store = Some((id, backup));
                self.forget_missing_snapshots(id);
                self.log(|| format!("n{node} disk is restored from an old backup"));
            }
            Some((of, stored, backup)) if of == id => host.backup = Some((of, stored, backup)),
            _ => host.backup = host.store.as_ref().map(|(_, disk)| (id, stored, disk.clone())),
        }
    }

    fn inject_disk_fault(&mut self, fault: Fault, node: usize, length: u64) {
        let (now, hot) = (self.now, self.plan.hot[self.rng.index(self.plan.hot.len())]);
        let others_healthy = (0..self.plan.replicas)
            .filter(|n| *n != node)
            .all(|n| !self.is_failed(n));
        let in_sync = self.row.in_sync().count();
        let full_for_pages = self.rng.chance(50);
        let bad = hot + self.rng.below(8);
        let Some((replica, disk)) = &mut self.nodes[node].store else {
            return;
        };
        let replica = *replica;
        match fault {
            Fault::BadBlocks => {
                let bad = bad.min(SIZE / BLOCK - 1);
                disk.bad.insert(bad);
                self.ever_bad.entry(bad).or_default().insert(replica);
                self.rewritten.remove(&bad);
            }
            // Fail at most one disk at a time. Multiple disk failures are out of scope.
            Fault::BrokenDisk if others_healthy && in_sync > 1 && disk.failed_since.is_none() => {
                disk.failed_since = Some(now);
                // The next flush may lose all unflushed writes, including the most recently started one.
                let seq = self.tick();
                self.nodes[node].loss_seq = seq;
                self.nodes[node].loss_time = now;
                self.nodes[node].reopened = NEVER;
                self.last_loss_seq = seq;
                self.record_lost_writes();
                self.after(length, SimEvent::DiskRecovers(node));
            }
            Fault::FullDisk => {
                disk.full = true;
                disk.full_for_pages = full_for_pages;
                self.after(length, SimEvent::DiskSpaceFreed(node));
            }
            Fault::DiskHang => disk.hangs_until = disk.hangs_until.max(now + length),
            Fault::TransientErrors => {
                disk.transient_errors_until = disk.transient_errors_until.max(now + length.min(5 * SECOND));
            }
            _ => {}
        }
    }

    pub(crate) fn is_failed(&self, node: usize) -> bool {
        let broken = self.nodes[node]
            .store
            .as_ref()
            .is_some_and(|(_, disk)| disk.failed_since.is_some());
        broken
            || self.is_rolled_back(node)
            || self.nodes[node]
                .satellite
                .as_ref()
                .is_some_and(|s| s.replica.superblock().failed)
    }

    /// Partitions the engine's node, with its replica, from all other nodes, and starts a new engine on one
    /// of them.
    fn split(&mut self) {
        let owner = self
            .engines
            .values()
            .find(|process| process.epoch == self.row.view.epoch);
        let Some(here) = owner.map(|process| process.node) else {
            return;
        };
        let length = self.rng.between(31, 45) * SECOND;
        // Cut off the controllers too, so that the old engine does not learn that it is superseded.
        for there in (0..=CONTROLLER).filter(|node| *node != here) {
            self.partition(here, there, length);
            self.partition(there, here, length);
        }
        let there = (here + 1 + self.rng.index(NODES - 1)) % NODES;
        if self.catalogue_up && self.nodes[there].up {
            self.attach_on(there, true);
        }
    }

    pub(crate) fn failure_is_stored(&self, node: usize) -> bool {
        let stored = self.nodes[node]
            .store
            .as_ref()
            .and_then(|(_, disk)| disk.superblock());
        stored.is_some_and(|superblock| superblock.failed)
    }

    fn partition(&mut self, from: usize, to: usize, length: u64) {
        self.partitioned[from][to] = true;
        self.after(length, SimEvent::EndPartition(from, to));
    }

    fn random_engine(&mut self) -> Option<u64> {
        let ids: Vec<u64> = self.engines.keys().copied().collect();
        if ids.is_empty() {
            None
        } else {
            Some(ids[self.rng.index(ids.len())])
        }
    }

    /// Takes a random machine offline permanently, if the seed allows it and enough healthy in-sync replicas
    /// remain.
    fn lose_machine(&mut self) {
        if !self.loses_machine {
            return;
        }
        let node = self.rng.index(self.plan.replicas);
        let others = self.row.in_sync().filter_map(|id| self.node_of(id));
        let others = others.filter(|other| *other != node && !self.is_failed(*other));
        if others.count() >= self.row.effective_min_in_sync() {
            self.crash_machine(node, NEVER / 2);
            self.log(|| format!("n{node} stays offline permanently"));
            (self.lost_machine, self.lost_machine_at) = (Some(node), self.now);
        }
    }

    /// Ends all faults. Replicas that have recorded a disk failure stay failed.
    pub(crate) fn heal(&mut self) {
        self.log(|| "HEAL".into());
        self.faults_ended = true;
        self.partitioned = [[false; NODES + 1]; NODES + 1];
        self.catalogue_up = true;
        self.plan.slow_net = 0;
        self.plan.lossy_catalogue = 0;
        (self.plan.misrouted, self.plan.corrupted, self.scheduled_crash) = (0, 0, None);
        self.lose_machine();
        for node in 0..NODES {
            if self.lost_machine == Some(node) {
                continue;
            }
            self.reboot(node);
            if let Some((_, disk)) = &mut self.nodes[node].store {
                disk.bad.clear();
                disk.full = false;
                disk.failed_since = None;
                (disk.hangs_until, disk.transient_errors_until) = (0, 0);
            }
            self.resume_satellite(node);
        }
        let engines: Vec<u64> = self.engines.keys().copied().collect();
        for engine in engines {
            self.resume_engine(engine);
        }
        for client in self.clients.values_mut() {
            client.stopping = false;
        }
    }
}
