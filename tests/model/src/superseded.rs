//! State reduction for superseded engines. Clears the fields that such an engine can never use again, so that
//! states that differ only in those fields are merged. The reduction must not remove any possible behaviour.

use crate::catalogue::end;
use crate::protocol::is_live;
use crate::state::{Flush, OpKind, Phase, ProposalStage, REPLICAS, State, bit};

pub(crate) fn reduce(state: &mut State) {
    for engine in 0..state.engines.len() {
        let engine_state = &state.engines[engine];
        if is_live(engine_state) && engine_state.epoch < state.catalogue.epoch {
            reduce_engine(state, engine);
        }
    }
}

fn reduce_engine(state: &mut State, engine: usize) {
    let epoch = state.engines[engine].epoch;
    // The replicas that have fenced this engine permanently.
    let fenced = (0..REPLICAS)
        .filter(|replica| state.replicas[*replica].fence > epoch)
        .fold(0, |mask, replica| mask | bit(replica));
    let engine_state = &mut state.engines[engine];
    for replica in (0..REPLICAS).filter(|replica| fenced & bit(*replica) != 0) {
        engine_state.pending_view[replica] = 0;
        engine_state.loss[replica] = 0;
    }
    engine_state.clean &= !fenced;
    engine_state.sync.clear &= !fenced;
    engine_state.unflushed &= !fenced;
    engine_state.reached &= !fenced;
    engine_state.changed &= !fenced;
    engine_state.lost &= !fenced;
    // The reduction below applies only if every in-sync replica has fenced this engine.
    if fenced & engine_state.isr != engine_state.isr {
        return;
    }
    // No request of this engine can reach an in-sync replica now. It can only acknowledge requests that all
    // of them completed earlier.
    let proposal_pending = engine_state.proposal.stage != ProposalStage::None;
    for op in &mut engine_state.ops {
        let can_ack = op.kind == OpKind::Write && !op.acked && op.done & engine_state.isr == engine_state.isr;
        if !can_ack && !proposal_pending {
            *op = crate::state::Op::default();
        }
        op.accepted = op.done;
    }
    if engine_state.flush.done & engine_state.isr != engine_state.isr && !proposal_pending {
        engine_state.flush = Flush::default();
    }
    engine_state.flush.written_since = 0;
    let open = (0..REPLICAS).any(|replica| state.replicas[replica].session == epoch);
    let waits = engine_state.flush.in_flight
        || proposal_pending
        || engine_state.ops.iter().any(|op| op.kind != OpKind::None);
    if !waits && !open {
        end(state, engine, Phase::Ended);
    }
}
