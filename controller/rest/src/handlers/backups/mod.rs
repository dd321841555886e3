//! Backups of volumes, their remotes and schedules, and the mirrors that are built on them.

pub(super) mod backup_trash;
pub(super) mod mirror_groups;
pub(super) mod mirrors;
pub(super) mod remotes;
pub(super) mod schedule_spec;
pub(super) mod schedules;
pub(super) mod volume_backups;
