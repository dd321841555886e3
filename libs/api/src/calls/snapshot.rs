//! Calls for snapshots, clones and schedules.

use super::{Call, Method};
use crate::objects::{
    Page, RestoreSpec, Schedule, ScheduleChange, ScheduleRun, ScheduleSpec, Snapshot, SnapshotsSpec, Volume,
};

/// Starts to create snapshots at the same instant. Poll them until they are ready or have failed.
pub fn create_snapshots(spec: &SnapshotsSpec) -> Call<Page<Snapshot>> {
    Call::new(Method::POST, &["snapshots"]).body(spec).returning()
}

/// Starts to delete a snapshot. The deletion is complete when the snapshot is no longer found.
pub fn delete_snapshot(volume: &str, name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["snapshots", volume, name])
}

/// Creates a volume from a snapshot. It is in state `creating` until its first replicas exist.
pub fn restore(volume: &str, name: &str, spec: &RestoreSpec) -> Call<Volume> {
    Call::new(Method::POST, &["snapshots", volume, name, "restore"])
        .body(spec)
        .returning()
}

/// Creates a volume from the current content of another volume. Poll until the new volume exists and has
/// left the state `creating`. If the clone fails, the snapshot named by [`crate::name::of_clone`] reports
/// the reason.
pub fn clone_volume(volume: &str, spec: &RestoreSpec) -> Call<()> {
    Call::new(Method::POST, &["volumes", volume, "clone"]).body(spec)
}

/// Rolls a detached volume back to a snapshot. It is in state `creating` until the rollback completes.
pub fn roll_back(volume: &str, name: &str) -> Call<Volume> {
    Call::new(Method::POST, &["snapshots", volume, name, "rollback"]).returning()
}

/// Cancels a rollback in progress and returns the volume to its previous state.
pub fn undo_roll_back(volume: &str, name: &str) -> Call<Volume> {
    Call::new(Method::DELETE, &["snapshots", volume, name, "rollback"]).returning()
}

/// Creates a snapshot schedule.
pub fn create_schedule(spec: &ScheduleSpec) -> Call<Schedule> {
    Call::new(Method::POST, &["schedules"]).body(spec).returning()
}

/// Changes, pauses or resumes a schedule.
pub fn change_schedule(name: &str, change: &ScheduleChange) -> Call<Schedule> {
    Call::new(Method::PATCH, &["schedules", name])
        .body(change)
        .returning()
}

/// Starts a run of a schedule now. Poll its snapshots or backup jobs, and the schedule's failures.
pub fn run_schedule(name: &str) -> Call<ScheduleRun> {
    Call::new(Method::POST, &["schedules", name, "run"]).returning()
}

/// Deletes a snapshot schedule. Its snapshots are kept.
pub fn delete_schedule(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["schedules", name])
}
