//! Model of the catalogue, which decides which engine may run and which replicas are in sync. It applies
//! changes one at a time.

use crate::properties::excuse_removal;
use crate::protocol::{Protocol, Step, is_live};
use crate::replica::end_session;
use crate::rules::Rule;
use crate::state::{Budget, Catalogue, Engine, NO_REPLICA, Phase, ProposalStage, REPLICAS, State, each};

pub(crate) fn steps(model: &Protocol, state: &State, steps: &mut Vec<Step>) {
    let scope = &model.scope;
    if usize::from(state.catalogue.epoch) < scope.epochs {
        if scope.fresh {
            steps.push(Step::Attach { inherited: false });
        }
        if scope.inherit && !state.catalogue.restored {
            steps.push(Step::Attach { inherited: true });
        }
    }
    if state.ghost.remaining(Budget::Restore) > 0 && state.catalogue.config > 1 {
        steps.push(Step::Restore);
    }
}

/// Starts a new engine from the current catalogue row.
pub(crate) fn attach(model: &Protocol, state: &mut State, inherited: bool) {
    // If the client is inherited, its previous engine has exited. Requests of that engine that are still in
    // flight need no modelling, because they could equally have arrived earlier.
    if inherited || !model.scope.zombies {
        end_all(state);
    }
    if !inherited {
        state.ghost.client += 1;
    }
    begin_epoch(state, inherited);
}

pub(crate) fn begin_epoch(state: &mut State, inherited: bool) {
    let index = usize::from(state.catalogue.epoch);
    state.catalogue.epoch += 1;
    let row = state.catalogue;
    state.engines[index] = Engine {
        phase: Phase::Starting,
        epoch: row.epoch,
        config: row.config,
        isr: row.isr,
        since: row.since,
        client: state.ghost.client,
        inherited,
        source: NO_REPLICA,
        loss: [crate::state::UNKNOWN; REPLICAS],
        ..Engine::default()
    };
}

/// Terminates every engine.
fn end_all(state: &mut State) {
    for engine in 0..state.engines.len() {
        if is_live(&state.engines[engine]) || state.engines[engine].phase == Phase::Failed {
            end(state, engine, Phase::Ended);
        }
    }
}

/// Terminates an engine and closes its sessions. It takes no further steps.
pub(crate) fn end(state: &mut State, engine: usize, phase: Phase) {
    let epoch = state.engines[engine].epoch;
    for replica in &mut state.replicas {
        if replica.session == epoch {
            end_session(replica);
        }
    }
    state.engines[engine] = Engine {
        phase,
        epoch,
        source: NO_REPLICA,
        ..Engine::default()
    };
}

/// Decides an engine's proposal with a compare-and-set on the view.
pub(crate) fn decide(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &state.engines[engine];
    let proposal = engine_state.proposal;
    let row: &Catalogue = &state.catalogue;
    let expected = row.epoch == engine_state.epoch && row.config == engine_state.config;
    let isr = if proposal.add {
        row.isr | proposal.replicas
    } else {
        row.isr & !proposal.replicas
    };
    let min_in_sync = if model.is_enabled(Rule::Minimum) {
        model.scope.minimum
    } else {
        1
    };
    let legal = isr.count_ones() >= min_in_sync.into() && isr != row.isr;
    if (!expected && model.is_enabled(Rule::Compare)) || !legal {
        state.engines[engine].proposal.stage = ProposalStage::Rejected;
        return;
    }
    let row = &mut state.catalogue;
    row.config += 1;
    row.isr = isr;
    for replica in each(proposal.replicas) {
        row.since[replica] = if proposal.add { 0 } else { row.config };
    }
    state.engines[engine].proposal.stage = ProposalStage::Committed;
    excuse_removal(model, state);
}

/// Restores the initial catalogue row and terminates all engines.
pub(crate) fn restore(model: &Protocol, state: &mut State) {
    state.ghost.spend(Budget::Restore);
    end_all(state);
    state.catalogue = Catalogue {
        epoch: state.catalogue.epoch,
        config: 1,
        isr: model.all(),
        restored: true,
        ..Catalogue::default()
    };
}
