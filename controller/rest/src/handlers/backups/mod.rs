//! Backups of volumes, their remotes and schedules, and the mirrors that are built on them.

pub(super) mod backup_trash;
pub(super) mod mirror_groups;
pub(super) mod mirrors;
pub(super) mod remotes;
pub(super) mod schedule_spec;
pub(super) mod schedules;
pub(super) mod volume_backups;

use crate::routes::routes;

routes! { routes() -> ();
    "backups" {
        /// List the deleted backups that a remote still has. A page may be empty although more follow.
        backups_trash: GET "remotes/{remote}/trash" [Viewer, Tenant] backup_trash::list -> 200 Page<Backup>;
        /// Take a backup out of the trash.
        backups_undelete: POST "remotes/{remote}/trash/{volume}/{name}/undelete" [Operator, Tenant] backup_trash::undelete
            -> 200 Backup;
        /// Start a job that removes a backup in the trash, and the data that no other backup uses.
        backups_purge: DELETE "remotes/{remote}/trash/{volume}/{name}" [Operator, Tenant] backup_trash::purge
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// List the complete backups in a remote, including those of other clusters. A page has at most 100.
        backups_list: GET "remotes/{remote}/backups" [Viewer, Tenant] volume_backups::list -> 200 Page<Backup>;
        /// Start a job that backs up a snapshot. The snapshot is taken if it does not exist.
        backups_create: POST "remotes/{remote}/backups" [Operator, Tenant] volume_backups::create -> 202 BackupJob
            | 200 BackupJob = "The job already exists";
        /// Get a backup.
        backups_get: GET "remotes/{remote}/backups/{volume}/{name}" [Viewer, Tenant] volume_backups::get -> 200 Backup;
        /// Delete a backup. It is moved to the trash, so its job has finished at once.
        ///
        /// If it is damaged, or its volume had the trash turned off, the job removes it and the data that no other backup uses.
        backups_delete: DELETE "remotes/{remote}/backups/{volume}/{name}" [Operator, Tenant] volume_backups::delete
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Start a job that downloads a backup and checks every chunk. The job fails if one is damaged.
        backups_verify: POST "remotes/{remote}/backups/{volume}/{name}/verify" [Operator, Tenant] volume_backups::verify
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Create a volume from a backup. It can be attached when it leaves the state `creating`, and fills until its job ends.
        ///
        /// It is deleted if the job fails before that.
        backups_restore: POST "remotes/{remote}/backups/{volume}/{name}/restore" [Operator, Tenant] volume_backups::restore
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Open a backup as a view: a read-only volume that downloads only what is read, and is deleted after a time.
        backups_open: POST "remotes/{remote}/backups/{volume}/{name}/open" [Operator, Tenant] volume_backups::open
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Create a volume from an NBD export, which the storage nodes read. It fills like a restored one.
        backups_import_nbd: POST "nbd-imports" [Admin] volume_backups::import_nbd
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Restore a backup into an existing, detached volume, and keep its previous content in a snapshot.
        ///
        /// Only the chunks that differ are downloaded. The volume cannot be attached until a restore or a rollback completes.
        backups_restore_into: POST "remotes/{remote}/backups/{volume}/{name}/restore-into" [Operator, Tenant] volume_backups::restore_into
            -> 202 BackupJob | 200 BackupJob = "The job already exists";
        /// Create a volume from each backup of this one's instant, or from none of them.
        ///
        /// The name must be that of this backup's volume, with or without a suffix. The other volumes get the same suffix.
        backups_restore_group: POST "remotes/{remote}/backups/{volume}/{name}/restore-group" [Operator, Tenant]
            volume_backups::restore_group -> 202 Page<BackupJob>;
        /// Restore each backup of this one's instant into an existing, detached volume, or none of them.
        ///
        /// If the request names the volume that was backed up, every backup goes into its own volume. Otherwise the
        /// volumes are found by the suffix of that name.
        backups_restore_group_into: POST "remotes/{remote}/backups/{volume}/{name}/restore-group-into" [Operator, Tenant]
            volume_backups::restore_group_into -> 202 Page<BackupJob>;
        /// Pin or unpin a backup. No cluster prunes or deletes a pinned one, and it takes no place in the retention of its
        /// schedule.
        backups_pin: PUT "remotes/{remote}/backups/{volume}/{name}/pin" [Operator] volume_backups::pin -> 200 Backup;
        /// List the unfinished and the recent backup jobs, oldest first.
        backups_jobs: GET "backup-jobs" [Viewer, Tenant] volume_backups::jobs -> 200 Page<BackupJob>;
        /// Get a backup job.
        backups_job: GET "backup-jobs/{job}" [Viewer, Tenant] volume_backups::job -> 200 BackupJob;
        /// Cancel a backup job. A finished job is returned unchanged.
        ///
        /// This deletes the new volume of a restore, and is refused once that has been attached.
        backups_cancel: DELETE "backup-jobs/{job}" [Operator, Tenant] volume_backups::cancel -> 200 BackupJob;
    }
    "mirrors" {
        /// List the groups that this cluster follows or has a mirror of, sorted by name.
        mirror_groups_list: GET "mirror-groups" [Viewer] mirror_groups::list -> 200 Page<MirrorGroup>;
        /// Follow a group of another cluster.
        ///
        /// The leader creates the standbys of its members, and of those that join later. A repeated request changes only the
        /// settings for later standbys.
        mirror_groups_create: POST "mirror-groups" [Operator] mirror_groups::create -> 201 MirrorGroup
            | 200 MirrorGroup = "The group already exists";
        /// Delete a group and the mirrors of its members. Their volumes, snapshots and backups are kept.
        mirror_groups_delete: DELETE "mirror-groups/{group}" [Operator] mirror_groups::delete
            -> 204 = "The group was deleted";
        /// Clone all standbys of a group from one instant, or none. The mirrors continue.
        mirrors_drill: POST "failover/drill" [Operator] mirror_groups::drill
            -> 202 Drill = "The clones are complete when they leave the state creating";
        /// List mirrors, sorted by name.
        mirrors_list: GET "mirrors" [Viewer] mirrors::list -> 200 Page<Mirror>;
        /// Get a mirror.
        mirrors_get: GET "mirrors/{mirror}" [Viewer] mirrors::get -> 200 Mirror;
        /// Create a standby volume that follows the backups of another cluster's volume.
        ///
        /// The mirror is `syncing` until it has a complete copy. A repeated request changes only `max_age_seconds`.
        mirrors_create: POST "mirrors" [Operator] mirrors::create -> 201 Mirror
            | 200 Mirror = "The mirror already exists";
        /// Delete a mirror. Its volume, its snapshots and its backups are kept.
        mirrors_delete: DELETE "mirrors/{mirror}" [Operator] mirrors::delete -> 204 = "The mirror was deleted";
        /// Make detached primaries standbys. They are `demoting` until their final backups are complete.
        ///
        /// Without `force`, this is refused while the other clusters report that none of them is able to take over.
        mirrors_demote: POST "failover/demote" [Operator] mirrors::demote -> 202 MirrorsSwitched;
        /// Make standbys the primaries.
        ///
        /// This needs the final backups of a demotion. With `force`, the volumes continue from their last complete
        /// snapshots instead, and the remote is not needed.
        mirrors_promote: POST "failover/promote" [Operator] mirrors::promote -> 202 MirrorsSwitched;
        /// Make detached volumes follow the primary of another cluster. Their diverged data is kept as snapshots.
        mirrors_rejoin: POST "failover/rejoin" [Operator] mirrors::rejoin -> 202 MirrorsSwitched;
    }
    "remotes" {
        /// List remotes, sorted by name.
        remotes_list: GET "remotes" [Viewer, Tenant] remotes::list -> 200 Page<Remote>;
        /// Get a remote. No response contains its credentials or its passphrase.
        remotes_get: GET "remotes/{remote}" [Viewer, Tenant] remotes::get -> 200 Remote;
        /// Create a remote. The storage nodes test it first, and initialize it if it is empty.
        remotes_create: POST "remotes" [Admin] remotes::create -> 201 Remote | 200 Remote = "The remote already exists";
        /// Change the connection, the credentials, the bandwidth limit or the tenants of a remote.
        remotes_set: PATCH "remotes/{remote}" [Admin] remotes::set -> 200 Remote;
        /// Grant a remote to a tenant, with the backups that another tenant of its name has made.
        remotes_hand_over: POST "remotes/{remote}/hand-over" [Admin] remotes::hand_over -> 200 Remote;
        /// Remove a remote from the cluster. Its backups are kept, except those in the trash.
        remotes_delete: DELETE "remotes/{remote}" [Admin] remotes::delete -> 204;
    }
    "schedules" {
        /// List snapshot schedules, sorted by name.
        schedules_list: GET "schedules" [Viewer] schedules::list -> 200 Page<Schedule>;
        /// Get a snapshot schedule.
        schedules_get: GET "schedules/{schedule}" [Viewer] schedules::get -> 200 Schedule;
        /// Create a snapshot schedule.
        ///
        /// Each run takes a snapshot named `NAME-YYYYMMDD-HHMM` of every volume that matches at that time. When a
        /// snapshot is ready, the schedule deletes its older snapshots of that volume that no retention rule keeps.
        /// With a remote, each snapshot is backed up, and the rules apply to the backups.
        schedules_create: POST "schedules" [Operator] schedules::create -> 201 Schedule
            | 200 Schedule = "The schedule already exists";
        /// Change, pause or resume a schedule. It keeps its snapshots and backups.
        schedules_set: PATCH "schedules/{schedule}" [Operator] schedules::set -> 200 Schedule;
        /// Start a run of a schedule now, even if it is paused. The retention rules count it like any other run.
        schedules_run: POST "schedules/{schedule}/run" [Operator] schedules::run
            -> 202 ScheduleRun = "The run has ended when the schedule is no longer running";
        /// Delete a snapshot schedule. Its snapshots are kept, and no schedule prunes them afterwards.
        schedules_delete: DELETE "schedules/{schedule}" [Operator] schedules::delete -> 204;
    }
}
