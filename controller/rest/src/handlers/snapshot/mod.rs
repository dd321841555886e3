//! Snapshots, and the clones, restores and rollbacks that use them.

pub(super) mod clones;
pub(super) mod rollback;
pub(super) mod snapshot_diff;
pub(super) mod snapshot_restore;
pub(super) mod snapshots;
