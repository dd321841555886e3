//! Model of a point-in-time snapshot: block new writes, drain, flush, snapshot every in-sync replica, and
//! mark it ready.

use crate::engine::has_unrepaired_loss;
use crate::io::idle;
use crate::protocol::{Protocol, Step, is_open, open_replicas};
use crate::rules::Rule;
use crate::state::{Budget, Phase, ProposalStage, State, bit, each};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    if engine_state.phase != Phase::Active {
        return;
    }
    let row = &state.catalogue;
    if engine_state.snapshot_stage == 0 {
        let free = engine_state.proposal.stage == ProposalStage::None && row.snapshot == 0;
        if state.ghost.remaining(Budget::Snapshot) > 0 && free {
            steps.push(Step::SnapBegin { engine });
        }
        return;
    }
    let consistent = !engine_state.divergent || !model.is_enabled(Rule::SnapRepaired);
    let drained = consistent && (idle(engine_state) || !model.is_enabled(Rule::SnapDrain));
    if engine_state.snapshot_stage == 1
        && drained
        && !engine_state.flush.in_flight
        && !has_unrepaired_loss(engine_state)
        && state.ghost.remaining(Budget::Flush) > 0
    {
        steps.push(Step::SnapFlush { engine });
    }
    if engine_state.snapshot_stage == 3 {
        for replica in each(engine_state.isr & !engine_state.snapped) {
            if !is_open(state, engine, replica) || engine_state.pending_view[replica] != 0 {
                continue;
            }
            let durable = state.replicas[replica].durable;
            for value in (0..8).filter(|value| durable & bit((*value).into()) != 0) {
                steps.push(Step::SnapAt {
                    engine,
                    replica,
                    value,
                });
            }
        }
        let complete = engine_state.snapped & engine_state.isr == engine_state.isr
            || (engine_state.snapped != 0 && !model.is_enabled(Rule::SnapAll));
        let current = row.epoch == engine_state.epoch && row.config == engine_state.config;
        if complete && (current || !model.is_enabled(Rule::Compare)) {
            steps.push(Step::SnapReady { engine });
        }
    }
    if open_replicas(state, engine, engine_state.isr) != engine_state.isr {
        steps.push(Step::SnapAbort { engine });
    }
}

pub(crate) fn begin(state: &mut State, engine: usize) {
    state.ghost.spend(Budget::Snapshot);
    state.ghost.snapshot = state.ghost.acked;
    state.engines[engine].snapshot_stage = 1;
}

pub(crate) fn flush(model: &Protocol, state: &mut State, engine: usize) {
    if model.is_enabled(Rule::SnapFlush) {
        crate::io::flush(state, engine);
        state.engines[engine].snapshot_stage = 2;
    } else {
        state.engines[engine].snapshot_stage = 3;
    }
}

/// Creates the snapshot on one replica. It replaces any snapshot that an earlier attempt left behind.
pub(crate) fn create_on_replica(
    model: &Protocol,
    state: &mut State,
    engine: usize,
    replica: usize,
    value: u8,
) {
    let replica_state = &mut state.replicas[replica];
    if replica_state.snapshot == 0 || model.is_enabled(Rule::SnapDelete) {
        replica_state.snapshot = value + 1;
    }
    state.engines[engine].snapped |= bit(replica);
}

pub(crate) fn ready(state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    state.catalogue.snapshot = engine_state.isr;
    engine_state.snapshot_stage = 0;
    engine_state.snapped = 0;
}

/// Aborts the snapshot: deletes it on all connected replicas and unblocks writes.
pub(crate) fn abort(state: &mut State, engine: usize) {
    for replica in 0..state.replicas.len() {
        if is_open(state, engine, replica) {
            state.replicas[replica].snapshot = 0;
        }
    }
    let engine_state = &mut state.engines[engine];
    engine_state.flush = crate::state::Flush::default();
    engine_state.snapshot_stage = 0;
    engine_state.snapped = 0;
}
