//! Human-readable descriptions of traces.

use stateright::Model;

use crate::properties::violation;
use crate::protocol::{Protocol, Step};
use crate::state::{OpKind, Phase, ProposalStage, State, each};

/// Returns the one-letter name of a replica.
fn name(replica: usize) -> char {
    ['A', 'B', 'C'].get(replica).copied().unwrap_or('?')
}

/// Returns the names of the replicas in a mask.
fn names(mask: u8) -> String {
    each(mask).map(name).collect()
}

/// Returns one line for each step, followed by a line that names the violated property.
pub fn lines(model: &Protocol, start: &State, steps: &[Step]) -> Vec<String> {
    let mut state = *start;
    let mut lines = Vec::new();
    for step in steps {
        let mut line = describe(&state, *step);
        if let Some(next) = model.next_state(&state, *step) {
            line.push_str(&describe_effects(&state, &next));
            state = next;
        }
        lines.push(line);
    }
    if let Some(description) = violation(&state) {
        lines.push(format!("-> {description}"));
    }
    lines
}

/// Describes the immediate effects of a step that its own description does not mention.
fn describe_effects(before: &State, after: &State) -> String {
    let mut parts = Vec::new();
    for (old, new) in before.engines.iter().zip(&after.engines) {
        if new.phase == Phase::Failed && old.phase != Phase::Failed {
            parts.push(format!("; e{}: the device fails", old.epoch));
        }
        for (old_op, new_op) in old
            .ops
            .iter()
            .zip(&new.ops)
            .filter(|(old_op, _)| old_op.kind == OpKind::Write && !old_op.acked)
        {
            if new_op.acked || (new_op.kind != OpKind::Write && after.ghost.acked >= old_op.value) {
                parts.push(format!("; v{} is acknowledged", old_op.value));
            }
        }
        if old.flush.in_flight
            && !new.flush.in_flight
            && after.ghost.flushed >= old.flush.covers
            && new.phase == old.phase
        {
            parts.push("; the flush is acknowledged".to_owned());
        }
        if new.proposal.stage == ProposalStage::Committed && old.proposal.stage == ProposalStage::None {
            parts.push("; the change is committed".to_owned());
        }
        if new.divergent && !old.divergent && old.phase == Phase::Active {
            parts.push("; the dirty region is now marked divergent".to_owned());
        }
    }
    parts.concat()
}

/// Describes a step, given the state before it.
pub fn describe(state: &State, step: Step) -> String {
    match step {
        Step::Attach { inherited } => {
            let client = if inherited {
                "the same client"
            } else {
                "a new client"
            };
            format!("e{} starts for {client}", state.catalogue.epoch + 1)
        }
        Step::Restore => "the catalogue is restored to its initial state; all engines stop".to_owned(),
        Step::DiskDone { replica, slot } => {
            let pending = state.replicas[replica].disk[slot];
            let copy = if pending.copy { "the copy of v" } else { "v" };
            let suffix = if pending.orphan {
                ", after its connection was closed"
            } else {
                ""
            };
            format!(
                "{}: {copy}{} from e{} is written to disk{suffix}",
                name(replica),
                pending.value,
                pending.epoch
            )
        }
        Step::Power { replica, value } => {
            let previous = state.replicas[replica].value;
            format!(
                "{}: power loss, the block goes from v{previous} to v{value}",
                name(replica)
            )
        }
        Step::Restart { replica } => format!("{}: the process restarts", name(replica)),
        _ => describe_engine_step(state, step),
    }
}

fn describe_engine_step(state: &State, step: Step) -> String {
    let (engine, text) = match step {
        Step::Promise { engine, replica } => (engine, format!("{} promises", name(replica))),
        Step::DetectLoss { engine, replica } => (
            engine,
            format!("{} detects that it lost its cache", name(replica)),
        ),
        Step::Fence { engine, replica } => (engine, format!("{} stores the fence", name(replica))),
        Step::Activate { engine, source } => {
            let divergent = each(state.engines[engine].isr).any(|member| state.replicas[member].dirty);
            let source = if divergent {
                format!(", with repair source {}", name(source.into()))
            } else {
                String::new()
            };
            (engine, format!("starts serving{source}"))
        }
        Step::LeaseEnds { engine, replica } => (engine, format!("its lease from {} expires", name(replica))),
        Step::StoreView { engine, replica } => {
            let suffix = if state.engines[engine].pending_view[replica] == 2 {
                " and is marked authoritative"
            } else {
                ""
            };
            (engine, format!("{} stores the view{suffix}", name(replica)))
        }
        Step::Break { engine, replica } => (engine, format!("its connection to {} breaks", name(replica))),
        Step::Remove { engine, replicas } => (engine, format!("proposes to remove {}", names(replicas))),
        Step::Learn { engine } => (engine, describe_outcome(state, engine)),
        Step::Repair { engine, source } => {
            let value = state.replicas[source].value;
            (engine, format!("repairs from {}: v{value}", name(source)))
        }
        Step::SwitchBegin { engine } => (engine, "starts a switchover".to_owned()),
        Step::SwitchClean { engine } => (engine, "declares all regions clean".to_owned()),
        Step::Switchover { engine } => (engine, format!("switches over to e{}", state.catalogue.epoch + 1)),
        _ => return describe_io_step(state, step),
    };
    format!("e{}: {text}", state.engines[engine].epoch)
}

fn describe_outcome(state: &State, engine: usize) -> String {
    match state.engines[engine].proposal.stage {
        ProposalStage::Committed => "learns that its proposal was committed".to_owned(),
        ProposalStage::Rejected => "learns that its proposal was rejected, and exits".to_owned(),
        ProposalStage::Pending | ProposalStage::None => "assumes that its proposal was committed".to_owned(),
    }
}

fn describe_io_step(state: &State, step: Step) -> String {
    let (engine, text) = match step {
        Step::Write { engine } => (engine, format!("write v{} starts", state.ghost.next)),
        Step::Accept { engine, op, replica } => {
            let op = state.engines[engine].ops[op];
            let copy = if op.kind == OpKind::Write {
                ""
            } else {
                "the copy of "
            };
            (engine, format!("{} receives {copy}v{}", name(replica), op.value))
        }
        Step::Misroute { engine, op, replica } => {
            let value = state.engines[engine].ops[op].value;
            let text = format!(
                "another replica acknowledges v{value} instead of {}",
                name(replica)
            );
            (engine, text)
        }
        Step::Read { engine, replica } => (
            engine,
            format!(
                "a read returns v{} from {}",
                state.replicas[replica].value,
                name(replica)
            ),
        ),
        Step::Flush { engine } => (engine, "a flush starts".to_owned()),
        Step::FlushAt { engine, replica } => (engine, format!("{} flushes", name(replica))),
        Step::FlushFails { engine, replica } => (engine, format!("the flush fails on {}", name(replica))),
        Step::Clean { engine } => (engine, "declares the region clean".to_owned()),
        Step::CleanAt { engine, replica } => {
            let busy = state.replicas[replica].disk.iter().any(|pending| pending.busy);
            let action = if busy {
                "keeps its dirty bit"
            } else {
                "clears its dirty bit"
            };
            (engine, format!("{} {action}", name(replica)))
        }
        _ => return describe_resync_step(state, step),
    };
    format!("e{}: {text}", state.engines[engine].epoch)
}

fn describe_resync_step(state: &State, step: Step) -> String {
    let target = |engine: usize| name(state.engines[engine].sync.target.into());
    let (engine, text) = match step {
        Step::SyncBegin { engine, target } => {
            let report = if state.replicas[target].dirty {
                "dirty"
            } else {
                "clean"
            };
            (
                engine,
                format!(
                    "starts to resync {}, which reports the region as {report}",
                    name(target)
                ),
            )
        }
        Step::SyncMissed { engine, source } => {
            let map = state.replicas[source].maps[usize::from(state.engines[engine].sync.target)];
            let report = match (map.since, map.missed) {
                (0, _) => "has no out-of-sync map",
                (_, true) => "reports that the target missed the block",
                (_, false) => "reports that the target missed nothing",
            };
            (engine, format!("{} {report}", name(source)))
        }
        Step::SyncTransferMaps { engine, source } => (
            engine,
            format!(
                "{} receives {}'s out-of-sync maps for other replicas",
                target(engine),
                name(source)
            ),
        ),
        Step::SyncCopy { engine, source } => {
            let value = state.replicas[source].value;
            (
                engine,
                format!("copies v{value} from {} to {}", name(source), target(engine)),
            )
        }
        Step::SyncCheckpoint { engine } => (engine, format!("{} flushes the copied data", target(engine))),
        Step::SyncFlushed { engine } => (
            engine,
            format!("learns that {} has flushed the copied data", target(engine)),
        ),
        Step::SyncClearAt { engine, replica } => {
            (engine, format!("{} clears its out-of-sync map", name(replica)))
        }
        Step::SyncJoint { engine } => (
            engine,
            format!("{}'s acknowledgement is required from now on", target(engine)),
        ),
        Step::SyncFlush { engine } => (engine, format!("{} is flushed", target(engine))),
        Step::SyncJoin { engine } => (
            engine,
            format!("{} stores the view as an in-sync replica", target(engine)),
        ),
        Step::SyncPropose { engine } => (engine, format!("proposes to add {}", target(engine))),
        Step::SnapBegin { engine } => (
            engine,
            "a snapshot is requested, new writes are blocked".to_owned(),
        ),
        Step::SnapFlush { engine } => (engine, "the flush for the snapshot starts".to_owned()),
        Step::SnapAt {
            engine,
            replica,
            value,
        } => {
            let value = match state.replicas[replica].snapshot {
                0 => value,
                stored => stored - 1,
            };
            (engine, format!("{} has a snapshot of v{value}", name(replica)))
        }
        Step::SnapReady { engine } => (engine, "the snapshot is ready".to_owned()),
        Step::SnapAbort { engine } => (engine, "the snapshot is aborted".to_owned()),
        _ => return format!("{step:?}"),
    };
    format!("e{}: {text}", state.engines[engine].epoch)
}
