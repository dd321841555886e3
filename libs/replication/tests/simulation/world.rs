//! The simulated world: nodes, connections, engines, clients, the catalogue and the event queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::engine::{self, Engine, LinkId, Request};
use stor_replication::ids::{
    CacheId, ConfigSeq, ConnId, Epoch, Lineage, Milestone, OpId, ReplicaId, View, VolumeId,
};
use stor_replication::replica::{self, Replica};
use stor_replication::time::Time;
use stor_replication::volume_row::{Change, Rejection, ReplicaEntry, SyncState, VolumeRow};
use stor_replication::wire::Header;
use uuid::Uuid;

use super::checksums::{Checksums, Usage};
use super::disk::{Data, Disk};
use super::faults::{Fault, Plan};
use super::frames::Frame;
use super::oracle::Oracle;
use super::overload::Overload;
use super::rng::Rng;
use super::rollbacks::Rollbacks;
use super::scrubs::Scrubs;
use super::slow_disks::SlowDisk;
use super::snapshots::Snapshots;
use super::unaligned::Unaligned;

pub(crate) const VOLUME: VolumeId = VolumeId(Uuid::from_u128(7));
pub(crate) const LINEAGE: Lineage = Lineage(Uuid::from_u128(11));
pub(crate) const SIZE: u64 = 8 << 20;
/// Number of nodes. The storage nodes come first, and the last node has no disk.
pub(crate) const NODES: usize = 4;
/// The network index of the controllers.
pub(crate) const CONTROLLER: usize = NODES;
/// One millisecond in simulated time, whose unit is the microsecond.
pub(crate) const MS: u64 = 1000;
pub(crate) const SECOND: u64 = 1000 * MS;
/// Seed bit that enables snapshots. The world is otherwise that of the seed without this bit.
pub(crate) const WITH_SNAPSHOTS: u64 = 1 << 40;
/// Seed bit that enables unaligned requests.
pub(crate) const WITH_UNALIGNED: u64 = 1 << 41;
/// Seed bit that enables checksums, and damage throughout the run.
pub(crate) const WITH_CHECKSUMS: u64 = 1 << 42;
/// Seed bit that makes one disk slow.
pub(crate) const WITH_SLOW_DISK: u64 = 1 << 43;
/// Seed bit for three replicas, and engines that die with one of them.
pub(crate) const WITH_TAKEOVERS: u64 = 1 << 44;
/// Seed bit for disks and links that are far slower than the client.
pub(crate) const WITH_OVERLOAD: u64 = 1 << 45;
/// Step limit of a run. It is far above what any seed needs, so reaching it indicates a livelock.
const MAX_STEPS: u64 = 30_000_000;

/// A scheduled simulation event.
pub(crate) enum SimEvent {
    EngineTick(u64),
    ReplicaTick(usize, u64),
    Pump(u64, Dir),
    Syn(u64),
    ConnectFailed(u64),
    Accepted(u64),
    DiskDone(usize, u64, u64),
    PagesDone(usize, u64),
    TableIoDone(usize, u64, Option<(u64, usize)>),
    Damage,
    FreeSpaceChecked(usize, u64),
    /// A proposal reaches the catalogue.
    Proposal(u64, u64, Change),
    RetryProposal(u64, u64),
    Outcome(u64, u64, VolumeRow, Option<Rejection>),
    Row(u64, VolumeRow),
    StartEngine {
        node: usize,
        row: VolumeRow,
        client: Option<u64>,
    },
    Reboot(usize),
    StartSatellite(usize),
    ResumeEngine(u64),
    ResumeSatellite(usize),
    EndPartition(usize, usize),
    CatalogueRecovers,
    DiskSpaceFreed(usize),
    DiskRecovers(usize),
    EngineExits(u64),
    Client(u64),
    /// Polls the snapshot requests and sends the current task to the engines.
    Snapshot,
    /// Polls the scrub requests and sends the current task to the engines.
    Scrub,
    ControlPlane,
    Fault,
    Inject(Fault),
    EndWireCorruption,
    /// Kills the satellite of a node for the given time.
    Kill(usize, u64),
}

/// The component that crashes between two commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Victim {
    Engine,
    Satellite,
    Machine,
}

/// A crash that occurs after the victim's kind of component has issued a given number of further commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScheduledCrash {
    pub(crate) victim: Victim,
    pub(crate) after: u64,
    /// The time until the victim restarts.
    pub(crate) downtime: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dir {
    ToReplica,
    ToEngine,
}

#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Message(Header, Body<Data>),
    Corrupted(Frame),
    End,
}

#[derive(Default)]
pub(crate) struct Pipe {
    pub(crate) packets: VecDeque<(u64, Packet)>,
    pub(crate) last: u64,
    pub(crate) pumping: bool,
}

pub(crate) struct Conn {
    pub(crate) engine: u64,
    pub(crate) link: LinkId,
    pub(crate) replica: ReplicaId,
    pub(crate) from: usize,
    pub(crate) node: usize,
    /// The connection was routed to the node of another replica.
    pub(crate) misrouted: bool,
    /// The satellite process that accepted the connection.
    pub(crate) process: Option<u64>,
    pub(crate) engine_side: bool,
    pub(crate) to_replica: Pipe,
    pub(crate) to_engine: Pipe,
}

/// A satellite process with its replica.
pub(crate) struct Satellite {
    pub(crate) process: u64,
    pub(crate) replica: Replica<Data>,
    pub(crate) paused: bool,
    pub(crate) waiting: VecDeque<replica::Event<Data>>,
    pub(crate) conns: BTreeMap<ConnId, u64>,
    pub(crate) tick: u64,
    pub(crate) promised: Epoch,
    /// The disk has reported a failed data write, flush or page write to this process.
    pub(crate) disk_failed: bool,
}

pub(crate) struct Node {
    pub(crate) up: bool,
    pub(crate) boot: u64,
    /// The node's clock: its offset, and its rate in thousandths of the simulated time.
    pub(crate) offset: u64,
    pub(crate) rate: u64,
    pub(crate) store: Option<(ReplicaId, Disk)>,
    /// A backup of the disk, with the membership version and milestone that it had stored.
    pub(crate) backup: Option<(ReplicaId, (ConfigSeq, Milestone), Disk)>,
    pub(crate) satellite: Option<Satellite>,
    /// A start of the satellite is scheduled.
    pub(crate) starting: bool,
    /// The oracle time at which the replica last lost acknowledged writes since it joined, or zero.
    pub(crate) loss_seq: u64,
    /// The simulated time of the replica's last loss.
    pub(crate) loss_time: u64,
    /// The simulated time at which the current engine last received a response from this node.
    pub(crate) last_response: u64,
    /// The oracle time of the first promise after the last loss. The replica has all writes that were
    /// acknowledged since then.
    pub(crate) reopened: u64,
    /// The oracle time at which the disk's last flush started.
    pub(crate) flush_started: u64,
}

impl Node {
    pub(crate) fn cache(&self, index: usize) -> CacheId {
        CacheId(Uuid::from_u64_pair(index as u64 + 1, self.boot))
    }

    pub(crate) fn clock(&self, now: u64) -> Time {
        Time(Duration::from_micros(self.offset + now * self.rate / 1000))
    }

    /// Returns the simulated time at which this node's clock shows `time`.
    pub(crate) fn when(&self, time: Time) -> u64 {
        let micros = u64::try_from(time.0.as_micros()).unwrap();
        (micros.saturating_sub(self.offset) * 1000).div_ceil(self.rate) + 1
    }
}

pub(crate) struct EngineProcess {
    pub(crate) node: usize,
    pub(crate) epoch: Epoch,
    pub(crate) engine: Engine<Data>,
    pub(crate) client: u64,
    pub(crate) paused: bool,
    pub(crate) waiting: VecDeque<engine::Event<Data>>,
    pub(crate) links: BTreeMap<LinkId, u64>,
    /// The links that the engine has closed.
    pub(crate) closed: BTreeSet<LinkId>,
    pub(crate) proposals: BTreeMap<u64, Change>,
    pub(crate) tick: u64,
    pub(crate) served: bool,
    pub(crate) stopping: bool,
}

/// A client request in flight.
#[derive(Clone)]
pub(crate) struct Op {
    pub(crate) request: Request<Data>,
    pub(crate) started: u64,
}

/// A client of the block device. It survives restarts of its engine.
pub(crate) struct Client {
    pub(crate) node: usize,
    pub(crate) engine: Option<u64>,
    pub(crate) ops: BTreeMap<u64, Op>,
    pub(crate) depth: usize,
    pub(crate) bursts_until: u64,
    pub(crate) stopping: bool,
    /// An engine has served this client. Until then, the client holds no acknowledgements from any earlier
    /// engine.
    pub(crate) served: bool,
}

/// The complete state of one simulation run.
pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) plan: Plan,
    pub(crate) now: u64,
    /// The oracle time: a logical clock that orders all observed events.
    pub(crate) seq: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    due: BTreeMap<u64, SimEvent>,
    next: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) partitioned: [[bool; NODES + 1]; NODES + 1],
    pub(crate) conns: BTreeMap<u64, Conn>,
    pub(crate) engines: BTreeMap<u64, EngineProcess>,
    pub(crate) clients: BTreeMap<u64, Client>,
    pub(crate) row: VolumeRow,
    pub(crate) catalogue_up: bool,
    /// The primary's engine has exited, and this detach has to be recorded in the catalogue.
    pub(crate) detach: Option<(Epoch, bool, Milestone)>,
    /// The time since which the primary has had no engine.
    pub(crate) no_engine_since: Option<u64>,
    pub(crate) oracle: Oracle,
    pub(crate) snapshots: Snapshots,
    pub(crate) scrubs: Scrubs,
    pub(crate) checksums: Checksums,
    pub(crate) rollbacks: Rollbacks,
    pub(crate) unaligned: Unaligned,
    pub(crate) slow_disk: SlowDisk,
    pub(crate) overload: Overload,
    /// The incomplete writes, each with the epoch of the engine that handles it.
    pub(crate) incomplete_writes: BTreeMap<u64, Epoch>,
    /// The highest epoch that has completed a client request.
    pub(crate) acking: Epoch,
    pub(crate) serving: Epoch,
    /// Unflushed writes that ended before this oracle time may be lost on every in-sync replica.
    pub(crate) lost: u64,
    /// Writes acknowledged after this oracle time are not lost, because they reached a replica after its
    /// cache loss.
    pub(crate) lost_until: u64,
    /// The highest epoch that any replica has promised to serve.
    pub(crate) promised: Epoch,
    /// The oracle time up to which cache losses have been recorded in the oracle.
    pub(crate) lost_recorded: u64,
    /// The oracle time at which the current client was first served.
    pub(crate) client_since: u64,
    /// The blocks that have been unreadable, each with the affected replicas.
    pub(crate) ever_bad: BTreeMap<u64, BTreeSet<ReplicaId>>,
    /// The blocks of `ever_bad` that were rewritten and are readable on all replicas, with the completion
    /// time of that write. Once the write is flushed, they are treated as normal blocks again.
    pub(crate) rewritten: BTreeMap<u64, u64>,
    /// The oracle time at which any machine or disk last lost unflushed writes.
    pub(crate) last_loss_seq: u64,
    /// Requests that declare a replica authoritative and are not stored yet, with the oracle time of their
    /// arrival.
    pub(crate) authoritative_requests: BTreeMap<(ConnId, OpId), u64>,
    /// In this seed, the volume behaves like a large one: replicas hold extents, and repairs compare first.
    pub(crate) acts_large: bool,
    /// In this seed, one machine stays offline after the faults have ended, if enough other replicas remain.
    pub(crate) loses_machine: bool,
    /// The permanently offline machine. `lost_machine_at` is the time at which it went offline.
    pub(crate) lost_machine: Option<usize>,
    pub(crate) lost_machine_at: u64,
    pub(crate) faults_ended: bool,
    /// The time of the operator's next removal request, and a separate generator for these requests, so that
    /// they do not change the other random choices of a seed.
    pub(crate) removals: Option<(u64, Rng)>,
    /// The highest ID given to a replacement replica so far.
    pub(crate) highest_replica_id: u32,
    /// An engine of this epoch is about to start.
    pub(crate) starting: Option<Epoch>,
    /// Clients submit no new requests.
    pub(crate) io_paused: bool,
    pub(crate) finished: bool,
    pub(crate) stopped_clean: Option<bool>,
    pub(crate) violation: Option<String>,
    pub(crate) log: Option<VecDeque<String>>,
    pub(crate) completed: u64,
    /// Number of replicas that a starting engine has added to the in-sync set.
    pub(crate) joined_at_start: u64,
    pub(crate) scheduled_crash: Option<ScheduledCrash>,
    /// Number of commands that engines and replicas have executed.
    pub(crate) commands: u64,
    steps: u64,
}

impl World {
    /// Creates the world of a seed. Snapshots are enabled if the seed has [`WITH_SNAPSHOTS`] set, and for a
    /// third of the other seeds.
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        Self::with_seed_list(seed, trace, super::SEEDS)
    }

    /// Creates the world of a seed, with `list` as the list of regression seeds.
    pub(crate) fn with_seed_list(seed: u64, trace: bool, list: &str) -> Self {
        let (unaligned, seed) = (seed & WITH_UNALIGNED != 0, seed & !WITH_UNALIGNED);
        let (checksums, seed) = (seed & WITH_CHECKSUMS != 0, seed & !WITH_CHECKSUMS);
        let (slow_disk, seed) = (seed & WITH_SLOW_DISK != 0, seed & !WITH_SLOW_DISK);
        let (takeovers, seed) = (seed & WITH_TAKEOVERS != 0, seed & !WITH_TAKEOVERS);
        let (overload, seed) = (seed & WITH_OVERLOAD != 0, seed & !WITH_OVERLOAD);
        let number = seed & !WITH_SNAPSHOTS;
        let mut rng = Rng::new(number);
        let mut plan = Plan::new(&mut rng);
        let legacy = super::is_legacy_seed(list, seed);
        if takeovers {
            plan.add_takeovers(&mut rng);
        }
        if seed != number || (seed.is_multiple_of(3) && !legacy) {
            plan.snapshots = 50;
        }
        match seed % 7 {
            2 if !legacy => plan.timeouts = engine::Timeouts::from_millis(Some(500), Some(6000)),
            4 if !legacy => plan.timeouts = engine::Timeouts::from_millis(Some(4000), Some(20_000)),
            _ => {}
        }
        if checksums {
            plan.enable_checksums(seed);
        }
        let keeps_replicas = legacy || plan.checksums == Usage::Strict;
        let mut world = Self::with(rng, plan, trace);
        world.snapshots = Snapshots::new(seed);
        if slow_disk {
            world.slow_disk = SlowDisk::new(seed, &mut world.plan);
        }
        if overload {
            world.overload = Overload::new(seed, &mut world.plan);
        }
        if unaligned {
            world.unaligned = Unaligned::new(seed, &world.plan.hot);
        }
        let mut removal_rng = Rng::new(seed ^ 0x006c_6561_7665);
        if removal_rng.chance(25) && !keeps_replicas {
            world.removals = Some((removal_rng.log_uniform(100 * MS, 20 * SECOND), removal_rng));
        }
        world.acts_large = seed % 7 < 3 && !legacy;
        world.loses_machine = seed % 5 == 3 && !keeps_replicas;
        world.rollbacks = Rollbacks::new(seed, !keeps_replicas);
        world.scrubs = Scrubs::new(seed, !legacy);
        if checksums {
            world.after(SECOND, SimEvent::Damage);
        }
        if world.scrubs.is_enabled() {
            world.after(SECOND / 2, SimEvent::Scrub);
        }
        world
    }

    pub(crate) fn with(mut rng: Rng, plan: Plan, trace: bool) -> Self {
        let replica_count = plan.replicas;
        let mut replicas = BTreeMap::new();
        let mut nodes = Vec::new();
        for index in 0..NODES {
            let mut node = Node {
                up: true,
                boot: rng.next(),
                offset: rng.below(1000 * SECOND),
                rate: if plan.clocks_differ {
                    if rng.chance(50) { 955 } else { 1045 }
                } else {
                    rng.between(970, 1030)
                },
                store: None,
                backup: None,
                satellite: None,
                starting: false,
                loss_seq: 0,
                loss_time: 0,
                last_response: 0,
                reopened: 0,
                flush_started: 0,
            };
            if index < replica_count {
                let id = ReplicaId(index as u32 + 1);
                let fresh = index > 0 && plan.begin_stale && index == replica_count - 1;
                let state = if fresh {
                    SyncState::Stale {
                        since: None,
                        reason: stor_replication::volume_row::EjectReason::New,
                    }
                } else {
                    SyncState::InSync
                };
                let joined = (!fresh).then_some(ConfigSeq(0));
                replicas.insert(
                    id,
                    ReplicaEntry {
                        node: format!("n{index}"),
                        joined,
                        state,
                        pending_removal: false,
                        milestone: Milestone(0),
                    },
                );
                node.store = Some((
                    id,
                    super::replicas::fresh_disk(id, node.cache(index), !fresh, plan.checksums),
                ));
            }
            nodes.push(node);
        }
        let row = VolumeRow {
            volume: VOLUME,
            size: SIZE,
            revision: 1,
            view: View::default(),
            owner: None,
            clean: true,
            clean_before: true,
            lineage: LINEAGE,
            min_in_sync: plan.min_in_sync,
            replicas,
        };
        let mut world = Self {
            rng,
            plan,
            now: 0,
            seq: 1,
            queue: BinaryHeap::new(),
            due: BTreeMap::new(),
            next: 1,
            nodes,
            partitioned: [[false; NODES + 1]; NODES + 1],
            conns: BTreeMap::new(),
            engines: BTreeMap::new(),
            clients: BTreeMap::new(),
            row,
            catalogue_up: true,
            detach: None,
            no_engine_since: None,
            oracle: Oracle::default(),
            snapshots: Snapshots::default(),
            scrubs: Scrubs::new(0, false),
            checksums: Checksums::default(),
            rollbacks: Rollbacks::new(0, false),
            unaligned: Unaligned::default(),
            slow_disk: SlowDisk::default(),
            overload: Overload::default(),
            incomplete_writes: BTreeMap::new(),
            acking: Epoch(0),
            serving: Epoch(0),
            lost_until: 0,
            promised: Epoch(0),
            lost: 0,
            lost_recorded: 0,
            client_since: 0,
            starting: None,
            io_paused: false,
            ever_bad: BTreeMap::new(),
            rewritten: BTreeMap::new(),
            last_loss_seq: 0,
            authoritative_requests: BTreeMap::new(),
            acts_large: false,
            loses_machine: false,
            lost_machine: None,
            lost_machine_at: 0,
            faults_ended: false,
            removals: None,
            highest_replica_id: 0,
            finished: false,
            stopped_clean: None,
            violation: None,
            log: trace.then(VecDeque::new),
            completed: 0,
            joined_at_start: 0,
            scheduled_crash: None,
            commands: 0,
            steps: 0,
        };
        for node in 0..NODES {
            world.start_satellite(node);
        }
        world.after(0, SimEvent::ControlPlane);
        if world.plan.snapshots > 0 {
            world.after(SECOND / 2, SimEvent::Snapshot);
        }
        world.after(SECOND, SimEvent::Fault);
        world
    }

    pub(crate) fn id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn tick(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(crate) fn at(&mut self, time: u64, event: SimEvent) {
        let id = self.id();
        self.queue.push(Reverse((time.max(self.now), id)));
        self.due.insert(id, event);
    }

    pub(crate) fn after(&mut self, delay: u64, event: SimEvent) {
        self.at(self.now + delay, event);
    }

    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            if log.len() >= super::MAX_TRACE_LINES {
                log.pop_front();
            }
            log.push_back(format!("{:>12.6} {}", self.now as f64 / 1e6, line()));
        }
    }

    pub(crate) fn violate(&mut self, message: String) {
        if self.violation.is_none() {
            self.log(|| format!("VIOLATION {message}"));
            self.violation = Some(message);
        }
    }

    /// Counts a command and triggers the scheduled crash if it is due. Returns the victim and its downtime,
    /// or `None` if the command is to be executed.
    pub(crate) fn take_due_crash(&mut self, kinds: [Victim; 2]) -> Option<(Victim, u64)> {
        self.commands += 1;
        let crash = self
            .scheduled_crash
            .as_mut()
            .filter(|crash| kinds.contains(&crash.victim))?;
        crash.after = crash.after.saturating_sub(1);
        if crash.after > 0 {
            return None;
        }
        let (victim, downtime) = (crash.victim, crash.downtime);
        self.scheduled_crash = None;
        Some((victim, downtime))
    }

    /// Returns the time before which no fault occurs.
    fn calm_until(&self) -> u64 {
        self.slow_disk.calm_until.max(self.overload.calm_until)
    }

    /// Processes the next event. Returns `false` if the queue is empty or a violation has occurred.
    pub(crate) fn step(&mut self) -> bool {
        let Some(Reverse((time, id))) = self.queue.pop() else {
            return false;
        };
        self.now = time;
        self.steps += 1;
        if self.steps > MAX_STEPS {
            self.violate(format!(
                "livelock: the run did not finish within {MAX_STEPS} steps"
            ));
            return false;
        }
        let Some(event) = self.due.remove(&id) else {
            return true;
        };
        match event {
            SimEvent::EngineTick(engine) => self.engine_tick(engine),
            SimEvent::ReplicaTick(node, process) => self.replica_tick(node, process),
            SimEvent::Pump(conn, dir) => self.pump(conn, dir),
            SimEvent::Syn(conn) => self.syn(conn),
            SimEvent::ConnectFailed(conn) => self.end_at_engine(conn),
            SimEvent::Accepted(conn) => self.accepted(conn),
            SimEvent::DiskDone(node, process, op) => self.disk_done(node, process, op),
            SimEvent::PagesDone(node, process) => self.pages_done(node, process),
            SimEvent::FreeSpaceChecked(node, process) => self.free_space_checked(node, process),
            SimEvent::Proposal(engine, proposal, change) => self.decide(engine, proposal, &change),
            SimEvent::RetryProposal(engine, proposal) => self.send_proposal(engine, proposal),
            SimEvent::Outcome(engine, id, row, rejection) => self.deliver_outcome(engine, id, row, rejection),
            SimEvent::Row(engine, row) => self.engine_event(engine, engine::Event::Row(row)),
            SimEvent::StartEngine { node, row, client } => self.start_engine(node, row, client),
            SimEvent::Reboot(node) => self.reboot(node),
            SimEvent::StartSatellite(node) => self.start_satellite(node),
            SimEvent::ResumeEngine(engine) => self.resume_engine(engine),
            SimEvent::ResumeSatellite(node) => self.resume_satellite(node),
            SimEvent::EndPartition(from, to) => self.partitioned[from][to] = false,
            SimEvent::CatalogueRecovers => self.catalogue_up = true,
            SimEvent::DiskSpaceFreed(node) => self.free_disk_space(node),
            SimEvent::DiskRecovers(node) => self.disk_recovers(node),
            SimEvent::EngineExits(engine) => self.kill_engine(engine),
            SimEvent::Client(client) => self.step_client(client),
            SimEvent::Snapshot => self.poll_snapshots(),
            SimEvent::Scrub => self.poll_scrubs(),
            SimEvent::ControlPlane => self.poll_control_plane(),
            SimEvent::TableIoDone(node, process, index) => self.table_io_done(node, process, index),
            SimEvent::Damage if self.is_only_overloaded() => self.at(self.overload.calm_until, event),
            SimEvent::Damage => self.inject_damage(),
            SimEvent::Fault | SimEvent::Inject(_) | SimEvent::Kill(..) if time < self.calm_until() => {
                self.at(self.calm_until(), event);
            }
            SimEvent::Fault => self.fault(),
            SimEvent::Inject(fault) => self.inject(fault),
            SimEvent::Kill(node, downtime) => self.kill_satellite(node, downtime),
            SimEvent::EndWireCorruption => self.plan.corrupted = 0,
        }
        self.violation.is_none()
    }
}
