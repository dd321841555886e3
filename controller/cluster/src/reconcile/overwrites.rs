//! The node of a restore into an existing volume. The job runs where the volume's maintenance engine does.

use std::time::Duration;

use sqlx::SqliteConnection;
use stor_backup::job::Overwrite;
use stor_catalogue::snapshot::{self, SnapshotPhase};
use stor_catalogue::volume;
use stor_decisions::observed::Observations;
use stor_proto::satellite::EngineState;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

/// Why a job fails that has waited too long for an engine.
pub(super) const NO_ENGINE: &str = "the volume's engine has not started";

/// Whether the engine to which a running job is bound still has the volume.
pub(super) async fn has_engine(conn: &mut SqliteConnection, task: &Overwrite) -> sqlx::Result<bool> {
    let volume = volume::volume(conn, VolumeId(task.target)).await?;
    Ok(volume.is_some_and(|volume| volume.row.owner.is_some() && volume.row.view.epoch.0 == task.epoch))
}

/// What happens next to a queued job.
pub(super) enum Next {
    Run(String),
    /// It waits for what this names, which has a deadline of its own.
    Wait(&'static str),
    /// It waits for its turn to get an engine.
    Queue,
    /// It waits for what this names, which may never come.
    Blocked(&'static str),
}

/// Returns what happens to a queued job, or the reason why it fails.
pub(super) async fn node(
    conn: &mut SqliteConnection,
    (id, task): (Uuid, &Overwrite),
    observed: &Observations,
    node_timeout: Duration,
) -> sqlx::Result<Result<Next, String>> {
    let Some(volume) = volume::volume(conn, VolumeId(task.target)).await? else {
        return Ok(Err("the volume was deleted".to_owned()));
    };
    // Nothing is overwritten before a snapshot keeps it. A standby that has lost its snapshot needs the update.
    let unwritten = volume
        .restore
        .as_ref()
        .filter(|state| !state.has_written && !volume.standby);
    if let Some((previous, name)) = unwritten.and_then(|state| state.previous.as_ref()) {
        match snapshot::snapshot(conn, *previous).await? {
            Some(one) if one.phase == SnapshotPhase::Ready => {}
            Some(one) if one.is_live() => return Ok(Ok(Next::Wait("the snapshot of the previous content"))),
            other => {
                let reason = other.map_or_default(|one| one.reason);
                return Ok(Err(format!(
                    "nothing was written, because snapshot {name} failed: {reason}"
                )));
            }
        }
    }
    let (row, size) = (&volume.row, task.record.description.size_bytes);
    if volume.grow_to.unwrap_or(row.size) < size {
        return Ok(Err("the resize of the volume was cancelled".to_owned()));
    }
    let members = || row.in_sync().filter_map(|id| row.replicas.get(&id));
    if members().all(|member| observed.silence(&member.node) >= node_timeout) {
        return Ok(Err("the nodes of the volume's replicas are offline".to_owned()));
    }
    if members().all(|member| !observed.online(&member.node)) {
        return Ok(Ok(Next::Wait("a node with a replica of the volume")));
    }
    if row.size < size {
        return Ok(Ok(Next::Blocked(
            "the volume has not grown to the size of the backup",
        )));
    }
    let Some((node, report)) = row
        .owner
        .as_ref()
        .and_then(|node| Some((node, observed.node(node)?)))
    else {
        return Ok(Ok(Next::Queue));
    };
    // The job's own deadline ends the wait for a suspended engine.
    let is_up = observed
        .engine(node, row.volume, row.view.epoch.0)
        .is_some_and(|engine| matches!(engine.state(), EngineState::Serving | EngineState::Suspended));
    let stays = volume.attachment.as_ref().is_some_and(|one| !one.detaching);
    // The report of an earlier attempt would be taken for that of the new one.
    Ok(Ok(if is_up && stays && !report.backup_jobs.contains_key(&id) {
        Next::Run(node.clone())
    } else {
        Next::Blocked(NO_ENGINE)
    }))
}
