//! Backups, their remotes and schedules, and restores from them.

pub mod backup;
pub mod backup_deletion;
pub mod backup_owners;
pub mod fill;
pub mod pin;
pub mod remote;
pub(crate) mod remote_request;
pub mod restore;
pub mod restore_in_place;
pub mod schedule;
