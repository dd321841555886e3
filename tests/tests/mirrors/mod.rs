//! Tests of mirrors between two clusters that share a MinIO, and of the restores and schedules below them.

#![allow(clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]

mod cost;
mod database;
mod groups;
mod in_place;
mod names;
mod promotion;
mod runbook;
mod schedules;
mod site;
mod standby;

/// Metrics that need a backup. This suite reads them, because the cluster of `monitoring` has no remote.
pub(crate) const PRIMARY_METRICS: [&str; 2] = [
    "stor_volume_last_backup_timestamp_seconds",
    "stor_volume_backup_due_timestamp_seconds",
];
/// The same for a standby.
pub(crate) const STANDBY_METRICS: [&str; 3] = [
    "stor_mirror_data_timestamp_seconds",
    "stor_mirror_behind",
    "stor_mirror_conflict",
];
