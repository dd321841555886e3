//! Model of an engine's view of the in-sync set: removing replicas and adopting the catalogue's decisions.

use crate::catalogue::{decide, end};
use crate::engine::{link_down, send_view, settle, stop_awaiting};
use crate::properties::excuse_removal;
use crate::protocol::{Protocol, Step, is_open, open_replicas};
use crate::replica::end_session;
use crate::rules::Rule;
use crate::state::{Engine, NO_REPLICA, Phase, Proposal, ProposalStage, Resync, State, bit, each};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let has_version_left = state.catalogue.config < model.scope.configs;
    if has_version_left
        && matches!(
            engine_state.phase,
            Phase::Starting | Phase::Active | Phase::Stopping
        )
    {
        for replicas in 1..8 {
            if may_remove(model, state, engine, replicas) {
                steps.push(Step::Remove { engine, replicas });
            }
        }
    }
    let knows = match engine_state.proposal.stage {
        ProposalStage::Committed | ProposalStage::Rejected => true,
        ProposalStage::Pending => !model.is_enabled(Rule::UnknownWaits),
        ProposalStage::None => false,
    };
    if knows {
        steps.push(Step::Learn { engine });
    }
}

fn min_in_sync(model: &Protocol) -> u32 {
    if model.is_enabled(Rule::Minimum) {
        model.scope.minimum.into()
    } else {
        1
    }
}

/// Whether the in-sync set stays at its minimum size without this replica and without those already due for
/// removal (R16).
pub(crate) fn may_lose(model: &Protocol, engine_state: &Engine, replica: usize) -> bool {
    (engine_state.isr & !engine_state.fault & !bit(replica)).count_ones() >= min_in_sync(model)
}

fn may_remove(model: &Protocol, state: &State, engine: usize, replicas: u8) -> bool {
    let engine_state = &state.engines[engine];
    let remaining = engine_state.isr & !replicas;
    let disconnected = engine_state.isr & replicas == replicas && open_replicas(state, engine, replicas) == 0;
    if engine_state.proposal.stage != ProposalStage::None
        || !disconnected
        || remaining.count_ones() < min_in_sync(model)
    {
        return false;
    }
    if engine_state.phase == Phase::Starting
        && (state.catalogue.restored || !grace_over(model, state, engine))
    {
        return false;
    }
    open_replicas(state, engine, remaining) != 0 && has_intact_replica(model, state, engine, remaining)
}

/// Whether one of the remaining replicas is connected and has lost no writes. If all of them have lost
/// writes, the replica to be removed holds the only copy of some data. The engine then waits for it for up to
/// 30 s. That time may already have passed, unless the scope says that the replica always returns in time
/// (R5, R8). With an intact replica, the removal is allowed at any time.
fn has_intact_replica(model: &Protocol, state: &State, engine: usize, remaining: u8) -> bool {
    let is_intact = |replica: usize| state.engines[engine].loss[replica] == 0;
    let waits = model.scope.returns_in_time || each(remaining).any(is_intact);
    let is_starting = state.engines[engine].phase == Phase::Starting;
    !model.is_enabled(if is_starting {
        Rule::StartWait
    } else {
        Rule::LastIntact
    }) || !waits
        || each(open_replicas(state, engine, remaining)).any(is_intact)
}

/// Whether the grace period is over. A new engine waits longer than a lease lasts before it removes a
/// replica, so no older lease remains on a replica that has stored its fence.
fn grace_over(model: &Protocol, state: &State, engine: usize) -> bool {
    let epoch = state.engines[engine].epoch;
    let fenced = |replica: usize| state.replicas[replica].fence >= epoch;
    let held = state.engines[..engine]
        .iter()
        .any(|older| each(older.leased).any(fenced));
    !held || !model.is_enabled(Rule::Grace)
}

pub(crate) fn remove(model: &Protocol, state: &mut State, engine: usize, replicas: u8) {
    let engine_state = &mut state.engines[engine];
    if model.is_enabled(Rule::CommitFirst) {
        engine_state.proposal = Proposal {
            stage: ProposalStage::Pending,
            add: false,
            replicas,
        };
        // Decide in the same step: anything between the proposal and the decision could equally happen before
        // both.
        if model.is_enabled(Rule::UnknownWaits) {
            decide(model, state, engine);
        }
    } else {
        let (isr, since, config) = (
            engine_state.isr & !replicas,
            engine_state.since,
            engine_state.config,
        );
        adopt(model, state, engine, isr, since, config);
        state.engines[engine].awaiting_view = false;
    }
}

/// The engine learns the outcome of its proposal.
pub(crate) fn learn(model: &Protocol, state: &mut State, engine: usize) {
    let engine_state = &mut state.engines[engine];
    let proposal = std::mem::take(&mut engine_state.proposal);
    if proposal.stage == ProposalStage::Rejected {
        // A rejection means that a newer engine owns the row, so this engine exits.
        return end(state, engine, Phase::Ended);
    }
    let (mut isr, mut since, config) = (engine_state.isr, engine_state.since, engine_state.config + 1);
    if proposal.add {
        isr |= proposal.replicas;
    } else {
        isr &= !proposal.replicas;
    }
    for replica in each(proposal.replicas) {
        since[replica] = if proposal.add { 0 } else { config };
    }
    adopt(model, state, engine, isr, since, config);
    excuse_removal(model, state);
}

fn adopt(model: &Protocol, state: &mut State, engine: usize, isr: u8, since: [u8; 3], config: u8) {
    let engine_state = &mut state.engines[engine];
    let (removed, added) = (engine_state.isr & !isr, isr & !engine_state.isr);
    engine_state.awaiting_view |= removed != 0;
    (engine_state.isr, engine_state.since, engine_state.config) = (isr, since, config);
    for replica in each(isr) {
        if is_open(state, engine, replica) {
            send_view(&mut state.engines[engine], replica);
        }
    }
    for replica in each(removed) {
        on_removed(model, state, engine, replica);
    }
    for replica in each(added) {
        let dirty = state.replicas[replica].dirty;
        let engine_state = &mut state.engines[engine];
        engine_state.covered = false;
        engine_state.flush.touched = engine_state.flush.in_flight;
        engine_state.tracked |= dirty;
        engine_state.sync = Resync::default();
        // A starting engine opens it again, as an in-sync replica.
        if engine_state.phase == Phase::Starting && is_open(state, engine, replica) {
            end_session(&mut state.replicas[replica]);
            link_down(model, state, engine, replica);
        }
    }
    settle(model, state, engine);
}

/// Handles the removal of a replica from the in-sync set. The engine stops waiting for it, and it needs a
/// resync to rejoin.
fn on_removed(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let open = is_open(state, engine, replica);
    if open {
        end_session(&mut state.replicas[replica]);
    }
    let engine_state = &mut state.engines[engine];
    if usize::from(engine_state.source) == replica {
        engine_state.source = NO_REPLICA;
    }
    engine_state.fault &= !bit(replica);
    engine_state.snapped &= !bit(replica);
    stop_awaiting(engine_state, replica);
    link_down(model, state, engine, replica);
}
