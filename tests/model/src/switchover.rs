//! Switchover, as in a live migration: an engine stops gracefully and its successor serves the same client.
//! Until then the successor only forwards I/O, so the replicas see a single engine.

use crate::catalogue::begin_epoch;
use crate::protocol::{Protocol, Step, open_replicas};
use crate::rules::Rule;
use crate::state::{Budget, NO_REPLICA, Phase, ProposalStage, State};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let quiet = engine_state.proposal.stage == ProposalStage::None
        && engine_state.sync.target == NO_REPLICA
        && engine_state.snapshot_stage == 0;
    if engine_state.phase == Phase::Active
        && state.ghost.remaining(Budget::Switchover) > 0
        && quiet
        && !engine_state.flush.in_flight
    {
        steps.push(Step::SwitchBegin { engine });
    }
    let flushed = engine_state.snapshot_stage == 4 || !model.is_enabled(Rule::SwitchFlush);
    let all = open_replicas(state, engine, engine_state.isr) == engine_state.isr;
    if engine_state.phase == Phase::Stopping
        && flushed
        && !engine_state.flush.in_flight
        && !engine_state.divergent
        && all
        && no_membership_change(engine_state)
    {
        steps.push(Step::SwitchClean { engine });
    }
    let has_epoch_left = usize::from(state.catalogue.epoch) < model.scope.epochs;
    if engine_state.phase == Phase::Closing && has_epoch_left && state.catalogue.epoch == engine_state.epoch {
        steps.push(Step::Switchover { engine });
    }
}

fn no_membership_change(engine_state: &crate::state::Engine) -> bool {
    engine_state.proposal.stage == ProposalStage::None && engine_state.sync.target == NO_REPLICA
}

pub(crate) fn begin(state: &mut State, engine: usize) {
    state.ghost.spend(Budget::Switchover);
    state.engines[engine].phase = Phase::Stopping;
}

pub(crate) fn clean(state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    engine_state.phase = Phase::Closing;
    engine_state.clean = engine_state.isr;
}

/// Ends the old engine and starts its successor under the next epoch.
pub(crate) fn complete(model: &Protocol, state: &mut State, engine: usize) {
    debug_assert!(model.scope.epochs <= state.engines.len());
    crate::catalogue::end(state, engine, Phase::Ended);
    begin_epoch(state, true);
}
