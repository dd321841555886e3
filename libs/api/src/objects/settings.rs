//! Requests that change a class or the replica count of a volume.

use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use super::{Checksums, ClassSpec, Locality};

/// The silence timeout of a volume whose class sets none, in milliseconds.
pub const DEFAULT_SILENCE_TIMEOUT_MS: u32 = 1500;
/// The request timeout of a volume whose class sets none, in milliseconds.
pub const DEFAULT_REQUEST_TIMEOUT_MS: u32 = 10_000;

/// Request to change a class. Absent fields are not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClassChange {
    /// Number of replicas. 0 selects the default: 3 if three storage nodes can hold them, and otherwise 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Pool in which replicas are placed. Empty: any pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Replaces the tags that a pool must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    /// Transport for new attachments. Empty: chosen by probing the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport: Option<String>,
    /// Anti-affinity: a node property whose value must differ for every replica. Empty: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas. Empty: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub together: Option<String>,
    /// Days between scheduled scrubs. 0 disables them, and null selects the cluster's setting.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[schema(value_type = Option<u16>)]
    pub scrub_days: Option<Option<u16>>,
    /// Logical sector size of new volumes in bytes, 512 or 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Silence timeout in milliseconds, 500 to 30000. Null selects the default.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[schema(value_type = Option<u32>)]
    pub silence_timeout_ms: Option<Option<u32>>,
    /// Request timeout in milliseconds, 6000 to 120000. Null selects the default.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[schema(value_type = Option<u32>)]
    pub request_timeout_ms: Option<Option<u32>>,
    /// Checksums of new volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<Checksums>,
    /// Whether a replica moves to the node that uses the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// Seconds for which a volume that is deleted from now on stays in the trash. 0 deletes it at once, and null
    /// selects the default trash.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[schema(value_type = Option<u64>)]
    pub keep_deleted_seconds: Option<Option<u64>>,
}

/// Wraps a field that is present in `Some`, which distinguishes null from an absent field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl ClassChange {
    /// Returns `spec` with this change applied.
    #[must_use]
    pub fn apply_to(&self, spec: ClassSpec) -> ClassSpec {
        let text = |new: &Option<String>, old| match new {
            Some(new) => (!new.is_empty()).then(|| new.clone()),
            None => old,
        };
        ClassSpec {
            name: spec.name,
            replicas: self.replicas.unwrap_or(spec.replicas),
            pool: text(&self.pool, spec.pool),
            tags: self.tags.clone().unwrap_or(spec.tags),
            transport: text(&self.transport, spec.transport),
            spread: text(&self.spread, spec.spread),
            together: text(&self.together, spec.together),
            scrub_days: self.scrub_days.unwrap_or(spec.scrub_days),
            sector_size: self.sector_size.or(spec.sector_size),
            silence_timeout_ms: self.silence_timeout_ms.unwrap_or(spec.silence_timeout_ms),
            request_timeout_ms: self.request_timeout_ms.unwrap_or(spec.request_timeout_ms),
            locality: self.locality.or(spec.locality),
            checksums: self.checksums.or(spec.checksums),
            keep_deleted_seconds: self.keep_deleted_seconds.unwrap_or(spec.keep_deleted_seconds),
        }
    }
}

/// Request to change the number of replicas of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicaCountChange {
    /// Number of replicas, 1 to 8.
    pub replicas: u8,
    /// Minimum number of in-sync replicas. If absent, an explicit minimum is kept, and a default one follows
    /// the count. A higher minimum takes effect when all replicas are in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_in_sync: Option<u8>,
}
