//! Calls for remotes, backups and backup jobs.
//!
//! A call that starts a job returns at once. Poll the job until it has finished. Repeating the call while its job
//! is unfinished returns the same job.

use super::{Call, Method};
use crate::objects::{
    Backup, BackupJob, BackupSpec, HandOver, Remote, RemoteChange, RemoteSpec, RestoreInto, RestoreSpec,
};

/// Identifies a backup.
#[derive(Clone, Copy, Debug)]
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

    pub(crate) fn call(&self, method: Method, action: &[&str]) -> Call<()> {
        self.call_in("backups", method, action)
    }

    fn call_in(&self, collection: &str, method: Method, action: &[&str]) -> Call<()> {
        let path = ["remotes", self.remote, collection, self.volume, self.name];
        let call = Call::new(method, &[&path, action].concat());
        match self.tenant {
            Some(tenant) => call.query("tenant", tenant),
            None => call,
        }
    }
}

/// Creates a remote.
pub fn create_remote(spec: &RemoteSpec) -> Call<Remote> {
    Call::new(Method::POST, &["remotes"]).body(spec).returning()
}

/// Changes a remote.
pub fn change_remote(name: &str, change: &RemoteChange) -> Call<Remote> {
    Call::new(Method::PATCH, &["remotes", name])
        .body(change)
        .returning()
}

/// Gives a tenant the backups of an earlier tenant of its name.
pub fn hand_over_backups(remote: &str, request: &HandOver) -> Call<Remote> {
    Call::new(Method::POST, &["remotes", remote, "hand-over"])
        .body(request)
        .returning()
}

/// Removes a remote from the cluster. Its backups are kept.
pub fn delete_remote(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["remotes", name])
}

/// Starts to back up a snapshot, which is taken if it does not exist.
pub fn create_backup(remote: &str, spec: &BackupSpec) -> Call<BackupJob> {
    Call::new(Method::POST, &["remotes", remote, "backups"])
        .body(spec)
        .returning()
}

/// Starts to restore a backup to a new volume. If the job fails, the volume is deleted.
pub fn restore_backup(backup: BackupRef<'_>, spec: &RestoreSpec) -> Call<BackupJob> {
    backup.call(Method::POST, &["restore"]).body(spec).returning()
}

/// Starts to restore a backup into an existing, detached volume. A snapshot keeps its previous content.
pub fn restore_backup_into(backup: BackupRef<'_>, volume: &str) -> Call<BackupJob> {
    let volume = volume.to_owned();
    backup
        .call(Method::POST, &["restore-into"])
        .body(&RestoreInto { volume })
        .returning()
}

/// Starts to check every chunk of a backup. The job fails if one is damaged.
pub fn verify_backup(backup: BackupRef<'_>) -> Call<BackupJob> {
    backup.call(Method::POST, &["verify"]).returning()
}

/// Moves a backup to the trash, or starts to remove it.
pub fn delete_backup(backup: BackupRef<'_>) -> Call<BackupJob> {
    backup.call(Method::DELETE, &[]).returning()
}

/// Takes a backup out of the trash.
pub fn undelete_backup(backup: BackupRef<'_>) -> Call<Backup> {
    backup.call_in("trash", Method::POST, &["undelete"]).returning()
}

/// Starts to remove a backup in the trash from its remote.
pub fn purge_backup(backup: BackupRef<'_>) -> Call<BackupJob> {
    backup.call_in("trash", Method::DELETE, &[]).returning()
}

/// Cancels a backup job. A finished job is returned unchanged.
pub fn cancel_backup_job(id: &str) -> Call<BackupJob> {
    Call::new(Method::DELETE, &["backup-jobs", id]).returning()
}
