//! Snapshots that are backups: those of a VolumeSnapshotClass with the parameter `remote`.
//!
//! A backup is uploaded from a local snapshot of the same name. Kubernetes never sees that snapshot. The
//! driver keeps it only as the base of the next incremental backup: one for each volume and remote, until the
//! volume is deleted. The driver recognizes its own backups and snapshots by their names, and deletes no
//! others.

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{
    Backup, BackupJob, BackupJobKind, BackupJobState, BackupSpec, Snapshot, SnapshotSpec, SnapshotState,
};
use stor_api::reads;
use stor_client::transport::Transport as _;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::Status;

use super::backup_id::BackupId;
use super::backup_jobs::{progress, subject};
use super::snapshots::{creation_time, to_csi_snapshot};
use super::{Controller, names, parameters};
use crate::fields::{required, signed};
use crate::status_codes::{refusal_status, status};
use crate::wait::Wait;

impl Controller {
    /// The `CreateSnapshot` call for a backup. It returns when the local snapshot is taken. Kubernetes
    /// repeats the call until the result is ready to use.
    pub(super) async fn create_backup(
        &self,
        request: &csi::CreateSnapshotRequest,
        remote: &str,
        until: Instant,
    ) -> Result<csi::Snapshot, Status> {
        let name = names::backup(&request.name)?;
        let volume = required(&request.source_volume_id, "source_volume_id")?;
        if !names::is_volume(volume) {
            return Err(Status::not_found(format!("volume {volume} not found")));
        }
        let id = BackupId {
            remote,
            volume,
            name: &name,
        };
        id.check_length()?;
        let _guard = self.locks.try_lock(format!("snapshot {name}"))?;
        let job = match self.latest_upload(id).await? {
            Some(job) if !job.state.is_finished() => job,
            ended => {
                if let Some(job) = &ended {
                    self.reported_failures.report_once(job)?;
                }
                if let Some(ready) = self.finish_backup(id).await? {
                    return Ok(ready);
                }
                self.start_upload(id, request, until).await?
            }
        };
        self.wait_for_local_snapshot(id, job, until).await
    }

    async fn latest_upload(&self, id: BackupId<'_>) -> Result<Option<BackupJob>, Status> {
        let mut jobs = self.jobs(Some(id.volume)).await?.into_iter();
        Ok(jobs.rfind(|job| job.kind == BackupJobKind::Backup && id.matches(job)))
    }

    /// Starts the job. After a failed job, the new one uploads the same snapshot.
    async fn start_upload(
        &self,
        id: BackupId<'_>,
        request: &csi::CreateSnapshotRequest,
        until: Instant,
    ) -> Result<BackupJob, Status> {
        self.volume(id.volume).await?;
        self.check_name_is_unused(&request.name, id.name, id.volume)
            .await?;
        let spec = BackupSpec::new(id.volume, id.name);
        let rejected = |error: Error| match error {
            Error::NotFound { .. } => Status::invalid_argument(format!(
                "cannot back up volume {} to remote {}: {}; the remote must exist and be granted to tenant {}",
                id.volume,
                id.remote,
                status(&error).message(),
                self.tenant
            )),
            error => refusal_status(&error),
        };
        if parameters::freeze(&request.parameters)? {
            // The job uses an existing snapshot. A job that would be rejected must not leave one behind.
            let check = calls::create_backup(id.remote, &spec).dry_run();
            self.client().send(check).await.map_err(rejected)?;
            let snapshot = SnapshotSpec {
                volume: id.volume.to_owned(),
                name: id.name.to_owned(),
            };
            self.create_snapshots_and_wait(vec![snapshot], true, until)
                .await?;
        }
        self.client()
            .send(calls::create_backup(id.remote, &spec))
            .await
            .map_err(rejected)
    }

    /// Waits until the job has taken its snapshot. The result does not depend on the upload, so that
    /// Kubernetes learns the id and can delete the snapshot even if every upload fails.
    async fn wait_for_local_snapshot(
        &self,
        id: BackupId<'_>,
        mut job: BackupJob,
        until: Instant,
    ) -> Result<csi::Snapshot, Status> {
        let mut wait = Wait::new(until, subject(&job));
        loop {
            if let Some(uploading) = self.unfinished_backup(id).await? {
                return Ok(uploading);
            }
            if job.state == BackupJobState::Failed {
                return Err(self.reported_failures.report(&job));
            }
            if job.state == BackupJobState::Done {
                let ready = self.finish_backup(id).await?;
                return ready.ok_or_else(|| Status::aborted(format!("{id} was deleted; retry later")));
            }
            wait.pause(&progress(&job)).await?;
            job = self.refresh_job(&job).await?;
        }
    }

    /// Describes a backup as not ready to use, if its local snapshot has been taken.
    async fn unfinished_backup(&self, id: BackupId<'_>) -> Result<Option<csi::Snapshot>, Status> {
        match self.find(reads::snapshot(id.volume, id.name)).await? {
            Some(snapshot) if snapshot.state == SnapshotState::Ready => Ok(Some(csi::Snapshot {
                snapshot_id: id.to_string(),
                ready_to_use: false,
                ..to_csi_snapshot(&snapshot)?
            })),
            _ => Ok(None),
        }
    }

    /// If the backup is complete, deletes the local snapshots that it replaces and returns it.
    async fn finish_backup(&self, id: BackupId<'_>) -> Result<Option<csi::Snapshot>, Status> {
        let Some(backup) = self.backup(id).await? else {
            return Ok(None);
        };
        // The backup is usable regardless, and the next backup tries again.
        if let Err(error) = self.prune_local_snapshots(id).await {
            tracing::warn!(
                volume = id.volume,
                error = error.message(),
                "cannot delete the snapshots of earlier backups"
            );
        }
        to_csi_backup(id, &backup).map(Some)
    }

    /// Deletes the local snapshots of the volume's complete backups in this remote, except the newest. A
    /// snapshot without a complete backup stays, because a repeated upload must have the same contents.
    async fn prune_local_snapshots(&self, complete: BackupId<'_>) -> Result<(), Status> {
        let mut uploaded = Vec::new();
        for snapshot in self.local_snapshots(complete.volume).await? {
            let id = BackupId {
                name: &snapshot.name,
                ..complete
            };
            if id == complete || self.describe(id).await?.is_some() {
                let created = creation_time(&snapshot.name, &snapshot.created)?;
                uploaded.push(((created.seconds, created.nanos), id == complete, snapshot.name));
            }
        }
        uploaded.sort();
        uploaded.pop();
        for (_, _, name) in uploaded {
            self.delete(calls::delete_snapshot(complete.volume, &name))
                .await?;
        }
        Ok(())
    }

    /// Lists the snapshots of a volume that the driver took for backups.
    async fn local_snapshots(&self, volume: &str) -> Result<Vec<Snapshot>, Status> {
        let mut all = self.snapshots(Some(volume)).await?;
        all.retain(|snapshot| names::is_backup(&snapshot.name));
        Ok(all)
    }

    /// Deletes the local snapshots of a deleted volume's backups, which would keep its data on disk.
    pub(super) async fn delete_local_snapshots(&self, volume: &str) -> Result<(), Status> {
        for snapshot in self.local_snapshots(volume).await? {
            self.delete(calls::delete_snapshot(volume, &snapshot.name))
                .await?;
        }
        Ok(())
    }

    /// Fetches a backup even if it is unreadable. The backups in a remote that the tenant cannot see are
    /// absent.
    async fn describe(&self, id: BackupId<'_>) -> Result<Option<Backup>, Status> {
        self.find(reads::describe_backup(id.of_tenant(&self.tenant)))
            .await
    }

    /// Fetches a complete backup.
    pub(super) async fn backup(&self, id: BackupId<'_>) -> Result<Option<Backup>, Status> {
        let found = self.describe(id).await?;
        match found.as_ref().and_then(|backup| backup.error.as_ref()) {
            Some(error) => Err(Status::data_loss(format!("cannot read {id}: {error}"))),
            None => Ok(found),
        }
    }

    /// Looks up a backup that is complete or being uploaded. A complete one does not need its volume.
    pub(super) async fn backup_status(&self, id: BackupId<'_>) -> Result<Option<csi::Snapshot>, Status> {
        let job = self.latest_upload(id).await?;
        if job.is_some_and(|job| !job.state.is_finished()) {
            return self.unfinished_backup(id).await;
        }
        let found = self.backup(id).await?;
        found.map(|backup| to_csi_backup(id, &backup)).transpose()
    }

    /// The `DeleteSnapshot` call for a backup. A backup that a schedule or a user made is only released.
    pub(super) async fn delete_backup(&self, id: BackupId<'_>, until: Instant) -> Result<(), Status> {
        if !names::is_backup(id.name) {
            tracing::info!(backup = %id, "keeping a backup that the driver did not create");
            return Ok(());
        }
        let _guard = self.locks.try_lock(format!("snapshot {}", id.name))?;
        if let Some(job) = self.latest_upload(id).await? {
            self.cancel_job(&job).await?;
        }
        // The snapshot goes first, so that an unreachable remote does not keep its space in use.
        self.delete(calls::delete_snapshot(id.volume, id.name)).await?;
        if self.describe(id).await?.is_none() {
            return Ok(());
        }
        match self
            .find(calls::delete_backup(id.of_tenant(&self.tenant)))
            .await?
        {
            Some(job) => self.wait_for_job(job, until).await,
            None => Ok(()),
        }
    }
}

/// Fails while one of the jobs uploads a backup of `volume` for the driver. If the volume were deleted now, no
/// later call would be certain to delete the job's snapshot.
pub(super) fn check_no_upload(jobs: &[BackupJob], volume: &str) -> Result<(), Status> {
    let upload = jobs.iter().find(|job| {
        job.kind == BackupJobKind::Backup
            && !job.state.is_finished()
            && job.volume == volume
            && names::is_backup(&job.name)
    });
    upload.map_or(Ok(()), |job| {
        Err(Status::aborted(format!(
            "volume {volume} is in use by {}: {}; retry later, or delete the VolumeSnapshot",
            subject(job),
            progress(job)
        )))
    })
}

fn to_csi_backup(id: BackupId<'_>, backup: &Backup) -> Result<csi::Snapshot, Status> {
    Ok(csi::Snapshot {
        size_bytes: signed(backup.size_bytes),
        snapshot_id: id.to_string(),
        source_volume_id: id.volume.to_owned(),
        creation_time: Some(creation_time(id.name, &backup.created)?),
        ready_to_use: true,
        group_snapshot_id: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_upload_of_the_driver_delays_volume_deletion() {
        let upload = BackupJob {
            volume: "a".to_owned(),
            name: names::backup("snapshot-1").unwrap(),
            ..BackupJob::default()
        };
        let check = |change: fn(&mut BackupJob)| {
            let mut job = upload.clone();
            change(&mut job);
            check_no_upload(&[job], "a")
        };
        assert_eq!(check(|_| ()).unwrap_err().code(), tonic::Code::Aborted);
        check(|job| job.state = BackupJobState::Failed).unwrap();
        check(|job| job.kind = BackupJobKind::Restore).unwrap();
        check(|job| job.volume = "b".to_owned()).unwrap();
        check(|job| job.name = "nightly-1".to_owned()).unwrap();
    }
}
