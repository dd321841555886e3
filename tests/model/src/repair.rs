//! Repair of in-sync replicas that may have diverged (R8).

use crate::engine::{has_acked_writes, send_view, settle};
use crate::io::{begin, may_lock};
use crate::protocol::{Protocol, Step, is_open};
use crate::rules::Rule;
use crate::state::{NO_REPLICA, Op, OpKind, Phase, State, bit, each};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    let copying = engine_state.ops.iter().any(|op| op.kind == OpKind::Repair);
    if engine_state.phase != Phase::Active
        || !engine_state.divergent
        || copying
        || !may_lock(model, engine_state, OpKind::Repair)
    {
        return;
    }
    let usable =
        |replica: usize| engine_state.isr & bit(replica) != 0 && has_acked_writes(engine_state, replica);
    let best = each(engine_state.isr)
        .filter(|replica| usable(*replica))
        .map(|replica| engine_state.loss[replica])
        .min();
    for source in each(engine_state.isr) {
        let chosen = engine_state.source != NO_REPLICA && usable(engine_state.source.into());
        let is_eligible = if !model.is_enabled(Rule::Source) {
            true
        } else if chosen {
            usize::from(engine_state.source) == source
        } else {
            usable(source) && Some(engine_state.loss[source]) == best
        };
        if is_eligible && is_open(state, engine, source) {
            steps.push(Step::Repair { engine, source });
        }
    }
}

/// Reads the block from the source and starts copying it to the other in-sync replicas.
pub(crate) fn repair(model: &Protocol, state: &mut State, engine: usize, source: usize) {
    let value = state.replicas[source].value;
    let engine_state = &mut state.engines[engine];
    engine_state.source = u8::try_from(source).unwrap_or(NO_REPLICA);
    if engine_state.loss[source] != 0 {
        send_view(engine_state, source);
    }
    let op = Op {
        kind: OpKind::Repair,
        value,
        awaited: engine_state.isr & !bit(source),
        ..Op::default()
    };
    engine_state.tracked = true;
    begin(engine_state, op);
    settle(model, state, engine);
}
