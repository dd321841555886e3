//! Pending operations of volumes, and the health checks for those that are overdue. See
//! [`crate::wait_clock`].

mod cause;

use std::time::{Duration, Instant};

use stor_api::objects::{AttachmentState, Check, Severity, VolumeState};
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_proto::satellite::{EngineStatus, ReplicaState};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use super::check::check;
use super::volume::user_attachments;
use crate::observed::Observations;
use crate::verdict::{self, Objection, is_rolled_back};
use crate::wait_clock::{OVERDUE_AFTER, Operation, Overdue, Pending, WaitClock};
use cause::Cause;

/// Updates the wait clock with the pending operations of all volumes and returns the overdue ones.
pub fn scan_waits(clock: &mut WaitClock, rows: &[Volume], observed: &Observations, now: Instant) -> Overdue {
    let all = rows.iter().flat_map(|row| {
        pending(row, observed)
            .into_iter()
            .map(|one| (row.row.volume, one))
    });
    let mut overdue = clock.update(all, now);
    for row in rows {
        let operations = overdue.volumes.get(&row.row.volume).into_iter().flatten();
        for cause in operations.flat_map(|(operation, _)| cause::find(row, operation, observed)) {
            if let Cause::Unreachable { node, .. } | Cause::Stalled { node, .. } = cause {
                overdue.unreachable.insert(node);
            }
        }
    }
    overdue
}

/// Returns the status of the engine that serves the volume.
fn engine<'a>(row: &Volume, observed: &'a Observations) -> Option<&'a EngineStatus> {
    observed.engine(row.row.owner.as_deref()?, row.row.volume, row.row.view.epoch.0)
}

/// Returns the status of the volume's engine on `node`, whether it is the primary or a secondary.
fn engine_on<'a>(row: &Volume, node: &str, observed: &'a Observations) -> Option<&'a EngineStatus> {
    observed.node(node)?.engines.get(&row.row.volume)
}

/// What keeps a replica whose replacement is in sync from being removed.
fn held_move(row: &Volume, id: ReplicaId, observed: &Observations) -> Option<Objection> {
    row.replaced(&row.row).get(&id)?;
    let stays: Vec<_> = row.row.in_sync().filter(|member| *member != id).collect();
    verdict::objection(row, &stays, &[id], observed)
}

fn pending(row: &Volume, observed: &Observations) -> Vec<Pending> {
    let timed = |operation, progress| Pending {
        operation,
        progress,
        waited: Duration::ZERO,
    };
    let report = |id: &ReplicaId| observed.replica(&row.row.replicas.get(id)?.node, row.row.volume, *id);
    match row.phase {
        _ if row.maybe_stale => return Vec::new(),
        VolumePhase::Deleting => return Vec::new(),
        VolumePhase::Creating => {
            let copied = row
                .row
                .replicas
                .keys()
                .filter_map(report)
                .map(|report| report.done_bytes);
            return vec![timed(Operation::Create, copied.fold(0, u64::wrapping_add))];
        }
        VolumePhase::Available => {}
    }
    let mut pending = Vec::new();
    for attachment in user_attachments(row, observed) {
        let engine = engine_on(row, &attachment.node, observed);
        let waited = engine.map_or(Duration::ZERO, |engine| {
            if engine.unresponsive {
                OVERDUE_AFTER
            } else {
                Duration::from_secs(engine.io_wait_seconds.into())
            }
        });
        // A busy volume always has a request in flight, so only the engine can measure how long requests
        // wait.
        if waited >= OVERDUE_AFTER || attachment.state == AttachmentState::Suspended {
            pending.push(Pending {
                waited,
                ..timed(Operation::Io(attachment.node.clone()), 0)
            });
        }
        match attachment.state {
            AttachmentState::Attaching | AttachmentState::Failed => {
                pending.push(timed(Operation::Attach(attachment.node), 0));
            }
            AttachmentState::Detaching => pending.push(timed(Operation::Detach(attachment.node), 0)),
            AttachmentState::Attached | AttachmentState::Suspended | AttachmentState::Unknown => {}
        }
    }
    if row.grow_to.is_some() {
        pending.push(timed(Operation::Resize, row.row.size));
    }
    // An engine copies to one replica at a time and does repairs first, so any copied byte counts as progress
    // for all replicas.
    let engine = engine(row, observed);
    let counters = engine.and_then(|engine| engine.counters.as_ref());
    let copied = counters.map_or(0, |c| c.resynced_bytes.wrapping_add(c.repaired_bytes));
    for (id, member) in &row.row.replicas {
        if held_move(row, *id, observed).is_some() {
            pending.push(timed(Operation::Remove(*id), copied));
            continue;
        }
        // An offline or failed replica is reported immediately by separate health checks.
        let creating = row
            .locations
            .get(id)
            .is_some_and(|location| location.phase == ReplicaPhase::Creating);
        let Some(report) = report(id).filter(|report| creating || report.state() == ReplicaState::Ready)
        else {
            continue;
        };
        let faulty = engine.is_some_and(|engine| engine.faults.iter().any(|fault| fault.replica == id.0))
            || is_rolled_back(row, *id, observed);
        if member.state != SyncState::InSync {
            pending.push(timed(
                Operation::Resync(*id),
                copied.wrapping_add(report.done_bytes),
            ));
        } else if faulty {
            pending.push(timed(Operation::Replica(*id), 0));
        } else if member.pending_removal {
            pending.push(timed(Operation::Remove(*id), copied));
        }
    }
    pending
}

/// An overdue operation and one of its causes.
#[derive(Debug)]
pub(super) struct Wait {
    operation: Operation,
    waited: Duration,
    cause: Cause,
}

/// Returns the volume's operations that are overdue and still pending. Each cause is listed once, with its
/// most urgent operation.
pub(super) fn overdue(row: &Volume, observed: &Observations) -> Vec<Wait> {
    let Some(operations) = observed.overdue.volumes.get(&row.row.volume) else {
        return Vec::new();
    };
    let pending = pending(row, observed);
    let mut waits: Vec<Wait> = Vec::new();
    for (operation, waited) in operations {
        if pending.iter().all(|one| one.operation != *operation) {
            continue;
        }
        for cause in cause::find(row, operation, observed) {
            if waits.iter().all(|wait| wait.cause != cause) {
                waits.push(Wait {
                    operation: operation.clone(),
                    waited: *waited,
                    cause,
                });
            }
        }
    }
    waits
}

impl Wait {
    fn describe(&self, row: &Volume) -> String {
        let node_of = |id: &ReplicaId| row.row.replicas.get(id).map_or("?", |member| &member.node);
        let subject = match &self.operation {
            Operation::Io(node) => format!("I/O on {node}"),
            Operation::Attach(node) => format!("the attach on {node}"),
            Operation::Detach(node) => format!("the detach from {node}"),
            Operation::Create => "the creation".to_owned(),
            Operation::Resize => "the resize".to_owned(),
            Operation::Resync(id) => format!("the resync of the replica on {}", node_of(id)),
            Operation::Remove(id) => format!("the removal of the replica on {}", node_of(id)),
            Operation::Replica(_) => return self.cause.describe(),
        };
        format!(
            "{subject} has waited for {} s: {}",
            self.waited.as_secs(),
            self.cause.describe()
        )
    }

    pub(super) fn remedy(&self, row: &Volume) -> String {
        if let (Operation::Detach(node), Cause::SystemError { .. }) = (&self.operation, &self.cause) {
            return format!(
                "unmount or close the device on {node}, or keep it: storctl volume detach {} --node {node} --cancel",
                row.name
            );
        }
        self.cause.remedy(row, &self.operation)
    }

    /// Returns true if clients cannot use the volume.
    fn is_outage(&self) -> bool {
        matches!(self.operation, Operation::Io(_) | Operation::Attach(_)) || self.all_replicas_rolled_back()
    }

    fn all_replicas_rolled_back(&self) -> bool {
        matches!(self.cause, Cause::RolledBack { all: true, .. })
    }
}

/// Adjusts a volume's state and reason for its overdue operations.
pub(super) fn adjust(
    row: &Volume,
    observed: &Observations,
    (state, reason): (VolumeState, String),
) -> (VolumeState, String) {
    let waits = overdue(row, observed);
    if waits.is_empty() {
        return (state, reason);
    }
    let state = match state {
        VolumeState::Healthy | VolumeState::Degraded if waits.iter().any(Wait::all_replicas_rolled_back) => {
            VolumeState::Failed
        }
        VolumeState::Healthy | VolumeState::Degraded
            if waits
                .iter()
                .any(|wait| matches!(wait.operation, Operation::Io(_))) =>
        {
            VolumeState::Suspended
        }
        VolumeState::Healthy => VolumeState::Degraded,
        other => other,
    };
    // A wait without a typed cause only repeats the reason.
    let descriptions = waits
        .iter()
        .filter(|wait| !wait.cause.repeats(&reason))
        .map(|wait| wait.describe(row));
    let reasons: Vec<String> = Some(reason.clone())
        .filter(|reason| !reason.is_empty())
        .into_iter()
        .chain(descriptions)
        .collect();
    (state, reasons.join("; "))
}

pub(super) fn checks(rows: &[Volume], observed: &Observations) -> Vec<Check> {
    let mut checks = Vec::new();
    for row in rows {
        for wait in overdue(row, observed) {
            checks.push(check(
                wait.cause.code(),
                if wait.is_outage() {
                    Severity::Error
                } else {
                    Severity::Warning
                },
                format!("volume {}: {}", row.name, wait.describe(row)),
                format!("volume/{}", row.name),
                &wait.remedy(row),
            ));
        }
    }
    checks
}
