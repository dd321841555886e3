//! Volumes, their classes, replicas and attachments.

pub(super) mod attachments;
pub(super) mod claims;
pub(super) mod classes;
pub(super) mod replicas;
pub(super) mod resync;
pub(super) mod scrubs;
pub(super) mod targets;
pub(super) mod transfers;
pub(super) mod trash;
pub(super) mod volume_delete;
pub(super) mod volume_items;
pub(super) mod volume_protection;
pub(super) mod volume_rekey;
pub(super) mod volume_update;
pub(super) mod volumes;
