//! Calls for remotes, backups and backup jobs.
//!
//! A call that starts a job returns at once. Poll the job until it has finished. Repeating the call while its job
//! is unfinished returns the same job.

use super::{Call, Method, delete, patch, post};
use crate::objects::{
    Backup, BackupJob, BackupPin, BackupSpec, HandOver, NbdImport, Page, Remote, RemoteChange, RemoteSpec,
    RestoreInto, RestoreSpec, ViewSpec,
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
        Call::new(method, &[&path, action].concat()).optional("tenant", self.tenant)
    }
}

calls! {
    /// Creates a remote.
    create_remote(spec: &RemoteSpec) -> Remote = post(&["remotes"]).body(spec);
    /// Changes a remote.
    change_remote(name: &str, change: &RemoteChange) -> Remote = patch(&["remotes", name]).body(change);
    /// Gives a tenant the backups of an earlier tenant of its name.
    hand_over_backups(remote: &str, request: &HandOver) -> Remote =
        post(&["remotes", remote, "hand-over"]).body(request);
    /// Removes a remote from the cluster. Its backups are kept.
    delete_remote(name: &str) = delete(&["remotes", name]);
    /// Starts to back up a snapshot, which is taken if it does not exist.
    create_backup(remote: &str, spec: &BackupSpec) -> BackupJob = post(&["remotes", remote, "backups"]).body(spec);
    /// Starts to restore a backup to a new volume. It can be attached when it leaves the state `creating`.
    restore_backup(backup: BackupRef<'_>, spec: &RestoreSpec) -> BackupJob =
        backup.call(Method::POST, &["restore"]).body(spec);
    /// Opens a backup as a read-only volume that downloads only what is read.
    open_backup(backup: BackupRef<'_>, spec: &ViewSpec) -> BackupJob = backup.call(Method::POST, &["open"]).body(spec);
    /// Starts to fill a new volume from an NBD export.
    import_nbd(request: &NbdImport) -> BackupJob = post(&["nbd-imports"]).body(request);
    /// Starts to restore a backup into an existing, detached volume. A snapshot keeps its previous content.
    restore_backup_into(backup: BackupRef<'_>, volume: &str) -> BackupJob =
        backup.call(Method::POST, &["restore-into"]).body(&RestoreInto { volume: volume.to_owned() });
    /// Like [`restore_backup`], for all backups of that instant. The other volumes get the suffix that the name adds.
    restore_backup_group(backup: BackupRef<'_>, spec: &RestoreSpec) -> Page<BackupJob> =
        backup.call(Method::POST, &["restore-group"]).body(spec);
    /// Like [`restore_backup_into`], for all backups of that instant.
    restore_backup_group_into(backup: BackupRef<'_>, volume: &str) -> Page<BackupJob> =
        backup.call(Method::POST, &["restore-group-into"]).body(&RestoreInto { volume: volume.to_owned() });
    /// Keeps a backup from being pruned or deleted, or allows that again.
    pin_backup(backup: BackupRef<'_>, pin: BackupPin) -> Backup = backup.call(Method::PUT, &["pin"]).body(&pin);
    /// Starts to check every chunk of a backup. The job fails if one is damaged.
    verify_backup(backup: BackupRef<'_>) -> BackupJob = backup.call(Method::POST, &["verify"]);
    /// Moves a backup to the trash, or starts to remove it.
    delete_backup(backup: BackupRef<'_>) -> BackupJob = backup.call(Method::DELETE, &[]);
    /// Takes a backup out of the trash.
    undelete_backup(backup: BackupRef<'_>) -> Backup = backup.call_in("trash", Method::POST, &["undelete"]);
    /// Starts to remove a backup in the trash from its remote.
    purge_backup(backup: BackupRef<'_>) -> BackupJob = backup.call_in("trash", Method::DELETE, &[]);
    /// Cancels a backup job. A finished job is returned unchanged.
    cancel_backup_job(id: &str) -> BackupJob = delete(&["backup-jobs", id]);
}
