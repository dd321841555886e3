//! What the reports of nodes and engines say about the checksums and the damage of a volume.

use stor_catalogue::checksums::{CheckState, ChecksumPhase, Damage, MAX_LOST_SECTORS, SnapshotCheck};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{
    ChecksumMode, EngineState, EngineStatus, ReplicaChecksums, ReplicaState, SnapshotReplicaState,
    SnapshotReplicaStatus,
};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use crate::observed::Observations;

/// Maximum number of offsets that are recorded for a damaged snapshot replica.
const MAX_SNAPSHOT_OFFSETS: usize = 16;

/// The checksum state of a replica, if its node serves it.
pub fn of_replica(volume: &Volume, id: ReplicaId, observed: &Observations) -> Option<ReplicaChecksums> {
    let node = &volume.row.replicas.get(&id)?.node;
    let report = observed
        .replica(node, volume.row.volume, id)
        .filter(|report| report.state() == ReplicaState::Ready)?;
    report.checksums
}

/// The volume's engine, if it is serving and its report is current.
pub fn serving_engine<'a>(volume: &Volume, observed: &'a Observations) -> Option<&'a EngineStatus> {
    let row = &volume.row;
    observed
        .engine(row.owner.as_deref()?, row.volume, row.view.epoch.0)
        .filter(|engine| engine.state() == EngineState::Serving && !engine.unresponsive)
}

/// The volume's setting as its replicas show it. They are ahead of the catalogue after an adoption, and behind it
/// if they come from a snapshot without checksums.
pub fn phase(volume: &Volume, observed: &Observations) -> Option<ChecksumPhase> {
    let mode = |id| of_replica(volume, id, observed).map(|state| state.mode());
    let any_but = |expected| volume.row.in_sync().filter_map(mode).any(|mode| mode != expected);
    let is_complete = || {
        volume
            .row
            .replicas
            .keys()
            .all(|id| mode(*id) == Some(ChecksumMode::On))
    };
    match volume.checksums {
        None | Some(ChecksumPhase::Converting) if any_but(ChecksumMode::Off) => Some(if is_complete() {
            ChecksumPhase::On
        } else {
            ChecksumPhase::Converting
        }),
        Some(ChecksumPhase::On) if any_but(ChecksumMode::On) => Some(ChecksumPhase::Converting),
        recorded => recorded,
    }
}

/// What keeps an engine from confirming regions, with its remedy.
pub fn confirmation_obstacle(volume: &Volume, observed: &Observations) -> Option<String> {
    for (id, member) in &volume.row.replicas {
        let node = &member.node;
        if member.state != SyncState::InSync || of_replica(volume, *id, observed).is_none() {
            return Some(format!("the replica on node {node} is offline or out of sync"));
        }
    }
    let lacks_table =
        |id| of_replica(volume, id, observed).is_some_and(|state| state.mode() == ChecksumMode::Off);
    if let Some((id, member)) = volume.row.replicas.iter().find(|(id, _)| lacks_table(**id)) {
        let error = &observed
            .replica(&member.node, volume.row.volume, *id)?
            .checksum_error;
        if !error.is_empty() {
            return Some(format!("node {} {error}", member.node));
        }
        return Some(format!(
            "node {} has not created its table yet; if this lasts, check its pool and its log",
            member.node
        ));
    }
    Some(format!("its replicas {}", volume.describe_mismatches()?))
}

/// The lost sectors that the volume's engine lists. The list is limited here, because a tenant may control the node.
pub fn engine_list<'a>(volume: &Volume, observed: &'a Observations) -> Option<&'a [u64]> {
    let engine = serving_engine(volume, observed).filter(|_| volume.has_checksums())?;
    Some(
        engine
            .lost_offsets
            .get(..MAX_LOST_SECTORS)
            .unwrap_or(&engine.lost_offsets),
    )
}

/// The recorded damage of a volume, updated by the report of its engine.
pub fn damage(volume: &Volume, observed: &Observations) -> Damage {
    let mut damage = volume.damage.clone();
    if let Some(offsets) = engine_list(volume, observed) {
        damage.apply_engine_list(volume.row.view.epoch.0, offsets, volume.scrub_run());
    }
    damage
}

/// The state to record for a snapshot replica. `check` is its present record. A satellite ends every
/// check, also of a snapshot replica without a table.
#[expect(clippy::disallowed_fields, reason = "it is recorded for the verdicts")]
pub fn snapshot_state(check: Option<&SnapshotCheck>, report: &SnapshotReplicaStatus) -> CheckState {
    let mut state = check.map_or_default(|check| check.state.clone());
    let is_present = report.state() == SnapshotReplicaState::Present;
    let is_verified = is_present && check.is_some_and(|check| report.verified_run == check.run);
    state.pending = !is_verified && report.state() != SnapshotReplicaState::Failed;
    // A node that has restarted reports no damage until it has read the snapshot replica again.
    if is_verified || report.damaged_sectors > 0 {
        state.damaged = report.damaged_sectors;
        state.offsets = report
            .damaged_offsets
            .iter()
            .take(MAX_SNAPSHOT_OFFSETS)
            .copied()
            .collect();
    }
    state
}
