//! The transition system of the model: its steps and how they change the state.

use std::sync::atomic::{AtomicBool, Ordering};

use stateright::{Model, Property};

use crate::rules::Rule;
use crate::scope::Scope;
use crate::state::{Engine, Phase, REPLICAS, Replica, State, Violation, bit};
use crate::{
    catalogue, engine, io, membership, properties, repair, replica, resync, snapshot, superseded, switchover,
};

/// One transition. `engine` is an index into [`State::engines`], and `replica` is an index into
/// [`State::replicas`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the fields are described in the comment of the enum")]
pub enum Step {
    /// The catalogue grants a new epoch to a new engine.
    Attach { inherited: bool },
    /// A replica stores a fence.
    Fence { engine: usize, replica: usize },
    /// A replica promises to serve an engine's epoch.
    Promise { engine: usize, replica: usize },
    /// A replica whose cache identity has changed receives an engine's `Pending`. The response is still in
    /// flight.
    DetectLoss { engine: usize, replica: usize },
    /// An engine starts serving.
    Activate { engine: usize, source: u8 },
    /// A read lease expires.
    LeaseEnds { engine: usize, replica: usize },
    /// A replica stores the view.
    StoreView { engine: usize, replica: usize },
    /// A client write starts.
    Write { engine: usize },
    /// A write arrives at a replica, which stores the dirty bit and submits the write to its disk.
    Accept {
        engine: usize,
        op: usize,
        replica: usize,
    },
    /// A write is misrouted to a replica that already has it. That replica acknowledges it instead of
    /// `replica`.
    Misroute {
        engine: usize,
        op: usize,
        replica: usize,
    },
    /// A disk completes a write, and the replica acknowledges it.
    DiskDone { replica: usize, slot: usize },
    /// A replica serves a read. The engine returns the data to the client if it holds all leases.
    Read { engine: usize, replica: usize },
    /// A flush starts.
    Flush { engine: usize },
    /// A replica completes and acknowledges a flush.
    FlushAt { engine: usize, replica: usize },
    /// A flush fails on a replica's disk.
    FlushFails { engine: usize, replica: usize },
    /// The engine declares the region clean.
    Clean { engine: usize },
    /// A replica clears its dirty bit.
    CleanAt { engine: usize, replica: usize },
    /// A repair copy from the source to the other in-sync replicas starts.
    Repair { engine: usize, source: usize },
    /// The engine proposes to remove replicas from the in-sync set, and the catalogue decides.
    Remove { engine: usize, replicas: u8 },
    /// The engine learns the outcome of its proposal.
    Learn { engine: usize },
    /// A resync starts. The target reports its own dirty map.
    SyncBegin { engine: usize, target: usize },
    /// An in-sync replica reports its out-of-sync map for the target.
    SyncMissed { engine: usize, source: usize },
    /// The target receives the out-of-sync maps of the other absent replicas.
    SyncTransferMaps { engine: usize, source: usize },
    /// A copy to the target starts.
    SyncCopy { engine: usize, source: usize },
    /// The target flushes the copied data.
    SyncCheckpoint { engine: usize },
    /// The engine learns that the copied data is durable, and notifies the in-sync replicas.
    SyncFlushed { engine: usize },
    /// An in-sync replica clears its out-of-sync map for the target.
    SyncClearAt { engine: usize, replica: usize },
    /// The target's acknowledgement is required from now on.
    SyncJoint { engine: usize },
    /// The target is flushed.
    SyncFlush { engine: usize },
    /// The target stores the view in which it will be in sync.
    SyncJoin { engine: usize },
    /// The engine proposes to add the target, and the catalogue decides.
    SyncPropose { engine: usize },
    /// A connection breaks.
    Break { engine: usize, replica: usize },
    /// A machine loses power. Afterwards its disk holds `value`.
    Power { replica: usize, value: u8 },
    /// A replica's process restarts.
    Restart { replica: usize },
    /// A snapshot is requested, and new writes are blocked.
    SnapBegin { engine: usize },
    /// The flush for the snapshot starts.
    SnapFlush { engine: usize },
    /// An in-sync replica creates its snapshot, which holds `value`.
    SnapAt {
        engine: usize,
        replica: usize,
        value: u8,
    },
    /// The catalogue marks the snapshot as ready.
    SnapReady { engine: usize },
    /// The snapshot is aborted.
    SnapAbort { engine: usize },
    /// A switchover starts, and the engine accepts no new requests.
    SwitchBegin { engine: usize },
    /// After the final flush, the engine declares the regions clean and releases its leases.
    SwitchClean { engine: usize },
    /// The catalogue grants the next epoch to the successor engine.
    Switchover { engine: usize },
    /// The catalogue is restored from an older backup.
    Restore,
}

/// The protocol model for one scope, with some rules disabled.
#[derive(Debug)]
pub struct Protocol {
    /// The bounds of the search.
    pub scope: Scope,
    /// The disabled rules, one bit each.
    disabled: u64,
    /// Whether a violation has been reported. Without this flag the checker would replace the first
    /// counterexample with longer ones.
    reported: AtomicBool,
}

impl Protocol {
    /// Creates the model with `rules` disabled.
    pub fn without(scope: Scope, rules: &[Rule]) -> Self {
        Self {
            scope,
            disabled: rules.iter().fold(0, |mask, rule| mask | 1 << (*rule as u8)),
            reported: AtomicBool::new(false),
        }
    }

    /// Whether a rule is enabled.
    pub fn is_enabled(&self, rule: Rule) -> bool {
        self.disabled & 1 << (rule as u8) == 0
    }

    /// The set of all replicas.
    pub fn all(&self) -> u8 {
        (1 << self.scope.replicas) - 1
    }

    /// Returns `false` only for the first violation of a property.
    fn holds(&self, satisfied: bool) -> bool {
        satisfied || self.reported.swap(true, Ordering::Relaxed)
    }

    fn start(&self) -> State {
        let mut state = State::default();
        let all = self.all();
        for replica in &mut state.replicas[..self.scope.replicas] {
            *replica = Replica {
                fence: 1,
                session: 1,
                durable: 1,
                cache_intact: true,
                kept_power: true,
                config: 1,
                members: all,
                ..Replica::default()
            };
        }
        state.engines[0] = Engine {
            phase: Phase::Active,
            epoch: 1,
            config: 1,
            isr: all,
            client: 1,
            reached: all,
            leased: all,
            source: crate::state::NO_REPLICA,
            ..Engine::default()
        };
        state.catalogue.epoch = 1;
        state.catalogue.config = 1;
        state.catalogue.isr = all;
        state.ghost.next = 1;
        state.ghost.client = 1;
        state.ghost.budgets = self.scope.budgets;
        if self.scope.starts_degraded {
            let last = self.scope.replicas - 1;
            replica::end_session(&mut state.replicas[last]);
            membership::remove(self, &mut state, 0, bit(last));
            membership::learn(self, &mut state, 0);
            for replica in 0..last {
                engine::deliver_view(self, &mut state, 0, replica);
            }
        }
        state
    }
}

/// The rules that the state reduction in [`superseded`] relies on. Without one of them, a superseded engine
/// can do more than the reduction assumes.
const REDUCTION_RULES: u64 = 1 << Rule::Fence as u8
    | 1 << Rule::Leases as u8
    | 1 << Rule::AllAck as u8
    | 1 << Rule::CommitFirst as u8
    | 1 << Rule::UnknownWaits as u8
    | 1 << Rule::Compare as u8
    | 1 << Rule::Joint as u8
    | 1 << Rule::JointLease as u8;

/// Whether the engine is live and holds this replica's promise.
pub(crate) fn is_open(state: &State, engine: usize, replica: usize) -> bool {
    let engine_state = &state.engines[engine];
    is_live(engine_state) && state.replicas[replica].session == engine_state.epoch
}

/// Whether the engine can still take steps.
pub(crate) fn is_live(engine: &Engine) -> bool {
    matches!(
        engine.phase,
        Phase::Starting | Phase::Active | Phase::Stopping | Phase::Closing
    )
}

/// Returns the replicas in `mask` whose promise the engine holds.
pub(crate) fn open_replicas(state: &State, engine: usize, mask: u8) -> u8 {
    (0..REPLICAS)
        .filter(|replica| is_open(state, engine, *replica))
        .fold(0, |open, replica| open | bit(replica))
        & mask
}

impl Model for Protocol {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![self.start()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if properties::violation(state).is_some() {
            return;
        }
        catalogue::steps(self, state, steps);
        replica::steps(self, state, steps);
        for engine in (0..state.engines.len()).filter(|engine| is_live(&state.engines[*engine])) {
            engine::steps(self, state, engine, steps);
            io::steps(self, state, engine, steps);
            repair::steps(self, state, engine, steps);
            membership::steps(self, state, engine, steps);
            resync::steps(self, state, engine, steps);
            snapshot::steps(self, state, engine, steps);
            switchover::steps(self, state, engine, steps);
        }
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = *last;
        let s = &mut state;
        match step {
            Step::Attach { inherited } => catalogue::attach(self, s, inherited),
            Step::Restore => catalogue::restore(self, s),
            Step::Fence { engine, replica } => engine::fence(self, s, engine, replica),
            Step::Promise { engine, replica } => engine::promise(self, s, engine, replica),
            Step::DetectLoss { engine, replica } => engine::detect_loss(self, s, engine, replica),
            Step::Activate { engine, source } => engine::activate(self, s, engine, source),
            Step::LeaseEnds { engine, replica } => s.engines[engine].leased &= !bit(replica),
            Step::StoreView { engine, replica } => engine::deliver_view(self, s, engine, replica),
            Step::Write { engine } => io::write(self, s, engine),
            Step::Accept { engine, op, replica } => io::accept(self, s, engine, op, replica),
            Step::Misroute { engine, op, replica } => io::misroute(self, s, engine, op, replica),
            Step::DiskDone { replica, slot } => replica::disk_done(self, s, replica, slot),
            Step::Read { engine, replica } => io::read(s, engine, replica),
            Step::Flush { engine } => io::flush(s, engine),
            Step::FlushAt { engine, replica } => io::flush_at(self, s, engine, replica),
            Step::FlushFails { engine, replica } => io::flush_fails(self, s, engine, replica),
            Step::Clean { engine } => io::clean(s, engine),
            Step::CleanAt { engine, replica } => io::clean_at(self, s, engine, replica),
            Step::Repair { engine, source } => repair::repair(self, s, engine, source),
            Step::Remove { engine, replicas } => membership::remove(self, s, engine, replicas),
            Step::Learn { engine } => membership::learn(self, s, engine),
            Step::SyncBegin { engine, target } => resync::begin(self, s, engine, target),
            Step::SyncMissed { engine, source } => resync::missed(self, s, engine, source),
            Step::SyncTransferMaps { engine, source } => resync::transfer_maps(self, s, engine, source),
            Step::SyncCopy { engine, source } => resync::copy(s, engine, source),
            Step::SyncCheckpoint { engine } => resync::checkpoint(self, s, engine),
            Step::SyncFlushed { engine } => resync::flushed(self, s, engine),
            Step::SyncClearAt { engine, replica } => resync::clear_at(s, engine, replica),
            Step::SyncJoint { engine } => resync::joint(s, engine),
            Step::SyncFlush { engine } => resync::flush(self, s, engine),
            Step::SyncJoin { engine } => resync::join(s, engine),
            Step::SyncPropose { engine } => resync::propose(self, s, engine),
            Step::Break { engine, replica } => replica::connection_breaks(self, s, engine, replica),
            Step::Power { replica, value } => replica::power_cut(self, s, replica, value),
            Step::Restart { replica } => replica::restart(self, s, replica),
            Step::SnapBegin { engine } => snapshot::begin(s, engine),
            Step::SnapFlush { engine } => snapshot::flush(self, s, engine),
            Step::SnapAt {
                engine,
                replica,
                value,
            } => snapshot::create_on_replica(self, s, engine, replica, value),
            Step::SnapReady { engine } => snapshot::ready(s, engine),
            Step::SnapAbort { engine } => snapshot::abort(s, engine),
            Step::SwitchBegin { engine } => switchover::begin(s, engine),
            Step::SwitchClean { engine } => switchover::clean(s, engine),
            Step::Switchover { engine } => switchover::complete(self, s, engine),
        }
        if self.disabled & REDUCTION_RULES == 0 {
            superseded::reduce(&mut state);
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("flushed", |model: &Self, state: &State| {
                model.holds(
                    state.ghost.violation != Violation::FlushedLost && !properties::flushed_is_missing(state),
                )
            }),
            Property::always("acknowledged", |model: &Self, state: &State| {
                model.holds(state.ghost.violation != Violation::AckedLost)
            }),
            Property::always("reads", |model: &Self, state: &State| {
                model.holds(state.ghost.violation != Violation::NonMonotonicRead)
            }),
            Property::always("epoch", |model: &Self, state: &State| {
                model.holds(state.ghost.violation != Violation::TwoEpochs)
            }),
            Property::always("copies", |model: &Self, state: &State| {
                model.holds(state.ghost.violation != Violation::TooFewReplicas)
            }),
            Property::always("equal", |model: &Self, state: &State| {
                model.holds(!properties::members_differ(state))
            }),
            Property::always("snapshot", |model: &Self, state: &State| {
                model.holds(!properties::snapshots_differ(state))
            }),
        ]
    }
}
