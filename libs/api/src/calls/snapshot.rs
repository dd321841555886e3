//! Calls for snapshots, clones and schedules.

use super::{Call, delete, patch, post};
use crate::objects::{
    Image, ImageChange, Page, RestoreSpec, Schedule, ScheduleChange, ScheduleRun, ScheduleSpec, Snapshot,
    SnapshotsSpec, Volume,
};

calls! {
    /// Starts to create snapshots at the same instant. Poll them until they are ready or have failed.
    create_snapshots(spec: &SnapshotsSpec) -> Page<Snapshot> = post(&["snapshots"]).body(spec);
    /// Starts to delete a snapshot. The deletion is complete when the snapshot is no longer found.
    delete_snapshot(volume: &str, name: &str) = delete(&["snapshots", volume, name]);
    /// Grants a snapshot to tenants, or revokes that.
    change_image(volume: &str, name: &str, change: &ImageChange) -> Image = patch(&["images", volume, name]).body(change);
    /// Creates a volume from a snapshot. It is in state `creating` until its first replicas exist.
    restore(volume: &str, name: &str, spec: &RestoreSpec) -> Volume =
        post(&["snapshots", volume, name, "restore"]).body(spec);
    /// Like [`restore`], for all snapshots of that instant. The other volumes get the suffix that the name adds.
    restore_group(volume: &str, name: &str, spec: &RestoreSpec) -> Page<Volume> =
        post(&["snapshots", volume, name, "restore-group"]).body(spec);
    /// Creates a volume from the current content of another volume. Poll until the new volume exists and has
    /// left the state `creating`. If the clone fails, the snapshot named by [`crate::name::of_clone`] reports
    /// the reason.
    clone_volume(volume: &str, spec: &RestoreSpec) = post(&["volumes", volume, "clone"]).body(spec);
    /// Rolls a detached volume back to a snapshot. It is in state `creating` until the rollback completes.
    roll_back(volume: &str, name: &str) -> Volume = post(&["snapshots", volume, name, "rollback"]);
    /// Like [`roll_back`], for all snapshots of that instant.
    roll_back_group(volume: &str, name: &str) -> Page<Volume> = post(&["snapshots", volume, name, "rollback-group"]);
    /// Cancels a rollback in progress and returns the volume to its previous state.
    undo_roll_back(volume: &str, name: &str) -> Volume = delete(&["snapshots", volume, name, "rollback"]);
    /// Creates a snapshot schedule.
    create_schedule(spec: &ScheduleSpec) -> Schedule = post(&["schedules"]).body(spec);
    /// Changes, pauses or resumes a schedule.
    change_schedule(name: &str, change: &ScheduleChange) -> Schedule = patch(&["schedules", name]).body(change);
    /// Starts a run of a schedule now. Poll its snapshots or backup jobs, and the schedule's failures.
    run_schedule(name: &str) -> ScheduleRun = post(&["schedules", name, "run"]);
    /// Deletes a snapshot schedule. Its snapshots are kept.
    delete_schedule(name: &str) = delete(&["schedules", name]);
}
