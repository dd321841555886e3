//! The leader's part in a job that fills a new volume: it records what the nodes report.

use std::time::Duration;

use sqlx::SqliteConnection;
use stor_backup::job::Summary;
use stor_catalogue::Action;
use stor_catalogue::backup::{Job, ReplicasFilled};
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_proto::satellite::{BackupJobState, BackupJobStatus, ReplicaState};
use stor_replication::ids::ReplicaId;

use super::backup_result::{Failure, finish};

fn summary(status: &BackupJobStatus) -> Summary {
    serde_json::from_slice(&status.summary).unwrap_or_default()
}

/// Returns the command for new damage of the source, or else for the replicas that no longer need it.
pub(super) async fn progress(
    conn: &mut SqliteConnection,
    job: &Job,
    volume: &Volume,
    observed: &Observations,
    scrub_rate: u64,
) -> sqlx::Result<Option<Action>> {
    let Some(fill) = &volume.fill else { return Ok(None) };
    let mut reports = observed.backup_job(job.id).map(|(_, status)| status);
    // A node whose job has failed has given up the rest of the data, as those of the previous release do.
    let is_damage =
        |status: &&BackupJobStatus| status.state() == BackupJobState::Running && summary(status).found_damage;
    if let Some(status) = reports.find(is_damage).filter(|_| fill.damage.is_none()) {
        let failure = Failure::Damage(status.error.clone(), summary(status).findings);
        return finish(conn, job, Err(failure)).await.map(Some);
    }
    let downloaded = |id: &ReplicaId| {
        let Some((member, location)) = volume.row.replicas.get(id).zip(volume.locations.get(id)) else {
            return Some(0);
        };
        let status = observed.node(&member.node)?.backup_jobs.get(&job.id)?;
        let report = observed.replica(&member.node, volume.row.volume, *id)?;
        let is_full = status.state() == BackupJobState::Done && report.fills_from.is_empty();
        (is_full && location.phase == ReplicaPhase::Ready).then(|| summary(status).downloaded_bytes)
    };
    let replicas: Vec<_> = fill
        .replicas
        .iter()
        .filter_map(|id| Some((*id, downloaded(id)?)))
        .collect();
    Ok(
        (!replicas.is_empty()).then_some(Action::ReplicasFilled(ReplicasFilled {
            volume: volume.row.volume,
            replicas,
            scrub_rate,
        })),
    )
}

/// Returns what keeps a volume that nobody can use yet from being created, and whether that is final.
pub(super) fn obstacle(
    job: &Job,
    volume: &Volume,
    observed: &Observations,
    node_timeout: Duration,
) -> Option<(String, bool)> {
    let obstacles = volume
        .row
        .in_sync()
        .filter(|_| volume.is_unused())
        .filter_map(|id| {
            volume
                .locations
                .get(&id)
                .filter(|location| location.phase == ReplicaPhase::Creating)?;
            let node = &volume.row.replicas.get(&id)?.node;
            if observed.silence(node) >= node_timeout {
                return Some((format!("node {node} is offline"), true));
            }
            let status = observed.node(node)?.backup_jobs.get(&job.id)?;
            if matches!(
                status.state(),
                BackupJobState::Failed | BackupJobState::FailedLocally
            ) {
                return Some((status.error.clone(), true));
            }
            let replica = observed.replica(node, volume.row.volume, id)?;
            matches!(replica.state(), ReplicaState::Failed | ReplicaState::Missing).then(|| {
                (
                    format!("node {node} cannot create its replica: {}", replica.error),
                    false,
                )
            })
        });
    obstacles.max_by_key(|(_, is_final)| *is_final)
}
