//! Model of an engine's life cycle: collecting promises, starting to serve, and losing connections.

use crate::catalogue::end;
use crate::membership::may_lose;
use crate::protocol::{Protocol, Step, is_live, is_open, open_replicas};
use crate::replica::{end_session, has_older_lease};
use crate::rules::Rule;
use crate::state::{
    Engine, Flush, NO_REPLICA, Op, OpKind, OutOfSyncMap, Phase, ProposalStage, REPLICAS, Replica, Stage,
    State, UNKNOWN, bit, each,
};
use crate::{io, resync};

pub(crate) fn steps(model: &Protocol, state: &State, engine: usize, steps: &mut Vec<Step>) {
    let engine_state = &state.engines[engine];
    for replica in 0..model.scope.replicas {
        let replica_state = &state.replicas[replica];
        let opens = matches!(
            engine_state.phase,
            Phase::Starting | Phase::Active | Phase::Stopping
        );
        if opens && replica_state.fence < engine_state.epoch {
            steps.push(Step::Fence { engine, replica });
        }
        if opens && may_promise(model, state, engine, replica) {
            steps.push(Step::Promise { engine, replica });
            // Detecting the loss and reporting it are separate steps only if another replica's detection can
            // come between them.
            if !replica_state.cache_intact
                && each(engine_state.isr).any(|other| other != replica && !state.replicas[other].cache_intact)
            {
                steps.push(Step::DetectLoss { engine, replica });
            }
        }
        if engine_state.pending_view[replica] != 0 && is_open(state, engine, replica) {
            steps.push(Step::StoreView { engine, replica });
        }
        // A lease expiry is modelled only if a newer engine is waiting for it.
        if engine_state.leased & bit(replica) != 0 && replica_state.fence > engine_state.epoch {
            steps.push(Step::LeaseEnds { engine, replica });
        }
    }
    let ready = engine_state.proposal.stage == ProposalStage::None
        && open_replicas(state, engine, engine_state.isr) == engine_state.isr;
    if engine_state.phase == Phase::Starting && ready {
        for source in sources_at_start(model, state, engine) {
            steps.push(Step::Activate { engine, source });
        }
    }
}

/// Returns the replicas that may be the repair source for regions that are dirty when the engine starts.
fn sources_at_start(model: &Protocol, state: &State, engine: usize) -> Vec<u8> {
    let engine_state = &state.engines[engine];
    if !each(engine_state.isr).any(|replica| state.replicas[replica].dirty) {
        return vec![NO_REPLICA];
    }
    let best = each(engine_state.isr)
        .map(|replica| engine_state.loss[replica])
        .min();
    each(engine_state.isr)
        .filter(|replica| !model.is_enabled(Rule::Source) || Some(engine_state.loss[*replica]) == best)
        .filter_map(|replica| u8::try_from(replica).ok())
        .collect()
}

/// Stores the fence on a replica. If the replica has nothing to wait for, it promises in the same step.
pub(crate) fn fence(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let (epoch, isr) = (state.engines[engine].epoch, state.engines[engine].isr);
    let replica_state = &mut state.replicas[replica];
    replica_state.fence = epoch;
    replica_state.lease_forgotten = false;
    end_session(replica_state);
    if isr & bit(replica) == 0 {
        clear_membership(replica_state);
    }
    if may_promise(model, state, engine, replica) {
        promise(model, state, engine, replica);
    }
}

/// Makes a replica outside the in-sync set drop its membership claim and its out-of-sync maps (R13).
fn clear_membership(replica: &mut Replica) {
    replica.members = 0;
    replica.maps = Default::default();
}

fn may_promise(model: &Protocol, state: &State, engine: usize, replica: usize) -> bool {
    let engine_state = &state.engines[engine];
    let replica_state = &state.replicas[replica];
    let addition_pending = engine_state.proposal.stage != ProposalStage::None
        && engine_state.proposal.add
        && engine_state.proposal.replicas & bit(replica) != 0
        && engine_state.isr & bit(replica) == 0;
    if replica_state.fence != engine_state.epoch
        || replica_state.session == engine_state.epoch
        || replica_state.failed
        || addition_pending
    {
        return false;
    }
    let waits = |own: bool| {
        if own {
            model.is_enabled(Rule::Reopen)
        } else {
            model.is_enabled(Rule::Drain)
        }
    };
    let drained = replica_state
        .disk
        .iter()
        .all(|pending| !pending.busy || !waits(pending.epoch == engine_state.epoch));
    let leased = model.is_enabled(Rule::LeaseWait)
        && !replica_state.lease_forgotten
        && has_older_lease(state, replica);
    // The engine has already rejected this replica, and the reason still applies.
    let still_rejected = engine_state.fault & bit(replica) != 0 && is_rejected(model, state, engine, replica);
    drained && !leased && !still_rejected
}

/// Whether the engine must reject an in-sync replica in its current state (R9, R11).
fn is_rejected(model: &Protocol, state: &State, engine: usize, replica: usize) -> bool {
    let engine_state = &state.engines[engine];
    if engine_state.isr & bit(replica) == 0 {
        return false;
    }
    let claims_membership =
        state.replicas[replica].members & bit(replica) != 0 || !model.is_enabled(Rule::MemberClaim);
    let no_source =
        !each(engine_state.isr).any(|member| member != replica && has_acked_writes(engine_state, member));
    !claims_membership
        || (cache_lost(model, engine_state, replica) && (may_lose(model, engine_state, replica) || no_source))
}

fn cache_lost(model: &Protocol, engine_state: &Engine, replica: usize) -> bool {
    model.is_enabled(Rule::CacheId)
        && engine_state.changed & engine_state.unflushed & engine_state.isr & bit(replica) != 0
}

/// Whether the replica has every write that was acknowledged to the engine's client.
pub(crate) fn has_acked_writes(engine_state: &Engine, replica: usize) -> bool {
    engine_state.lost & bit(replica) == 0 && (engine_state.loss[replica] == 0 || !engine_state.inherited)
}

/// Whether the replicas may have diverged and one of them may lack acknowledged writes.
pub(crate) fn has_unrepaired_loss(engine_state: &Engine) -> bool {
    engine_state.divergent && each(engine_state.isr).any(|replica| engine_state.loss[replica] != 0)
}

fn serves(engine_state: &Engine) -> bool {
    matches!(engine_state.phase, Phase::Active | Phase::Stopping)
}

/// A replica promises, and the engine processes the state that the replica reports.
pub(crate) fn promise(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let replica_bit = bit(replica);
    if state.replicas[replica].config > state.engines[engine].config && model.is_enabled(Rule::StaleCatalogue)
    {
        return end(state, engine, Phase::Failed);
    }
    detect_loss(model, state, engine, replica);
    let rejected = is_rejected(model, state, engine, replica);
    let engine_state = &mut state.engines[engine];
    let member = engine_state.isr & replica_bit != 0;
    if cache_lost(model, engine_state, replica) {
        engine_state.loss[replica] = UNKNOWN;
        engine_state.lost |= replica_bit;
        if !rejected {
            on_cache_lost(model, engine_state, replica);
        }
    }
    if rejected {
        engine_state.fault |= replica_bit;
        return settle(model, state, engine);
    }
    engine_state.reached |= replica_bit;
    engine_state.changed &= !replica_bit;
    engine_state.fault &= !replica_bit;
    engine_state.leased |= replica_bit;
    let replica_state = &mut state.replicas[replica];
    replica_state.session = engine_state.epoch;
    engine_state.loss[replica] = replica_state.loss_marker;
    if !member {
        clear_membership(replica_state);
        return;
    }
    if serves(engine_state) && replica_state.dirty {
        engine_state.tracked = true;
        engine_state.covered = false;
    }
    // The view is the first message on the new connection.
    send_view(engine_state, replica);
    deliver_view(model, state, engine, replica);
}

/// The replica detects that its cache identity has changed, and stores the lost-write marker before it
/// promises (R8).
pub(crate) fn detect_loss(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let loss_marker = |replica: &Replica| replica.loss_marker;
    let newest = state.replicas.iter().map(loss_marker).max().unwrap_or(0);
    let epoch = state.engines[engine].epoch;
    let replica_state = &mut state.replicas[replica];
    if !replica_state.cache_intact && model.is_enabled(Rule::CacheId) && model.is_enabled(Rule::LossMarker) {
        replica_state.loss_marker = if model.is_enabled(Rule::LossOrder) {
            newest + 1
        } else {
            epoch
        };
    }
    replica_state.cache_intact = true;
}

/// Marks the dirty region as divergent after an in-sync replica has lost its cache (R9).
fn on_cache_lost(model: &Protocol, engine_state: &mut Engine, replica: usize) {
    engine_state.divergent |= engine_state.tracked && model.is_enabled(Rule::Repair);
    engine_state.source = NO_REPLICA;
    let is_unacked = |op: &&mut Op| op.kind == OpKind::Write && !op.acked;
    if model.is_enabled(Rule::ResendWrites) {
        for op in engine_state.ops.iter_mut().filter(is_unacked) {
            op.done &= !bit(replica);
            op.accepted &= !bit(replica);
        }
    }
    for op in engine_state.ops.iter_mut().filter(|op| op.kind == OpKind::Repair) {
        op.stale = model.is_enabled(Rule::DiscardCopies);
    }
    if model.is_enabled(Rule::RestartFlush) {
        engine_state.flush = Flush::default();
        if engine_state.snapshot_stage == 2 {
            engine_state.snapshot_stage = 1;
        }
    }
}

/// Sends the view to an in-sync replica. If the replica's data is authoritative, the message says so.
pub(crate) fn send_view(engine_state: &mut Engine, replica: usize) {
    let authoritative =
        serves(engine_state) && (!engine_state.divergent || usize::from(engine_state.source) == replica);
    engine_state.pending_view[replica] =
        engine_state.pending_view[replica].max(if authoritative { 2 } else { 1 });
    if authoritative {
        engine_state.lost &= !bit(replica);
        engine_state.loss[replica] = 0;
    }
}

/// A replica receives and stores the view, and starts out-of-sync maps for removed replicas (R10).
pub(crate) fn deliver_view(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let engine_state = &mut state.engines[engine];
    let authoritative = engine_state.pending_view[replica] == 2;
    engine_state.pending_view[replica] = 0;
    engine_state.awaiting_view = false;
    let (isr, since, config) = (engine_state.isr, engine_state.since, engine_state.config);
    store_view(
        &mut state.replicas[replica],
        isr,
        since,
        config,
        model.is_enabled(Rule::MapStart),
    );
    if authoritative {
        state.replicas[replica].loss_marker = 0;
    }
    settle(model, state, engine);
}

/// Stores a view. Drops the out-of-sync maps of replicas that have rejoined. The map of a newly removed
/// replica starts as the dirty map.
pub(crate) fn store_view(
    replica_state: &mut Replica,
    isr: u8,
    since: [u8; REPLICAS],
    config: u8,
    from_dirty: bool,
) {
    for (absent, map) in replica_state.maps.iter_mut().enumerate() {
        let is_removed = since[absent] != 0 && isr & bit(absent) == 0;
        if !is_removed || map.since != since[absent] {
            *map = OutOfSyncMap::default();
        }
        if is_removed && replica_state.members & bit(absent) != 0 {
            let missed = map.missed || (replica_state.dirty && from_dirty);
            *map = OutOfSyncMap {
                since: since[absent],
                missed,
                stored: missed,
            };
        }
    }
    replica_state.config = config;
    replica_state.members = isr;
}

pub(crate) fn activate(model: &Protocol, state: &mut State, engine: usize, source: u8) {
    if model.is_enabled(Rule::OriginalEnds) {
        resync::abort_at_start(model, state, engine);
    }
    let engine_state = &mut state.engines[engine];
    if source != NO_REPLICA {
        let is_intact = engine_state.loss[usize::from(source)] == 0;
        if engine_state.inherited && !is_intact && model.is_enabled(Rule::FailDevice) {
            return end(state, engine, Phase::Failed);
        }
        engine_state.divergent = model.is_enabled(Rule::Repair);
        engine_state.source = source;
        engine_state.tracked = true;
        engine_state.covered = false;
        engine_state.unflushed |= engine_state.isr;
    }
    engine_state.phase = Phase::Active;
    if engine_state.divergent && engine_state.loss[usize::from(source)] != 0 {
        send_view(engine_state, source.into());
    }
    settle(model, state, engine);
}

/// Applies the engine's immediate reactions to any event.
pub(crate) fn settle(model: &Protocol, state: &mut State, engine: usize) {
    for op in 0..state.engines[engine].ops.len() {
        io::try_ack_write(model, state, engine, op);
        retire(state, engine, op);
    }
    io::try_ack_flush(model, state, engine);
    let engine_state = &mut state.engines[engine];
    if !is_live(engine_state) {
        return;
    }
    let no_source = !each(engine_state.isr).any(|replica| has_acked_writes(engine_state, replica));
    if engine_state.divergent && engine_state.isr.count_ones() <= 1 && !no_source {
        engine_state.divergent = false;
    }
    let must_fail =
        model.is_enabled(Rule::FailDevice) && serves(engine_state) && engine_state.divergent && no_source;
    if must_fail || (engine_state.isr != 0 && engine_state.fault & engine_state.isr == engine_state.isr) {
        return end(state, engine, Phase::Failed);
    }
    if serves(engine_state) && !engine_state.divergent {
        engine_state.source = NO_REPLICA;
        for replica in each(open_replicas(state, engine, state.engines[engine].isr)) {
            let engine_state = &mut state.engines[engine];
            if engine_state.loss[replica] != 0 {
                send_view(engine_state, replica);
            }
        }
    }
}

/// Retires a request once all awaited replicas have completed it.
fn retire(state: &mut State, engine: usize, op: usize) {
    let engine_state = &mut state.engines[engine];
    let Op {
        kind,
        awaited,
        done,
        acked,
        stale,
        ..
    } = engine_state.ops[op];
    let complete = awaited & !done == 0;
    let finished = match kind {
        OpKind::None => false,
        OpKind::Write => acked && complete,
        OpKind::Repair | OpKind::Resync => complete,
    };
    if !finished {
        return;
    }
    engine_state.ops[op] = Op::default();
    match kind {
        OpKind::Repair => engine_state.divergent &= stale,
        OpKind::Resync => {
            engine_state.sync.needs_copy = false;
            engine_state.sync.copied = true;
        }
        OpKind::None | OpKind::Write => {}
    }
    if kind != OpKind::Resync {
        engine_state.covered = false;
        engine_state.flush.touched = engine_state.flush.in_flight;
    }
}

/// Handles a lost connection. Outstanding requests are resent to an in-sync replica, and dropped for any
/// other replica.
pub(crate) fn link_down(model: &Protocol, state: &mut State, engine: usize, replica: usize) {
    let replica_bit = bit(replica);
    let engine_state = &mut state.engines[engine];
    for op in &mut engine_state.ops {
        op.accepted &= !replica_bit | op.done;
    }
    engine_state.pending_view[replica] = 0;
    engine_state.clean &= !replica_bit;
    engine_state.sync.clear &= !replica_bit;
    if engine_state.isr & replica_bit == 0 {
        if usize::from(engine_state.sync.target) == replica {
            resync::abort(engine_state);
        }
        if engine_state.proposal.stage == ProposalStage::None
            || !engine_state.proposal.add
            || engine_state.proposal.replicas & replica_bit == 0
        {
            stop_awaiting(engine_state, replica);
        }
    } else {
        resync::abort_at_start(model, state, engine);
    }
    settle(model, state, engine);
}

/// Stops waiting for the responses of a replica that is outside the in-sync set.
pub(crate) fn stop_awaiting(engine_state: &mut Engine, replica: usize) {
    for op in &mut engine_state.ops {
        op.awaited &= !bit(replica);
        op.accepted &= !bit(replica);
        op.done &= !bit(replica);
    }
    engine_state.flush.done &= !bit(replica);
}

/// Returns the mask of the replica whose acknowledgement is required although it is not yet in the in-sync
/// set (R3).
pub(crate) fn joining(engine_state: &Engine) -> u8 {
    if engine_state.proposal.stage != ProposalStage::None && engine_state.proposal.add {
        engine_state.proposal.replicas
    } else if engine_state.sync.target != NO_REPLICA && engine_state.sync.stage >= Stage::Joint {
        1 << engine_state.sync.target
    } else {
        0
    }
}
