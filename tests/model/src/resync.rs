//! Step-by-step model of the resync of a replica that has missed writes (R3, R9 to R13, R18).

use crate::catalogue::decide;
use crate::engine::{joining, link_down, store_view};
use crate::io::{begin as begin_op, may_lock};
use crate::protocol::{Protocol, Step, is_open, open_replicas};
use crate::replica::end_session;
use crate::rules::Rule;
use crate::state::{
    Engine, NO_REPLICA, Op, OpKind, Phase, Proposal, ProposalStage, Resync, Stage, State, bit, each,
};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let sources = open_replicas(state, engine, engine_state.isr);
    if !(engine_state.phase == Phase::Active && !engine_state.divergent
        || has_original(model, engine_state, sources))
    {
        return;
    }
    if engine_state.sync.target == NO_REPLICA {
        if engine_state.proposal.stage == ProposalStage::None && sources != 0 {
            for target in
                each(model.all() & !engine_state.isr).filter(|target| is_open(state, engine, *target))
            {
                steps.push(Step::SyncBegin { engine, target });
            }
        }
        return;
    }
    for replica in each(engine_state.sync.clear & sources) {
        steps.push(Step::SyncClearAt { engine, replica });
    }
    let target = usize::from(engine_state.sync.target);
    if is_open(state, engine, target) {
        next_steps(model, state, engine, sources, steps);
    }
}

/// Whether a starting engine may resync, because only one in-sync replica has promised and the minimum is higher
/// (R18).
fn has_original(model: &Protocol, engine_state: &Engine, sources: u8) -> bool {
    let is_intact =
        |replica: usize| engine_state.loss[replica] == 0 || !model.is_enabled(Rule::OriginalIntact);
    engine_state.phase == Phase::Starting
        && model.scope.minimum > 1
        && sources.is_power_of_two()
        && each(sources).all(is_intact)
}

fn next_steps(model: &Protocol, state: &State, engine: usize, sources: u8, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let copying = engine_state.ops.iter().any(|op| op.kind == OpKind::Resync);
    match engine_state.sync.stage {
        // The request for the map uses the same connection as earlier writes, so those arrive first.
        Stage::FetchingMap => each(sources)
            .filter(|source| arrived(engine_state, *source) && engine_state.pending_view[*source] == 0)
            .for_each(|source| steps.push(Step::SyncMissed { engine, source })),
        Stage::TransferringMaps => each(sources)
            .filter(|source| arrived(engine_state, *source) && engine_state.pending_view[*source] == 0)
            .for_each(|source| steps.push(Step::SyncTransferMaps { engine, source })),
        Stage::Copying => {
            if engine_state.sync.needs_copy && !copying {
                each(sources)
                    .filter(|source| may_copy(model, state, engine, *source))
                    .for_each(|source| steps.push(Step::SyncCopy { engine, source }));
            }
            if engine_state.sync.flushing {
                steps.push(Step::SyncFlushed { engine });
                return;
            }
            if engine_state.sync.copied && !copying {
                steps.push(Step::SyncCheckpoint { engine });
            }
            if !engine_state.sync.needs_copy && !copying && engine_state.proposal.stage == ProposalStage::None
            {
                steps.push(Step::SyncJoint { engine });
            }
        }
        Stage::Joint => {
            if engine_state.sync.ops_to_drain == 0 {
                steps.push(Step::SyncFlush { engine });
            }
        }
        Stage::Flushed => steps.push(Step::SyncJoin { engine }),
        Stage::Joined => {
            let has_version_left = state.catalogue.config < model.scope.configs;
            if engine_state.proposal.stage == ProposalStage::None
                && engine_state.snapshot_stage == 0
                && has_version_left
            {
                steps.push(Step::SyncPropose { engine });
            }
        }
    }
}

/// Whether a resync copy may start. A copy excludes writes, except those that its source has already
/// completed. Such writes may be waiting for an offline replica that the resync target is meant to replace.
fn may_copy(model: &Protocol, state: &State, engine: usize, source: usize) -> bool {
    let engine_state = &state.engines[engine];
    let passes = |op: &Op| {
        let has = op.done & bit(source) != 0 || !model.is_enabled(Rule::PassSource);
        op.kind == OpKind::None || (op.kind == OpKind::Write && !op.acked && has)
    };
    let free = engine_state.ops.iter().any(|op| op.kind == OpKind::None);
    may_lock(model, engine_state, OpKind::Resync) || (free && engine_state.ops.iter().all(passes))
}

/// Whether all requests sent to a replica have arrived.
fn arrived(engine_state: &Engine, replica: usize) -> bool {
    engine_state
        .ops
        .iter()
        .all(|op| op.awaited & bit(replica) == 0 || (op.accepted | op.done) & bit(replica) != 0)
}

pub(crate) fn begin(model: &Protocol, state: &mut State, engine: usize, target: usize) {
    let dirty = state.replicas[target].dirty;
    let original = open_replicas(state, engine, state.engines[engine].isr);
    let was_dirty = dirty && model.is_enabled(Rule::TargetDirty)
        || each(original).any(|replica| state.replicas[replica].dirty)
            && model.is_enabled(Rule::OriginalDirty);
    state.engines[engine].sync = Resync {
        stays_dirty: was_dirty && state.engines[engine].phase == Phase::Starting,
        target: u8::try_from(target).unwrap_or(NO_REPLICA),
        needs_copy: dirty && model.is_enabled(Rule::OwnMap),
        ..Resync::default()
    };
    // Also send unacknowledged writes to the target, because the copy may have to overtake them.
    let engine_state = &mut state.engines[engine];
    for op in engine_state
        .ops
        .iter_mut()
        .filter(|op| op.kind == OpKind::Write && !op.acked)
    {
        op.awaited |= bit(target);
    }
}

pub(crate) fn missed(model: &Protocol, state: &mut State, engine: usize, source: usize) {
    let sources = open_replicas(state, engine, state.engines[engine].isr);
    let engine_state = &mut state.engines[engine];
    let target = usize::from(engine_state.sync.target);
    let since = engine_state.since[target];
    let has_map = |replica: usize| {
        let map = state.replicas[replica].maps[target];
        map.since != 0 && (map.since == since || !model.is_enabled(Rule::MapConfig))
    };
    if has_map(source) {
        engine_state.sync.needs_copy |= state.replicas[source].maps[target].missed;
    } else if each(sources).any(has_map) {
        // The engine also asks the other replicas, and one of them has the map.
        return;
    } else {
        engine_state.sync.needs_copy |= model.is_enabled(Rule::NoMap);
    }
    engine_state.sync.stage = Stage::TransferringMaps;
}

/// The target takes over the out-of-sync maps of the other absent replicas, and records new writes in them
/// from now on (R10).
pub(crate) fn transfer_maps(model: &Protocol, state: &mut State, engine: usize, source: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.sync.stage = Stage::Copying;
    let (target, isr, since) = (
        usize::from(engine_state.sync.target),
        engine_state.isr,
        engine_state.since,
    );
    for absent in (0..state.replicas.len()).filter(|absent| *absent != target && isr & bit(*absent) == 0) {
        let map = state.replicas[source].maps[absent];
        if model.is_enabled(Rule::MapTransfer) && map.since != 0 && map.since == since[absent] {
            let target_map = &mut state.replicas[target].maps[absent];
            target_map.since = map.since;
            target_map.missed |= map.missed;
            target_map.stored = target_map.missed;
        }
    }
}

pub(crate) fn copy(state: &mut State, engine: usize, source: usize) {
    let value = state.replicas[source].value;
    let engine_state = &mut state.engines[engine];
    let op = Op {
        kind: OpKind::Resync,
        value,
        awaited: 1 << engine_state.sync.target,
        ..Op::default()
    };
    let (covered, touched) = (engine_state.covered, engine_state.flush.touched);
    begin_op(engine_state, op);
    // A resync copy does not modify the in-sync replicas.
    (engine_state.covered, engine_state.flush.touched) = (covered, touched);
}

/// The target flushes the copied data. Clients can continue to write before the engine learns of the flush.
pub(crate) fn checkpoint(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    let replica_state = &mut state.replicas[usize::from(engine_state.sync.target)];
    if model.is_enabled(Rule::MapClear) {
        replica_state.durable = bit(replica_state.value.into());
    }
    engine_state.sync.copied = false;
    engine_state.sync.flushing = true;
}

/// The engine learns that the copied data is durable on the target. Unless the block was written again, it
/// has the in-sync replicas clear their out-of-sync maps (R10) and the target clear its dirty bit (R11).
pub(crate) fn flushed(model: &Protocol, state: &mut State, engine: usize) {
    let members = open_replicas(state, engine, state.engines[engine].isr);
    let engine_state = &mut state.engines[engine];
    engine_state.sync.flushing = false;
    if !engine_state.sync.touched {
        engine_state.sync.clear = members;
        // While an in-sync replica lacks a write, the region stays dirty on every replica that has the write.
        let stalled = engine_state.ops.iter().any(|op| op.kind == OpKind::Write);
        if (!stalled || !model.is_enabled(Rule::PassDirty)) && !engine_state.sync.stays_dirty {
            engine_state.clean |= 1 << engine_state.sync.target;
        }
    }
}

pub(crate) fn clear_at(state: &mut State, engine: usize, replica: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.sync.clear &= !bit(replica);
    let map = &mut state.replicas[replica].maps[usize::from(engine_state.sync.target)];
    map.missed = false;
    map.stored = false;
}

pub(crate) fn joint(state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.sync.stage = Stage::Joint;
    let target = joining(engine_state);
    for (op, request) in engine_state.ops.iter().enumerate() {
        if request.awaited & target & !request.done != 0 {
            engine_state.sync.ops_to_drain |= 1 << op;
        }
    }
}

pub(crate) fn flush(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.sync.stage = Stage::Flushed;
    engine_state.sync.copied = false;
    let replica_state = &mut state.replicas[usize::from(engine_state.sync.target)];
    if model.is_enabled(Rule::JoinFlush) {
        replica_state.durable = bit(replica_state.value.into());
        engine_state.unflushed &= !(1 << engine_state.sync.target);
    }
}

/// The target stores a view that includes it. It can then confirm its membership if it is added and the
/// engine crashes.
pub(crate) fn join(state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.sync.stage = Stage::Joined;
    let target = usize::from(engine_state.sync.target);
    let (isr, mut since, config) = (
        engine_state.isr | bit(target),
        engine_state.since,
        engine_state.config,
    );
    since[target] = 0;
    let replica_state = &mut state.replicas[target];
    store_view(replica_state, isr, since, config, true);
    replica_state.loss_marker = 0;
}

pub(crate) fn propose(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.proposal = Proposal {
        stage: ProposalStage::Pending,
        add: true,
        replicas: 1 << engine_state.sync.target,
    };
    if model.is_enabled(Rule::UnknownWaits) {
        decide(model, state, engine);
    }
}

/// Aborts the resync of a starting engine, and closes the connection to its target (R18).
pub(crate) fn abort_at_start(model: &Protocol, state: &mut State, engine: usize) {
    let Engine { phase, sync, .. } = state.engines[engine];
    if phase == Phase::Starting && sync.target != NO_REPLICA {
        let target = usize::from(sync.target);
        if is_open(state, engine, target) {
            end_session(&mut state.replicas[target]);
        }
        link_down(model, state, engine, target);
    }
}

/// Aborts the resync attempt.
pub(crate) fn abort(engine_state: &mut Engine) {
    engine_state.sync = Resync::default();
    for op in engine_state.ops.iter_mut().filter(|op| op.kind == OpKind::Resync) {
        *op = Op::default();
    }
}
