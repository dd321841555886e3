//! The leader's part in freezing file systems for snapshots: what it asks of the nodes, and what it concludes
//! from their reports. See `docs/dev/snapshots.md`.

use stor_api::name::TransportKind;
use stor_api::objects::SnapshotFreeze;
use stor_catalogue::snapshot::{FreezePhase, Snapshot, SnapshotPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{Freeze, FreezeProgress, FreezeStep};
use stor_replication::ids::SnapshotId;

use crate::observed::Observations;

/// The nodes that can have the volume mounted for writing.
fn nodes(volume: &Volume) -> impl Iterator<Item = &str> {
    let primary = volume.row.owner.as_ref().zip(volume.attachment.as_ref());
    let writable = primary.into_iter().chain(&volume.secondaries).filter(|(_, one)| {
        !one.read_only && TransportKind::from_name(&one.transport).is_none_or(TransportKind::is_block_device)
    });
    writable.map(|(node, _)| node.as_str())
}

/// What `node` must do for the snapshot that is being taken.
pub fn request(snapshot: &Snapshot, volume: &Volume, node: &str) -> Option<Freeze> {
    let step = match snapshot.freeze? {
        FreezePhase::Requested => FreezeStep::Start,
        FreezePhase::Held if snapshot.phase == SnapshotPhase::Creating => FreezeStep::Hold,
        FreezePhase::Held => FreezeStep::Thaw,
        FreezePhase::Confirmed | FreezePhase::Skipped => return None,
    };
    nodes(volume).any(|one| one == node).then(|| Freeze {
        snapshot_id: snapshot.id.to_string(),
        step: step.into(),
    })
}

/// Returns the phases to record for a snapshot group, or the reason why the group fails.
pub fn advance(
    group: &[&Snapshot],
    volumes: &[Volume],
    observed: &Observations,
) -> Result<Vec<(SnapshotId, FreezePhase)>, String> {
    let (mut phases, mut is_freezing) = (Vec::new(), false);
    for snapshot in group {
        let next = next_phase(snapshot, volumes, observed)?;
        is_freezing |= snapshot.awaits_freeze() && next.is_none();
        phases.extend(next.map(|next| (snapshot.id, next)));
    }
    // An engine that started early would use up its pause waiting for the slowest freeze.
    Ok(if is_freezing { Vec::new() } else { phases })
}

/// The reason for a group's timeout, if it waits for a node to freeze or thaw.
pub fn timeout_reason(group: &[&Snapshot], volumes: &[Volume], observed: &Observations) -> Option<String> {
    let late = group.iter().find(|one| {
        let waits = one.awaits_freeze() || one.phase == SnapshotPhase::Taken && one.is_being_taken();
        waits && next_phase(one, volumes, observed) == Ok(None)
    })?;
    Some(format!(
        "the freeze of volume {} was not confirmed in time; check that its node is online and that it serves I/O",
        late.volume_name
    ))
}

fn next_phase(
    snapshot: &Snapshot,
    volumes: &[Volume],
    observed: &Observations,
) -> Result<Option<FreezePhase>, String> {
    let (goal, next) = match snapshot.freeze {
        Some(FreezePhase::Requested) => (FreezeProgress::Frozen, FreezePhase::Held),
        Some(FreezePhase::Held) => (FreezeProgress::Thawed, FreezePhase::Confirmed),
        Some(FreezePhase::Confirmed | FreezePhase::Skipped) | None => return Ok(None),
    };
    let Some(volume) = volumes.iter().find(|one| one.row.volume == snapshot.volume) else {
        return Ok(None);
    };
    let (id, name) = (snapshot.id.to_string(), &volume.name);
    let mut progress = Vec::new();
    for node in nodes(volume) {
        let mut reports = observed
            .node(node)
            .into_iter()
            .flat_map(|one| &one.node_state.freezes);
        match reports.find(|one| one.snapshot_id == id) {
            Some(report) if report.progress() == FreezeProgress::Failed => {
                // The text enters the catalogue, and can come from a tenant's node.
                return Err(format!(
                    "the freeze of volume {name} on node {node} failed: {:.400}",
                    report.error
                ));
            }
            Some(report) => progress.push(report.progress()),
            None => progress.push(FreezeProgress::Starting),
        }
    }
    progress.retain(|one| *one != FreezeProgress::NotMounted);
    if !progress.is_empty() {
        Ok(progress.iter().all(|one| *one == goal).then_some(next))
    } else if snapshot.awaits_freeze() {
        Ok(Some(FreezePhase::Skipped))
    } else {
        Err(format!(
            "volume {name} was detached while it was frozen; create the snapshot again"
        ))
    }
}

/// The result of a snapshot's freeze, for the API.
pub fn result(snapshot: &Snapshot) -> Option<SnapshotFreeze> {
    Some(match (snapshot.phase, snapshot.freeze?) {
        (SnapshotPhase::Ready, FreezePhase::Confirmed) => SnapshotFreeze::Frozen,
        (SnapshotPhase::Ready, FreezePhase::Skipped) => SnapshotFreeze::Skipped,
        _ => SnapshotFreeze::Requested,
    })
}
