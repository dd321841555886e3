//! Model of client writes, reads and flushes, and of the clearing of dirty bits.

use crate::engine::{has_unrepaired_loss, joining, link_down, settle};
use crate::properties;
use crate::protocol::{Protocol, Step, is_open, open_replicas};
use crate::rules::Rule;
use crate::state::{Budget, Engine, Flush, Op, OpKind, Pending, Phase, Stage, State, Violation, bit, each};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    if may_write(model, state, engine_state) {
        steps.push(Step::Write { engine });
    }
    for (op, request) in engine_state
        .ops
        .iter()
        .enumerate()
        .filter(|(_, op)| op.kind != OpKind::None)
    {
        for replica in each(request.awaited & !request.accepted & !request.done) {
            if may_accept(model, state, engine, replica) {
                steps.push(Step::Accept { engine, op, replica });
            }
            let elsewhere = request.kind == OpKind::Write && request.done & !bit(replica) != 0;
            if elsewhere && !model.is_enabled(Rule::Identity) {
                steps.push(Step::Misroute { engine, op, replica });
            }
        }
    }
    read_steps(model, state, engine, steps);
    flush_steps(model, state, engine, steps);
    let all_open = open_replicas(state, engine, engine_state.isr) == engine_state.isr;
    let flushed = engine_state.covered || !model.is_enabled(Rule::CleanFlushed);
    let consistent = !engine_state.divergent || !model.is_enabled(Rule::CleanRepaired);
    if engine_state.phase == Phase::Active
        && engine_state.tracked
        && flushed
        && consistent
        && idle(engine_state)
        && !engine_state.awaiting_view
        && all_open
    {
        steps.push(Step::Clean { engine });
    }
    for replica in each(engine_state.clean) {
        if is_open(state, engine, replica) && engine_state.pending_view[replica] == 0 {
            steps.push(Step::CleanAt { engine, replica });
        }
    }
}

/// Whether no write or copy is in flight.
pub(crate) fn idle(engine_state: &Engine) -> bool {
    engine_state.ops.iter().all(|op| op.kind == OpKind::None)
}

/// Whether a write or a copy can acquire the lock on the block.
pub(crate) fn may_lock(model: &Protocol, engine_state: &Engine, kind: OpKind) -> bool {
    let free = engine_state.ops.iter().any(|op| op.kind == OpKind::None);
    let passes = |op: &Op| match (op.kind, kind) {
        (OpKind::None, _) => true,
        (OpKind::Write, OpKind::Write) => op.acked && !model.is_enabled(Rule::LockJoining),
        _ => !model.is_enabled(Rule::LockCopy),
    };
    free && engine_state.ops.iter().all(passes)
}

fn may_write(model: &Protocol, state: &State, engine_state: &Engine) -> bool {
    let open = match engine_state.phase {
        Phase::Active => engine_state.snapshot_stage == 0 || !model.is_enabled(Rule::SnapBarrier),
        Phase::Stopping => !model.is_enabled(Rule::SwitchBarrier),
        _ => false,
    };
    let free = !engine_state.flush.in_flight
        || model.scope.overlap
        || !model.is_enabled(Rule::SwitchBarrier)
        || !model.is_enabled(Rule::SnapBarrier);
    open && free && state.ghost.next <= model.scope.writes && may_lock(model, engine_state, OpKind::Write)
}

/// Returns the replicas that receive client writes: the in-sync replicas and the resync target.
fn write_targets(engine_state: &Engine) -> u8 {
    let mirrors =
        engine_state.sync.target != crate::state::NO_REPLICA && engine_state.sync.stage >= Stage::FetchingMap;
    engine_state.isr | joining(engine_state) | if mirrors { 1 << engine_state.sync.target } else { 0 }
}

/// Returns the replicas that must acknowledge a request before the client gets its acknowledgement (R1, R3).
pub(crate) fn required(model: &Protocol, engine_state: &Engine) -> u8 {
    engine_state.isr
        | if model.is_enabled(Rule::Joint) {
            joining(engine_state)
        } else {
            0
        }
}

/// Puts a request into a free slot.
pub(crate) fn begin(engine_state: &mut Engine, op: Op) {
    if let Some(free) = engine_state.ops.iter_mut().find(|op| op.kind == OpKind::None) {
        *free = op;
    }
    engine_state.covered = false;
    engine_state.flush.touched = engine_state.flush.in_flight;
}

pub(crate) fn write(model: &Protocol, state: &mut State, engine: usize) {
    let value = state.ghost.next;
    state.ghost.next += 1;
    let engine_state = &mut state.engines[engine];
    let op = Op {
        kind: OpKind::Write,
        value,
        awaited: write_targets(engine_state),
        late: engine_state.epoch < state.ghost.max_epoch,
        ..Op::default()
    };
    engine_state.tracked = true;
    begin(engine_state, op);
    engine_state.sync.touched |= !engine_state.sync.needs_copy
        && engine_state.sync.stage >= Stage::FetchingMap
        && model.is_enabled(Rule::MapRewritten);
}

fn may_accept(model: &Protocol, state: &State, engine: usize, replica: usize) -> bool {
    let replica_state = &state.replicas[replica];
    let open = is_open(state, engine, replica) && state.engines[engine].pending_view[replica] == 0;
    (open || !model.is_enabled(Rule::Fence)) && replica_state.disk.iter().any(|pending| !pending.busy)
}

/// Delivers a request to a replica, after all messages that were sent before it.
pub(crate) fn accept(model: &Protocol, state: &mut State, engine: usize, op: usize, replica: usize) {
    if state.engines[engine].clean & bit(replica) != 0 {
        clean_at(model, state, engine, replica);
    }
    if state.engines[engine].sync.clear & bit(replica) != 0 {
        crate::resync::clear_at(state, engine, replica);
    }
    let engine_state = &mut state.engines[engine];
    let request = &mut engine_state.ops[op];
    request.accepted |= bit(replica);
    let copy = request.kind != OpKind::Write;
    let replica_state = &mut state.replicas[replica];
    replica_state.dirty |=
        model.is_enabled(Rule::DirtyFirst) && (!copy || model.is_enabled(Rule::DirtyCopies));
    for map in replica_state.maps.iter_mut().filter(|map| map.since != 0) {
        map.missed |= model.is_enabled(Rule::MapGrow);
    }
    if let Some(slot) = replica_state.disk.iter_mut().find(|pending| !pending.busy) {
        *slot = Pending {
            busy: true,
            value: request.value,
            epoch: engine_state.epoch,
            op: u8::from(op > 0),
            orphan: false,
            copy,
        };
    }
}

/// A misrouted write: another replica acknowledges it instead of `replica`.
pub(crate) fn misroute(model: &Protocol, state: &mut State, engine: usize, op: usize, replica: usize) {
    let request = &mut state.engines[engine].ops[op];
    request.accepted |= bit(replica);
    request.done |= bit(replica);
    settle(model, state, engine);
}

/// Whether a request that the replicas in `done` have completed may be acknowledged (R1, R2).
fn may_ack(model: &Protocol, state: &State, engine: usize, done: u8) -> bool {
    let engine_state = &state.engines[engine];
    let awaiting_view = engine_state.awaiting_view && model.is_enabled(Rule::ViewStored);
    let required = required(model, engine_state);
    let connected = open_replicas(state, engine, required) == required || !model.is_enabled(Rule::AckOpen);
    let all = done & required == required && connected;
    let enough = all || (done != 0 && !model.is_enabled(Rule::AllAck));
    enough && !awaiting_view && matches!(engine_state.phase, Phase::Active | Phase::Stopping)
}

/// Acknowledges a write to the client as soon as the rules allow it.
pub(crate) fn try_ack_write(model: &Protocol, state: &mut State, engine: usize, op: usize) {
    let Op {
        kind,
        value,
        late,
        done,
        acked,
        ..
    } = state.engines[engine].ops[op];
    if kind != OpKind::Write || acked || !may_ack(model, state, engine, done) {
        return;
    }
    let engine_state = &mut state.engines[engine];
    engine_state.ops[op].acked = true;
    let replica_count = required(model, engine_state).count_ones();
    if late {
        state.ghost.violation = Violation::TwoEpochs;
    } else if replica_count < model.scope.minimum.into() {
        state.ghost.violation = Violation::TooFewReplicas;
    } else {
        properties::record_ack(model, state, engine, value);
    }
}

fn read_steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let locked = idle(engine_state) || !model.is_enabled(Rule::LockRead);
    let resync_target =
        if model.is_enabled(Rule::NoTargetRead) || engine_state.sync.target == crate::state::NO_REPLICA {
            0
        } else {
            1 << engine_state.sync.target
        };
    let joining = if model.is_enabled(Rule::JointLease) {
        joining(engine_state)
    } else {
        0
    };
    let leases = engine_state.isr | joining;
    let leased = engine_state.leased & leases == leases || !model.is_enabled(Rule::Leases);
    if engine_state.phase != Phase::Active || engine_state.divergent || !locked || !leased {
        return;
    }
    for replica in each(engine_state.isr | resync_target) {
        if is_open(state, engine, replica) && engine_state.pending_view[replica] == 0 {
            steps.push(Step::Read { engine, replica });
        }
    }
}

pub(crate) fn read(state: &mut State, engine: usize, replica: usize) {
    let value = state.replicas[replica].value;
    let violation = properties::read_violation(state, engine, value);
    if violation != Violation::None {
        state.ghost.violation = violation;
    } else if state.engines[engine].epoch < state.ghost.max_epoch {
        state.ghost.violation = Violation::TwoEpochs;
    } else {
        properties::record_read(state, engine, value);
    }
}

fn flush_steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let useful = (engine_state.tracked && !engine_state.covered) || state.ghost.flushed < state.ghost.floor();
    let allowed = match engine_state.phase {
        Phase::Active => engine_state.snapshot_stage == 0 && useful,
        Phase::Stopping => {
            engine_state.snapshot_stage == 0 && (idle(engine_state) || !model.is_enabled(Rule::SwitchDrain))
        }
        _ => false,
    };
    let blocked_by_loss = has_unrepaired_loss(engine_state) && model.is_enabled(Rule::FlushWaits);
    let free = idle(engine_state) || model.scope.overlap || !model.is_enabled(Rule::SwitchDrain);
    if allowed
        && !engine_state.flush.in_flight
        && !blocked_by_loss
        && free
        && state.ghost.remaining(Budget::Flush) > 0
    {
        steps.push(Step::Flush { engine });
    }
    if !engine_state.flush.in_flight {
        return;
    }
    let required = required(model, engine_state);
    for replica in each(required & !engine_state.flush.done) {
        if is_open(state, engine, replica) && engine_state.pending_view[replica] == 0 {
            steps.push(Step::FlushAt { engine, replica });
            if state.ghost.remaining(Budget::Failure) > 0 {
                steps.push(Step::FlushFails { engine, replica });
            }
        }
    }
}

pub(crate) fn flush(state: &mut State, engine: usize) {
    state.ghost.spend(Budget::Flush);
    let covers = properties::known_written(state, engine);
    state.engines[engine].flush = Flush {
        in_flight: true,
        covers,
        ..Flush::default()
    };
}

pub(crate) fn flush_at(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let replica_state = &mut state.replicas[replica];
    replica_state.durable = bit(replica_state.value.into());
    let engine_state = &mut state.engines[engine];
    engine_state.flush.done |= bit(replica);
    if engine_state.flush.written_since & bit(replica) == 0 {
        engine_state.unflushed &= !bit(replica);
    }
    settle(model, state, engine);
}

/// A flush fails. The cached data is lost, and a later flush would succeed without reporting the loss.
pub(crate) fn flush_fails(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    state.ghost.spend(Budget::Failure);
    let replica_state = &mut state.replicas[replica];
    replica_state.value = replica_state.durable.trailing_zeros().try_into().unwrap_or(0);
    replica_state.durable = bit(replica_state.value.into());
    if model.is_enabled(Rule::FailureFinal) {
        replica_state.failed = true;
        crate::replica::end_session(replica_state);
        let engine_state = &mut state.engines[engine];
        engine_state.changed |= bit(replica);
        engine_state.fault |= bit(replica) & engine_state.isr;
        link_down(model, state, engine, replica);
    }
}

/// Acknowledges a flush to the client as soon as the rules allow it.
pub(crate) fn try_ack_flush(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &state.engines[engine];
    if !engine_state.flush.in_flight || !may_ack(model, state, engine, engine_state.flush.done) {
        return;
    }
    let engine_state = &mut state.engines[engine];
    let Flush { covers, touched, .. } = engine_state.flush;
    engine_state.flush = Flush::default();
    engine_state.covered = !touched;
    if engine_state.phase == Phase::Stopping {
        engine_state.snapshot_stage = 4;
    } else if engine_state.snapshot_stage == 2 {
        engine_state.snapshot_stage = 3;
    }
    state.ghost.flushed = state.ghost.flushed.max(covers);
}

pub(crate) fn clean(state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.clean |= engine_state.isr;
    engine_state.tracked = false;
}

/// Clears a replica's dirty bit, unless its disk has a write in flight. A closing engine also releases its
/// lease, because this is its last message.
pub(crate) fn clean_at(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let replica_state = &mut state.replicas[replica];
    if replica_state.disk.iter().all(|pending| !pending.busy) {
        replica_state.dirty = false;
        for map in replica_state
            .maps
            .iter_mut()
            .filter(|_| model.is_enabled(Rule::MapOrder))
        {
            map.stored = map.missed;
        }
    }
    let engine_state = &mut state.engines[engine];
    engine_state.clean &= !bit(replica);
    if engine_state.phase == Phase::Closing && engine_state.isr & bit(replica) != 0 {
        engine_state.leased &= !bit(replica);
        crate::replica::end_session(replica_state);
    }
}
