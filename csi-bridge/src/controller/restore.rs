//! Volumes that are restored from backups. `CreateVolume` returns when the volume serves, and its job goes on
//! filling it. A repeated call finds that job.

use stor_api::objects::{BackupJob, BackupJobKind, BackupJobState, RestoreSpec, VolumeState};
use stor_api::{calls, reads, size};
use stor_client::transport::Transport as _;
use stor_proto::csi;
use tonic::Status;

use super::Controller;
use super::backup_id::BackupId;
use super::parameters::Parameters;
use super::source::check_source;
use super::volume_size::{at_least, bytes};

impl Controller {
    /// Returns the job that restores a backup to the volume `name`, and the minimum size of that volume.
    /// Starts the job if necessary. `spec` builds the request from the sizes of the volume and of the backup.
    pub(super) async fn restore_job(
        &self,
        id: BackupId<'_>,
        name: &str,
        range: Option<&csi::CapacityRange>,
        parameters: &Parameters,
        spec: impl Fn(u64, u64) -> RestoreSpec,
    ) -> Result<(BackupJob, u64), Status> {
        let jobs = self.jobs(None).await?;
        // The remote is not consulted once the volume exists. A final error from it would leak the volume.
        if let Some(job) = latest_restore(&jobs, name).filter(|job| id.matches(job)) {
            if !job.state.is_finished() || self.is_kept(name).await? {
                return Ok((job.clone(), bytes(range, size::MIN_VOLUME)?));
            }
            self.reported_failures.report_once(job)?;
        }
        let backup = self.backup(id).await?.ok_or_else(|| self.backup_not_found(id))?;
        check_source(backup.wrapped_key.is_some(), &backup.properties, parameters)?;
        let bytes = at_least(range, backup.size_bytes)?;
        let spec = spec(bytes, backup.size_bytes);
        let backup = id.of_tenant(&self.tenant);
        Ok((self.send(calls::restore_backup(backup, &spec)).await?, bytes))
    }

    /// The error for a backup that does not exist or is not visible.
    pub(super) fn backup_not_found(&self, id: BackupId<'_>) -> Status {
        Status::not_found(format!(
            "{id} not found; the remote must be granted to tenant {}, and the backup must belong to that \
             tenant: see `storctl backup list --remote {}`",
            self.tenant, id.remote
        ))
    }

    async fn is_kept(&self, name: &str) -> Result<bool, Status> {
        let volume = self.find(reads::volume(name)).await?;
        Ok(volume.is_some_and(|volume| volume.state != VolumeState::Deleting))
    }

    /// Replaces the reason why a restored volume has not been created with that of its job, if that has one.
    pub(super) async fn explain_restore(&self, job: &BackupJob, cause: Status) -> Status {
        match self.refresh_job(job).await {
            Ok(job) if job.state == BackupJobState::Failed => self.reported_failures.report(&job),
            Ok(BackupJob {
                reason: Some(reason), ..
            }) => Status::new(cause.code(), format!("{}: {reason}", cause.message())),
            Ok(_) | Err(_) => cause,
        }
    }
}

/// Returns the latest of the jobs that restores a backup to the volume `target`.
pub(super) fn latest_restore<'a>(jobs: &'a [BackupJob], target: &str) -> Option<&'a BackupJob> {
    jobs.iter()
        .rfind(|job| job.kind == BackupJobKind::Restore && job.target.as_deref() == Some(target))
}
