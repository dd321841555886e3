//! The checksum status of a volume, and the health checks for damaged volumes, snapshots and pools.

use stor_api::objects::{Check, ChecksumState, ChecksumStatus, DamagedSnapshot, Severity};
use stor_catalogue::checksums::{ChecksumPhase, MAX_LOST_SECTORS, format_sectors};
use stor_catalogue::pool::Pool;
use stor_catalogue::snapshot::Snapshot;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::ChecksumMode;

use super::check::check;
use super::inputs::StatusInputs;
use super::volume::percent;
use crate::checksums::{confirmation_obstacle, damage, of_replica, phase, serving_engine};
use crate::observed::Observations;
use crate::verdict::snapshot::judge;
use crate::verdict::{Defect, Verdict, is_failing, needs_repair};

pub(super) fn status(volume: &Volume, observed: &Observations) -> ChecksumStatus {
    let mut status = ChecksumStatus {
        state: match phase(volume, observed) {
            None | Some(ChecksumPhase::Off) => ChecksumState::Off,
            Some(ChecksumPhase::Converting) => ChecksumState::Converting,
            Some(ChecksumPhase::On) => ChecksumState::On,
        },
        ..ChecksumStatus::default()
    };
    let (size, is_converting) = (volume.row.size, status.state == ChecksumState::Converting);
    let replicas = volume
        .row
        .replicas
        .keys()
        .filter_map(|id| of_replica(volume, *id, observed));
    let unconfirmed = replicas
        .filter(|state| state.mode() != ChecksumMode::Off)
        .map(|state| state.unconfirmed_bytes);
    status.unconfirmed_bytes = unconfirmed.max().unwrap_or(if is_converting { size } else { 0 });
    status.percent = is_converting.then(|| percent(size.saturating_sub(status.unconfirmed_bytes), size));
    if is_converting || status.unconfirmed_bytes > 0 {
        status.reason = wait_reason(volume, is_converting, observed);
    }
    status.lost_offsets = damage(volume, observed).lost.into_keys().collect();
    let damaged = volume
        .row
        .in_sync()
        .filter(|id| needs_repair(volume, *id, observed));
    status.damaged_replicas = damaged
        .filter_map(|id| Some(volume.row.replicas.get(&id)?.node.clone()))
        .collect();
    if let Some(scrub) = &volume.scrub {
        (status.repaired_from_last_copy, status.snapshots_repaired) =
            (scrub.last_copy, scrub.repaired_snapshots);
        status.snapshots_unverified = scrub.unverified_snapshots;
    }
    status.snapshots_pending = volume
        .snapshot_checks
        .iter()
        .filter(|check| check.state.pending)
        .count() as u64;
    for check in volume.damaged_snapshots().cloned() {
        let damaged = DamagedSnapshot {
            name: check.name,
            node: check.node,
            sectors: check.state.damaged,
            offsets: check.state.offsets,
        };
        status.damaged_snapshots.push(damaged);
    }
    status
}

fn wait_reason(volume: &Volume, is_converting: bool, observed: &Observations) -> String {
    confirmation_obstacle(volume, observed).unwrap_or_else(|| {
        match serving_engine(volume, observed).map(|engine| engine.disputed_offset) {
            Some(None) => String::new(),
            Some(Some(offset)) => format!("a scrub must repair the sector at offset {offset}"),
            None if is_converting => "its engine has not started yet".to_owned(),
            None => "the next attach or scrub confirms them".to_owned(),
        }
    })
}

/// A progress line for a conversion.
pub(super) fn work(volume: &Volume, observed: &Observations) -> Option<String> {
    (phase(volume, observed) == Some(ChecksumPhase::Converting))
        .then(|| format!("volume {}: checksums {}", volume.name, status(volume, observed)))
}

pub(super) fn checks(inputs: &StatusInputs<'_>) -> Vec<Check> {
    let mut checks: Vec<_> = inputs.pool_rows.iter().filter_map(failing_pool).collect();
    checks.extend(volume_checks(inputs.rows, inputs.observed));
    checks.extend(
        inputs
            .snapshots
            .iter()
            .filter_map(|one| damaged_snapshot(one, inputs.observed)),
    );
    checks
}

pub(super) fn volume_checks(rows: &[Volume], observed: &Observations) -> Vec<Check> {
    // The sectors of a deleted volume cannot be read or overwritten. Its snapshots have their own check.
    let usable = rows.iter().filter(|volume| !volume.deletion_deferred);
    let lost = usable.filter_map(|volume| lost_sectors(volume, observed));
    lost.chain(rows.iter().filter_map(inherited_mismatch)).collect()
}

fn lost_sectors(volume: &Volume, observed: &Observations) -> Option<Check> {
    let (name, lost) = (&volume.name, damage(volume, observed).lost);
    let (first, sectors) = (lost.keys().next()?, format_sectors(lost.len() as u64));
    let more = if lost.len() < MAX_LOST_SECTORS {
        ""
    } else {
        " or more"
    };
    let remedy = format!(
        "list the offsets with storctl volume describe {name}; overwrite them or restore the data, and run storctl \
         volume scrub {name}; or keep the damaged content: storctl volume scrub {name} --accept"
    );
    Some(check(
        "VOLUME_DAMAGED",
        Severity::Error,
        format!("volume {name} has no good copy of {sectors}{more}, starting at offset {first}"),
        format!("volume/{name}"),
        &remedy,
    ))
}

fn inherited_mismatch(volume: &Volume) -> Option<Check> {
    let (name, source) = (&volume.name, volume.damage.inherited_from.as_ref()?);
    Some(check(
        "MISMATCH_INHERITED",
        Severity::Warning,
        format!("volume {name} may hold wrong data: the replicas of its source {source} differ"),
        format!("volume/{name}"),
        &format!("check its data, and then run: storctl volume scrub {name} --acknowledge"),
    ))
}

/// Describes the damage of a snapshot, as the predicate of a sentence.
pub(super) fn snapshot_damage(snapshot: &Snapshot, observed: &Observations) -> Option<String> {
    let mut damaged = judge(snapshot, None, observed);
    damaged.retain(|one| one.verdict == Verdict::Damaged(Defect::Sectors));
    let nodes: Vec<_> = damaged.iter().map(|one| one.copy.node.as_str()).collect();
    match (snapshot.inherited_loss.len() as u64, nodes.is_empty()) {
        (_, false) => Some(format!("damaged on {}", nodes.join(" and "))),
        (0, true) => None,
        (lost, true) => Some(format!(
            "damaged: its volume had lost {} when it was taken",
            format_sectors(lost)
        )),
    }
}

fn damaged_snapshot(snapshot: &Snapshot, observed: &Observations) -> Option<Check> {
    let (damage, name) = (snapshot_damage(snapshot, observed)?, snapshot.full_name());
    let (severity, remedy) = if snapshot.loss().is_some() {
        (
            Severity::Error,
            format!(
                "use another snapshot; unless an offline node has a good copy, delete this one: storctl snapshot delete {name}"
            ),
        )
    } else {
        (
            Severity::Warning,
            "it is repaired automatically while a node with a good copy is online".to_owned(),
        )
    };
    Some(check(
        "SNAPSHOT_DAMAGED",
        severity,
        format!("snapshot {name} is {damage}"),
        format!("snapshot/{name}"),
        &remedy,
    ))
}

#[expect(clippy::disallowed_fields, reason = "the count is only shown")]
fn failing_pool(pool: &Pool) -> Option<Check> {
    if !is_failing(pool) {
        return None;
    }
    let (name, node) = (&pool.spec.name, &pool.spec.node);
    let disks = pool.spec.devices.iter().map(|disk| match disk.serial.as_str() {
        "" => disk.path.clone(),
        serial => format!("{} (serial {serial})", disk.path),
    });
    let disk = disks
        .reduce(|all, disk| format!("{all} or {disk}"))
        .unwrap_or_else(|| format!("the disk under {}", pool.spec.dir));
    let message = format!(
        "pool {name} on {node} has returned wrong data for {} ({} repaired): {disk} may be failing",
        format_sectors(pool.errors.errors),
        pool.errors.repairs
    );
    let remedy = format!(
        "check the disk with smartctl, its cable and the node's memory; before you replace it, run storctl node drain \
         {node}; to keep it: storctl pool clear-errors {name} --node {node}"
    );
    Some(check(
        "POOL_CHECKSUM_ERRORS",
        Severity::Warning,
        message,
        format!("pool/{name}/{node}"),
        &remedy,
    ))
}
