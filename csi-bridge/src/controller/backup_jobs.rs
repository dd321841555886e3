//! Tracking of the backup jobs that CSI calls start.
//!
//! A job outlives the call that started it, and Kubernetes repeats the call until it succeeds. A job that has
//! failed is therefore handled by two calls: the first reports the reason, and the next starts a new job. One
//! call cannot do both, because its error code would have to say that the operation is still in progress, and
//! Kubernetes does not delete an object in that state.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{BackupJob, BackupJobState};
use stor_api::reads;
use stor_client::transport::Transport as _;
use stor_host::lock;
use tokio::time::Instant;
use tonic::Status;

use super::Controller;
use crate::status_codes::status;
use crate::wait::Wait;

/// Maximum number of reported failures that are remembered.
const MAX_REPORTED_FAILURES: usize = 4096;

/// The IDs of the failed jobs whose reason Kubernetes has received. If one is forgotten, for example in a
/// restart, its failure is reported once more.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportedFailures(Arc<Mutex<VecDeque<String>>>);

impl ReportedFailures {
    /// Records a job. Returns `false` if it was already recorded.
    pub(super) fn insert(&self, job: &BackupJob) -> bool {
        let mut ids = lock(&self.0);
        if ids.contains(&job.id) {
            return false;
        }
        if ids.len() == MAX_REPORTED_FAILURES {
            ids.pop_front();
        }
        ids.push_back(job.id.clone());
        true
    }

    /// Returns the failure of a job that an earlier call started, unless it has been reported.
    pub(super) fn report_once(&self, job: &BackupJob) -> Result<(), Status> {
        if job.state == BackupJobState::Failed && self.insert(job) {
            return Err(failure(job));
        }
        Ok(())
    }

    /// Returns the failure of the job that this call waits for.
    pub(super) fn report(&self, job: &BackupJob) -> Status {
        self.insert(job);
        failure(job)
    }
}

impl Controller {
    /// Lists the tenant's unfinished and recent jobs, oldest first. `volume` selects the jobs for the backups
    /// of one volume.
    pub(super) async fn jobs(&self, volume: Option<&str>) -> Result<Vec<BackupJob>, Status> {
        let filter = Filter {
            volume: volume.map(str::to_owned),
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        self.all(reads::backup_jobs(&filter)).await
    }

    /// Fetches the current state of a job. Every error is retryable, because the job may still be running.
    pub(super) async fn refresh_job(&self, job: &BackupJob) -> Result<BackupJob, Status> {
        let found = self.client().backup_job(&job.id).await;
        found.map_err(|error| Status::unavailable(format!("{}: {}", subject(job), status(&error).message())))
    }

    /// Waits until the job has succeeded.
    pub(super) async fn wait_for_job(&self, mut job: BackupJob, until: Instant) -> Result<(), Status> {
        let mut wait = Wait::new(until, subject(&job));
        while !job.state.is_finished() {
            wait.pause(&progress(&job)).await?;
            job = self.refresh_job(&job).await?;
        }
        if job.state == BackupJobState::Failed {
            return Err(self.reported_failures.report(&job));
        }
        Ok(())
    }

    /// Cancels a job if it is unfinished. The cancellation is not reported as a failure later.
    pub(super) async fn cancel_job(&self, job: &BackupJob) -> Result<(), Status> {
        if job.state.is_finished() {
            return Ok(());
        }
        self.delete(calls::cancel_backup_job(&job.id)).await?;
        self.reported_failures.insert(job);
        Ok(())
    }
}

/// Names a job in a message.
pub(super) fn subject(job: &BackupJob) -> String {
    let kind = job.kind.word();
    format!(
        "{kind} job {} for {}@{} in remote {}",
        job.id, job.volume, job.name, job.remote
    )
}

/// Describes an unfinished job.
pub(super) fn progress(job: &BackupJob) -> String {
    let percent = job.done_bytes.saturating_mul(100).checked_div(job.total_bytes);
    match (&job.reason, percent) {
        (Some(reason), _) => reason.clone(),
        (None, Some(percent)) => format!("{percent}% done"),
        (None, None) => format!("it is {}", job.state.word()),
    }
}

/// The error for a failed job. Its code is final, so that the user can delete the claim or the snapshot.
fn failure(job: &BackupJob) -> Status {
    let reason = job.reason.as_deref().unwrap_or("no reason was recorded");
    Status::internal(format!("{} failed: {reason}", subject(job)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: &str, state: BackupJobState) -> BackupJob {
        BackupJob {
            id: id.to_owned(),
            state,
            ..BackupJob::default()
        }
    }

    #[test]
    fn failure_is_reported_once_with_its_reason() {
        let failures = ReportedFailures::default();
        failures.report_once(&job("1", BackupJobState::Running)).unwrap();
        let mut failed = job("1", BackupJobState::Failed);
        failed.reason = Some("the bucket is full".to_owned());
        let error = failures.report_once(&failed).unwrap_err();
        assert_eq!(error.code(), tonic::Code::Internal);
        assert!(error.message().ends_with("failed: the bucket is full"), "{error}");
        failures.report_once(&failed).unwrap();

        let awaited = job("2", BackupJobState::Failed);
        drop(failures.report(&awaited));
        failures.report_once(&awaited).unwrap();
    }

    #[test]
    fn oldest_failure_is_forgotten_at_the_limit() {
        let failures = ReportedFailures::default();
        let failed = |number: usize| job(&number.to_string(), BackupJobState::Failed);
        assert!((0..=MAX_REPORTED_FAILURES).all(|number| failures.insert(&failed(number))));
        assert!(!failures.insert(&failed(1)));
        assert!(failures.insert(&failed(0)));
    }

    #[test]
    fn progress_prefers_the_reason_to_the_percentage() {
        let mut running = job("1", BackupJobState::Running);
        assert_eq!(progress(&running), "it is running");
        (running.done_bytes, running.total_bytes) = (1, 4);
        assert_eq!(progress(&running), "25% done");
        running.reason = Some("the remote is throttling".to_owned());
        assert_eq!(progress(&running), "the remote is throttling");
    }
}
