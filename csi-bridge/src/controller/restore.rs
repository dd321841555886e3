//! Volumes that are restored from backups. A restore usually takes longer than one `CreateVolume` call, so
//! each call continues to wait for the job of the previous one.

use stor_api::objects::{BackupJob, BackupJobKind, BackupJobState, RestoreSpec};
use stor_api::{calls, size};
use stor_proto::csi;
use tonic::{Code, Status};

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
            self.reported_failures.report_once(job)?;
            if !job.state.is_finished() || job.state == BackupJobState::Done && self.exists(name).await? {
                return Ok((job.clone(), bytes(range, size::MIN_VOLUME)?));
            }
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

    async fn exists(&self, volume: &str) -> Result<bool, Status> {
        match self.volume(volume).await {
            Ok(_) => Ok(true),
            Err(absent) if absent.code() == Code::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Returns the latest of the jobs that restores a backup to the volume `target`.
pub(super) fn latest_restore<'a>(jobs: &'a [BackupJob], target: &str) -> Option<&'a BackupJob> {
    jobs.iter()
        .rfind(|job| job.kind == BackupJobKind::Restore && job.target.as_deref() == Some(target))
}
