//! Restores and clones of snapshots, and rollbacks.

pub(super) mod copies;
pub mod restore;
pub(super) mod restore_targets;
pub mod rollback;
