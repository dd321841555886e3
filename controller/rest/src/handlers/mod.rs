//! TODO

pub(super) mod volumes;
pub(super) mod tokens;
pub(super) mod tenants;
pub(super) mod snapshots;
pub(super) mod scrubs;
pub(super) mod rollback;
pub(super) mod snapshot_restore;
pub(super) mod replicas;
pub(super) mod volume_class_change;
pub(super) mod pools;
pub(super) mod pool_backing;
pub(super) mod orphans;
pub(super) mod nodes;
pub(super) mod probes;
pub(super) mod join_tokens;
pub(super) mod node_drain;
pub(super) mod volume_delete;
pub(super) mod controllers;
pub(super) mod clones;
pub(super) mod classes;
pub(super) mod volume_update;
pub(super) mod snapshot_diff;
pub(super) mod recovery;
pub(super) mod backup;
pub(super) mod ca_rotation;
pub(super) mod attachments;
