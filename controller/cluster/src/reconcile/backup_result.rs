//! The command that ends a backup job, with what the job has learnt about the backups of its volume.

use sqlx::SqliteConnection;
use stor_backup::BackupName;
use stor_backup::job::{Findings, Summary};
use stor_catalogue::backup::{self, Damage, Job, JobEnd, JobResult};
use stor_catalogue::{Action, schedule, volume};
use stor_decisions::observed::Observations;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use super::backup_retention::prune;

/// Why a job has failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// It failed before it could upload anything.
    NotStarted(String),
    /// An object in the remote is missing or corrupt.
    Damage(String, Findings),
    /// The remote has no space left.
    Full(String),
    /// Any other cause.
    Final(String),
}

impl Failure {
    /// Classifies the failure of a job by what its nodes report.
    pub(super) fn reported(job: &Job, observed: &Observations, reason: String) -> Self {
        let mut summaries = observed
            .backup_job(job.id)
            .flat_map(|(_, status)| serde_json::from_slice(&status.summary));
        match summaries.find(|summary: &Summary| summary.found_damage || summary.is_remote_full) {
            Some(summary) if summary.is_remote_full => Self::Full(reason),
            Some(summary) => Self::Damage(reason, summary.findings),
            None => Self::Final(reason),
        }
    }
}

pub(super) async fn finish(
    conn: &mut SqliteConnection,
    job: &Job,
    result: Result<Summary, Failure>,
) -> sqlx::Result<Action> {
    let discard = matches!(
        result,
        Err(Failure::Damage(..) | Failure::Full(_) | Failure::Final(_))
    );
    let is_remote_full = matches!(result, Err(Failure::Full(_)));
    let found_damage = matches!(result, Err(Failure::Damage(..)));
    let found_rival = result.as_ref().is_ok_and(|summary| summary.rival.is_some());
    let higher_sequence = result.as_ref().ok().and_then(|summary| summary.higher_sequence);
    let (damaged, cleared) = match &result {
        Ok(Summary { findings, .. }) | Err(Failure::Damage(_, findings)) => news(conn, job, findings).await?,
        Err(_) => Default::default(),
    };
    let mut record = None;
    if let (Ok(summary), Some(run)) = (&result, job.task.run())
        && let Some(schedule) = schedule::named(conn, &run.schedule).await?
        && schedule.spec.verify_every > 0
    {
        record.clone_from(&summary.record);
    }
    let (result, prune) = match result {
        Ok(summary) => {
            let result = JobResult {
                read_bytes: summary.read_bytes,
                uploaded_bytes: summary.uploaded_bytes,
                downloaded_bytes: Some(summary.downloaded_bytes),
                unverified: summary.unverified && has_checksums(conn, job).await?,
                ..JobResult::default()
            };
            (result, prune(conn, job, summary).await?)
        }
        Err(
            Failure::NotStarted(reason)
            | Failure::Damage(reason, _)
            | Failure::Full(reason)
            | Failure::Final(reason),
        ) => (JobResult::failed(reason), None),
    };
    Ok(Action::FinishBackupJob(Box::new(JobEnd {
        id: job.id,
        node: job.node.clone(),
        result,
        prune,
        discard,
        is_remote_full,
        found_damage,
        found_rival,
        record,
        damaged,
        cleared,
        higher_sequence,
    })))
}

/// The ID of the volume whose backups a job reads or writes.
fn volume_id(job: &Job) -> Option<Uuid> {
    job.task.description().map(|description| description.volume_id)
}

/// A volume without checksums promises no verification, so its lack is no news.
async fn has_checksums(conn: &mut SqliteConnection, job: &Job) -> sqlx::Result<bool> {
    let Some(id) = volume_id(job) else {
        return Ok(false);
    };
    Ok(volume::volume(conn, VolumeId(id))
        .await?
        .is_some_and(|volume| volume.has_checksums()))
}

/// The backups that are newly damaged, and those whose recorded damage has ended.
async fn news(
    conn: &mut SqliteConnection,
    job: &Job,
    findings: &Findings,
) -> sqlx::Result<(Vec<(BackupName, Uuid)>, Vec<BackupName>)> {
    let mut recorded = backup::damaged(conn, Some(&job.remote)).await?;
    recorded.retain(|one| Some(one.volume_id) == volume_id(job));
    let key = |one: &Damage| (one.backup.clone(), one.snapshot_id);
    let mut damaged = findings.damaged.clone();
    damaged.retain(|found| recorded.iter().all(|one| key(one) != *found));
    recorded.retain(|one| {
        findings.cleared.contains(&key(one))
            || findings
                .existing
                .as_ref()
                .is_some_and(|all| !all.contains(&one.snapshot_id))
    });
    Ok((damaged, recorded.into_iter().map(|one| one.backup).collect()))
}
