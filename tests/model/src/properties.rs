//! Safety properties, and the ghost state that records what clients have observed.

use crate::protocol::Protocol;
use crate::state::{Budget, Ghost, State, Violation, bit, each};

/// Whether this client may read an older value than earlier clients observed, because every replica that held
/// the newer value lost power or was removed.
fn is_excused(ghost: &Ghost, client: u8) -> bool {
    ghost.excused && ghost.last_observer < client
}

/// Returns the property that is violated if this engine's client reads `value`.
pub(crate) fn read_violation(state: &State, engine: usize, value: u8) -> Violation {
    let ghost = &state.ghost;
    let client = state.engines[engine].client;
    if value < ghost.flushed {
        Violation::FlushedLost
    } else if is_excused(ghost, client) {
        Violation::None
    } else if value < ghost.acked {
        Violation::AckedLost
    } else if value < ghost.max_read {
        Violation::NonMonotonicRead
    } else {
        Violation::None
    }
}

/// Returns the value that a flush starting now must make durable.
pub(crate) fn known_written(state: &State, engine: usize) -> u8 {
    let ghost = &state.ghost;
    if is_excused(ghost, state.engines[engine].client) {
        ghost.flushed
    } else {
        ghost.floor()
    }
}

/// Records that this engine has responded to its client.
fn record_response(state: &mut State, engine: usize) {
    let (epoch, client) = (state.engines[engine].epoch, state.engines[engine].client);
    let ghost = &mut state.ghost;
    if is_excused(ghost, client) {
        ghost.excused = false;
        ghost.acked = ghost.flushed;
        ghost.max_read = ghost.flushed;
    }
    ghost.max_epoch = ghost.max_epoch.max(epoch);
    ghost.last_observer = ghost.last_observer.max(client);
}

/// Records an acknowledged write. A superseded engine may still acknowledge a write that all its replicas
/// completed earlier. If a power loss has happened since, the acknowledgement is treated as if it came first.
pub(crate) fn record_ack(model: &Protocol, state: &mut State, engine: usize, value: u8) {
    let superseded = state.engines[engine].epoch < state.catalogue.epoch;
    let held = each(state.catalogue.isr).any(|replica| state.replicas[replica].value >= value);
    if superseded && !held && power_was_cut(model, state) {
        return;
    }
    record_response(state, engine);
    if value > state.ghost.floor() {
        // An earlier loss does not excuse the loss of this write.
        state.ghost.excused = false;
    }
    state.ghost.acked = state.ghost.acked.max(value);
    // A replica may have lost the write between its own acknowledgement and the one to the client.
    excuse(model, state);
}

/// Records a completed read.
pub(crate) fn record_read(state: &mut State, engine: usize, value: u8) {
    record_response(state, engine);
    state.ghost.max_read = state.ghost.max_read.max(value);
}

fn power_was_cut(model: &Protocol, state: &State) -> bool {
    state.ghost.remaining(Budget::Power) < model.scope.budgets[Budget::Power as usize]
}

/// Called after a power loss or a removal. Allows a newer client to read an older value if no in-sync replica
/// holds the observed value and has kept power since it received it. Without a power loss, no loss is
/// excused.
pub(crate) fn excuse(model: &Protocol, state: &mut State) {
    let floor = state.ghost.floor();
    let holds = |replica: usize| {
        let replica_state = &state.replicas[replica];
        replica_state.value >= floor && replica_state.kept_power
    };
    let lost = floor > state.ghost.flushed && !each(state.catalogue.isr).any(holds);
    if lost && power_was_cut(model, state) {
        state.ghost.excused = true;
    }
}

/// Called after a removal. The engine may have timed out waiting for the only replica that held the value.
pub(crate) fn excuse_removal(model: &Protocol, state: &mut State) {
    if !model.scope.returns_in_time {
        excuse(model, state);
    }
}

/// Whether two in-sync replicas differ although both consider the region clean.
pub(crate) fn members_differ(state: &State) -> bool {
    let mut clean = each(state.catalogue.isr).filter(|replica| !state.replicas[*replica].dirty);
    let first = clean.next();
    first.is_some_and(|first| clean.any(|other| state.replicas[other].value != state.replicas[first].value))
        && !state.catalogue.restored
}

/// Whether an in-sync replica's disk lacks a write that an acknowledged flush covered.
pub(crate) fn flushed_is_missing(state: &State) -> bool {
    let oldest_durable = |replica: usize| state.replicas[replica].durable.trailing_zeros();
    let lacks = |replica: usize| oldest_durable(replica) < state.ghost.flushed.into();
    each(state.catalogue.isr).any(lacks) && !state.catalogue.restored
}

/// Whether the replicas of a ready snapshot differ, or lack a write that was acknowledged before the snapshot
/// was requested.
pub(crate) fn snapshots_differ(state: &State) -> bool {
    let mut held = each(state.catalogue.snapshot).map(|replica| state.replicas[replica].snapshot);
    let Some(first) = held.next() else { return false };
    first <= state.ghost.snapshot || held.any(|other| other != first)
}

/// Describes the property that a state violates, if any.
pub fn violation(state: &State) -> Option<&'static str> {
    let description = match state.ghost.violation {
        Violation::FlushedLost => "a flushed write is lost",
        Violation::AckedLost => "an acknowledged write is lost",
        Violation::NonMonotonicRead => "a read returns older data than an earlier read",
        Violation::TwoEpochs => "an older epoch responds after a newer epoch",
        Violation::TooFewReplicas => "a write is acknowledged with fewer replicas than the minimum",
        Violation::None if flushed_is_missing(state) => "a flushed write is not on every in-sync disk",
        Violation::None if members_differ(state) => "in-sync replicas differ in a clean region",
        Violation::None if snapshots_differ(state) => {
            "a ready snapshot differs between replicas or lacks a write"
        }
        Violation::None => return None,
    };
    Some(description)
}

/// Whether a replica is in sync.
pub fn is_member(state: &State, replica: usize) -> bool {
    state.catalogue.isr & bit(replica) != 0
}

#[cfg(test)]
mod tests {
    use stateright::Model;

    use super::{read_violation, record_ack};
    use crate::protocol::Protocol;
    use crate::scope::Scope;
    use crate::state::{Budget, Ghost, Violation};

    /// Returns the ghost state after a superseded engine acknowledges a write that no in-sync replica holds.
    fn ghost_after_ack(power_lost: bool) -> Ghost {
        let model = Protocol::without(*Scope::named("power").unwrap(), &[]);
        let mut state = model.init_states()[0];
        state.catalogue.epoch += 1;
        if power_lost {
            state.ghost.spend(Budget::Power);
        }
        record_ack(&model, &mut state, 0, 1);
        state.ghost
    }

    #[test]
    fn only_power_loss_excuses_acknowledged_write_that_no_replica_holds() {
        assert_eq!(ghost_after_ack(true).acked, 0);
        let ghost = ghost_after_ack(false);
        assert_eq!((ghost.acked, ghost.excused), (1, false));
    }
    #[test]
    fn loss_of_flushed_write_is_never_excused() {
        let model = Protocol::without(*Scope::named("power").unwrap(), &[]);
        let mut state = model.init_states()[0];
        state.ghost = Ghost {
            acked: 2,
            flushed: 1,
            excused: true,
            ..state.ghost
        };
        state.engines[0].client = state.ghost.last_observer + 1;
        assert_eq!(read_violation(&state, 0, 1), Violation::None);
        assert_eq!(read_violation(&state, 0, 0), Violation::FlushedLost);
        state.ghost.excused = false;
        assert_eq!(read_violation(&state, 0, 1), Violation::AckedLost);
    }
}
