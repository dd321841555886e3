//! Calls for remotes, backups and backup jobs.
//!
//! A call that starts a job returns at once. Poll [`Client::backup_job`] until the job has finished. Repeating the
//! call while its job is unfinished returns the same job.

use reqwest::Method;
use serde::de::DeserializeOwned;

use super::mutation::{body, segment};
use super::{Client, Error, Filter};
use crate::objects::{
    Backup, BackupJob, BackupSpec, Page, Plan, Remote, RemoteChange, RemoteSpec, RestoreSpec,
};

const REMOTES: &str = "/api/v1/remotes";
const JOBS: &str = "/api/v1/backup-jobs";

/// Identifies a backup.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BackupRef<'a> {
    /// Remote name.
    pub remote: &'a str,
    /// Name of the volume that was backed up.
    pub volume: &'a str,
    /// Backup name.
    pub name: &'a str,
    /// The owner. Needed only if several tenants have a backup with these names.
    pub tenant: Option<&'a str>,
}

impl<'a> BackupRef<'a> {
    /// The backup `volume@name` in `remote`.
    pub fn new(remote: &'a str, volume: &'a str, name: &'a str) -> Self {
        Self {
            remote,
            volume,
            name,
            tenant: None,
        }
    }

    fn path(&self, action: &str) -> String {
        let (volume, name) = (segment(self.volume), segment(self.name));
        let path = format!("{}/{volume}/{name}{action}", backups_path(self.remote));
        match self.tenant {
            Some(tenant) => format!("{path}?tenant={}", segment(tenant)),
            None => path,
        }
    }
}

impl Client {
    /// All remotes that the caller may use.
    pub async fn remotes(&self) -> Result<Vec<Remote>, Error> {
        self.list(REMOTES, &Filter::default()).await
    }

    /// One remote.
    pub async fn remote(&self, name: &str) -> Result<Remote, Error> {
        self.get(&remote_path(name)).await
    }

    /// Creates a remote.
    pub async fn create_remote(&self, spec: &RemoteSpec) -> Result<Remote, Error> {
        self.exchange(Method::POST, REMOTES, body(spec)).await
    }

    /// Dry run of [`Client::create_remote`].
    pub async fn plan_remote(&self, spec: &RemoteSpec) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(REMOTES), body(spec)).await
    }

    /// Changes a remote.
    pub async fn change_remote(&self, name: &str, change: &RemoteChange) -> Result<Remote, Error> {
        self.exchange(Method::PATCH, &remote_path(name), body(change))
            .await
    }

    /// Dry run of [`Client::change_remote`].
    pub async fn plan_remote_change(&self, name: &str, change: &RemoteChange) -> Result<Plan, Error> {
        self.exchange(Method::PATCH, &dry_run(&remote_path(name)), body(change))
            .await
    }

    /// Removes a remote from the cluster. Its backups are kept.
    pub async fn delete_remote(&self, name: &str) -> Result<(), Error> {
        match self.call(&Method::DELETE, &remote_path(name), None).await {
            // An earlier attempt of this call may have deleted the remote.
            Ok(_) | Err(Error::NotFound { retried: true, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Dry run of [`Client::delete_remote`].
    pub async fn plan_remote_deletion(&self, name: &str) -> Result<Plan, Error> {
        self.exchange(Method::DELETE, &dry_run(&remote_path(name)), None)
            .await
    }

    /// All backups in a remote that match the filter's volume and tenant.
    pub async fn backups(&self, remote: &str, filter: &Filter) -> Result<Vec<Backup>, Error> {
        self.list(&backups_path(remote), filter).await
    }

    /// One page of the backups in a remote. `after` is the `next` of the previous page, or empty.
    pub async fn backups_page(&self, remote: &str, after: &str) -> Result<Page<Backup>, Error> {
        self.get(&format!("{}?after={}", backups_path(remote), segment(after)))
            .await
    }

    /// One backup.
    pub async fn describe_backup(&self, backup: BackupRef<'_>) -> Result<Backup, Error> {
        self.get(&backup.path("")).await
    }

    /// Starts to back up a snapshot, which is taken if it does not exist.
    pub async fn create_backup(&self, remote: &str, spec: &BackupSpec) -> Result<BackupJob, Error> {
        self.exchange(Method::POST, &backups_path(remote), body(spec))
            .await
    }

    /// Dry run of [`Client::create_backup`].
    pub async fn plan_backup(&self, remote: &str, spec: &BackupSpec) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(&backups_path(remote)), body(spec))
            .await
    }

    /// Starts to restore a backup to a new volume. If the job fails, the volume is deleted.
    pub async fn restore_backup(
        &self,
        backup: BackupRef<'_>,
        spec: &RestoreSpec,
    ) -> Result<BackupJob, Error> {
        self.exchange(Method::POST, &backup.path("/restore"), body(spec))
            .await
    }

    /// Dry run of [`Client::restore_backup`].
    pub async fn plan_backup_restore(
        &self,
        backup: BackupRef<'_>,
        spec: &RestoreSpec,
    ) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(&backup.path("/restore")), body(spec))
            .await
    }

    /// Starts to check every chunk of a backup. The job fails if one is damaged.
    pub async fn verify_backup(&self, backup: BackupRef<'_>) -> Result<BackupJob, Error> {
        self.exchange(Method::POST, &backup.path("/verify"), None).await
    }

    /// Dry run of [`Client::verify_backup`].
    pub async fn plan_backup_verification(&self, backup: BackupRef<'_>) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(&backup.path("/verify")), None)
            .await
    }

    /// Starts to delete a backup.
    pub async fn delete_backup(&self, backup: BackupRef<'_>) -> Result<BackupJob, Error> {
        self.exchange(Method::DELETE, &backup.path(""), None).await
    }

    /// Dry run of [`Client::delete_backup`].
    pub async fn plan_backup_deletion(&self, backup: BackupRef<'_>) -> Result<Plan, Error> {
        self.exchange(Method::DELETE, &dry_run(&backup.path("")), None)
            .await
    }

    /// The unfinished and the recent backup jobs that match the filter's volume, oldest first.
    pub async fn backup_jobs(&self, filter: &Filter) -> Result<Vec<BackupJob>, Error> {
        self.list(JOBS, filter).await
    }

    /// One backup job.
    pub async fn backup_job(&self, id: &str) -> Result<BackupJob, Error> {
        self.get(&job_path(id)).await
    }

    /// Cancels a backup job. A finished job is returned unchanged.
    pub async fn cancel_backup_job(&self, id: &str) -> Result<BackupJob, Error> {
        self.exchange(Method::DELETE, &job_path(id), None).await
    }

    /// Dry run of [`Client::cancel_backup_job`].
    pub async fn plan_backup_job_cancellation(&self, id: &str) -> Result<Plan, Error> {
        self.exchange(Method::DELETE, &dry_run(&job_path(id)), None).await
    }

    pub(super) async fn exchange<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<T, Error> {
        self.call(&method, path, body).await?.read(path)
    }
}

fn remote_path(name: &str) -> String {
    format!("{REMOTES}/{}", segment(name))
}

fn backups_path(remote: &str) -> String {
    format!("{}/backups", remote_path(remote))
}

fn job_path(id: &str) -> String {
    format!("{JOBS}/{}", segment(id))
}

pub(super) fn dry_run(path: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}dry_run=true")
}
