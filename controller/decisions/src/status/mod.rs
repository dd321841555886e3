//! Status: builds API objects and health checks from catalogue rows and satellite reports. All functions are
//! pure.

pub mod backup;
pub mod ca_rotation;
mod check;
mod checksums;
mod disks;
mod duplicates;
pub mod engine;
mod evacuation;
pub mod fill;
mod fsck;
mod health;
mod inputs;
mod mirrors;
mod node;
mod overload;
mod pools;
mod recovery;
mod refusals;
mod schedules;
mod scrubs;
mod snapshot;
mod state_directories;
mod summary;
mod targets;
mod tasks;
mod tenant;
#[cfg(test)]
mod tests;
mod tombstone;
mod trash;
mod unknown_volumes;
mod versions;
mod volume;
mod waits;
mod webhooks;

pub use disks::DiskOwners;
pub use evacuation::drain;
pub use fsck::{consistency_findings, sort_key};
pub use health::status;
pub use inputs::StatusInputs;
pub use mirrors::{mirror, mirror_group};
pub use node::{class, event, mounts, node, orphans, pool};
pub use overload::{overloading_volumes, pool_loads};
pub use schedules::schedule;
pub use snapshot::snapshot;
pub use summary::{sum_pools, volume_state_name};
pub use targets::target;
pub use tenant::tenant_status;
pub use tombstone::tombstone;
pub use volume::{replicas, user_attachments, volume, volume_health};
pub use waits::scan_waits;
