//! Model of the events on a replica: disk completions, broken connections, process restarts and power loss.

use crate::engine::link_down;
use crate::properties::excuse;
use crate::protocol::{Protocol, Step, is_live, is_open};
use crate::rules::Rule;
use crate::state::{Budget, Pending, Replica, State, bit};

pub(crate) fn steps(model: &Protocol, state: &State, steps: &mut Vec<Step>) {
    for (replica, replica_state) in state.replicas.iter().enumerate().take(model.scope.replicas) {
        for (slot, pending) in replica_state.disk.iter().enumerate() {
            if pending.busy {
                steps.push(Step::DiskDone { replica, slot });
            }
        }
        if state.ghost.remaining(Budget::Power) > 0 {
            let mut possible = replica_state.durable;
            for pending in replica_state.disk.iter().filter(|pending| pending.busy) {
                possible |= bit(pending.value.into());
            }
            for value in (0..8).filter(|value| possible & bit((*value).into()) != 0) {
                steps.push(Step::Power { replica, value });
            }
        }
        if replica_state.failed
            || (state.ghost.remaining(Budget::Restart) > 0 && has_older_lease(state, replica))
        {
            steps.push(Step::Restart { replica });
        }
        for engine in 0..state.engines.len() {
            if state.ghost.remaining(Budget::Break) > 0 && is_open(state, engine, replica) {
                steps.push(Step::Break { engine, replica });
            }
        }
    }
}

/// Whether an engine with an epoch below the fence may still hold a lease from this replica.
pub(crate) fn has_older_lease(state: &State, replica: usize) -> bool {
    let fence = state.replicas[replica].fence;
    let holds = |engine: &crate::state::Engine| {
        is_live(engine) && engine.epoch < fence && engine.leased & bit(replica) != 0
    };
    state.engines.iter().any(holds)
}

/// Closes the replica's session. Writes already submitted to the disk continue, but are not acknowledged.
pub(crate) fn end_session(replica: &mut Replica) {
    replica.session = 0;
    for pending in replica.disk.iter_mut().filter(|pending| pending.busy) {
        pending.orphan = true;
    }
}

pub(crate) fn disk_done(model: &Protocol, state: &mut State, replica: usize, slot: usize) {
    let affected = &mut state.replicas[replica];
    let pending = affected.disk[slot];
    affected.disk[slot] = Pending::default();
    affected.value = pending.value;
    affected.kept_power = true;
    affected.durable |= bit(pending.value.into());
    if !pending.copy || model.is_enabled(Rule::DirtyCopies) {
        affected.dirty = true;
    }
    if pending.orphan {
        return;
    }
    let found = state
        .engines
        .iter()
        .position(|engine| is_live(engine) && engine.epoch == pending.epoch);
    let Some(engine) = found else { return };
    let affected = &mut state.engines[engine];
    affected.ops[usize::from(pending.op)].done |= bit(replica);
    affected.unflushed |= bit(replica);
    affected.flush.written_since |= bit(replica) & affected.isr;
    if usize::from(affected.sync.target) == replica {
        affected.sync.ops_to_drain &= !(1 << pending.op);
    }
    if !affected.flush.in_flight {
        affected.flush.written_since = 0;
    }
    crate::engine::settle(model, state, engine);
}

pub(crate) fn connection_breaks(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    state.ghost.spend(Budget::Break);
    end_session(&mut state.replicas[replica]);
    link_down(model, state, engine, replica);
}

/// Discards a replica's volatile cache, which changes its cache identity.
fn lose_cache(model: &Protocol, state: &mut State, replica: usize) {
    let session = state.replicas[replica].session;
    end_session(&mut state.replicas[replica]);
    state.replicas[replica].cache_intact = false;
    state.replicas[replica].kept_power = false;
    state.replicas[replica].failed = false;
    for engine in 0..state.engines.len() {
        let engine_state = &mut state.engines[engine];
        if !is_live(engine_state) {
            continue;
        }
        engine_state.changed |= bit(replica) & engine_state.reached;
        if engine_state.epoch == session {
            link_down(model, state, engine, replica);
        }
    }
}

pub(crate) fn power_cut(model: &Protocol, state: &mut State, replica: usize, value: u8) {
    state.ghost.spend(Budget::Power);
    lose_cache(model, state, replica);
    let replica_state = &mut state.replicas[replica];
    replica_state.disk = [Pending::default(); 2];
    replica_state.value = value;
    replica_state.durable = bit(value.into());
    for map in replica_state.maps.iter_mut().filter(|map| map.since != 0) {
        map.missed = map.stored || replica_state.dirty;
    }
    excuse(model, state);
}

pub(crate) fn restart(model: &Protocol, state: &mut State, replica: usize) {
    if state.replicas[replica].failed {
        return lose_cache(model, state, replica);
    }
    state.ghost.spend(Budget::Restart);
    let session = state.replicas[replica].session;
    end_session(&mut state.replicas[replica]);
    state.replicas[replica].lease_forgotten = true;
    for engine in 0..state.engines.len() {
        if is_live(&state.engines[engine]) && state.engines[engine].epoch == session {
            link_down(model, state, engine, replica);
        }
    }
}
