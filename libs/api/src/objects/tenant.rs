//! API objects for tenants and their quotas.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Limits;

/// Request to create a tenant: a client cluster or team that has its own volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantSpec {
    /// Tenant name.
    pub name: String,
    /// Pools that the tenant's volumes may use. If empty, all pools are allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    /// Quota for the total size of the tenant's volumes in bytes. Each volume counts once, regardless of its
    /// number of replicas. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Maximum number of volumes. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// Maximum number of snapshots. Default: no limit. A snapshot can grow to use as much space as its
    /// volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
    /// Limit on the sum of the reads and writes per second of all its volumes. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_iops: Option<u64>,
    /// Limit on the sum of the bytes per second of all its volumes. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes_per_second: Option<u64>,
}

/// Request to change a tenant. Absent fields are not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantChange {
    /// Replaces the pools that new volumes may use. An empty list allows all pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pools: Option<Vec<String>>,
    /// Quota for the total size of the tenant's volumes in bytes. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Maximum number of volumes. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// Maximum number of snapshots. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
    /// Limit on the sum of the reads and writes per second of all its volumes. 0 removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_iops: Option<u64>,
    /// Limit on the sum of the bytes per second of all its volumes. 0 removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes_per_second: Option<u64>,
}

/// A tenant with its quotas and usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tenant {
    /// Tenant name.
    pub name: String,
    /// Pools that the tenant's volumes may use. If empty, all pools are allowed.
    pub pools: Vec<String>,
    /// Quota for the total size of the tenant's volumes in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Maximum number of volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// Maximum number of snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
    /// Limit on the sum of the reads and writes per second of all its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_iops: Option<u64>,
    /// Limit on the sum of the bytes per second of all its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes_per_second: Option<u64>,
    /// Total size of the tenant's volumes in bytes. Each volume counts once.
    pub bytes: u64,
    /// Number of volumes.
    pub volumes: u64,
    /// Number of snapshots.
    #[serde(default)]
    pub snapshots: u64,
    /// Number of nodes that belong to the tenant.
    pub nodes: u64,
    /// Creation time, RFC 3339.
    pub created: String,
    /// Catalogue revision of its last change.
    pub revision: u64,
    /// The I/O ceiling for each of its volumes.
    #[serde(default, skip_serializing_if = "Limits::is_unlimited")]
    pub ceiling: Limits,
}

impl Tenant {
    /// The I/O limit on the sum of its volumes.
    pub fn total(&self) -> Limits {
        Limits {
            iops: self.total_iops,
            bytes_per_second: self.total_bytes_per_second,
        }
    }
}

/// Request to give a volume to another tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOwner {
    /// The new tenant.
    pub tenant: String,
    /// The new name of the volume. Default: its name, with the new tenant's prefix in place of the previous one's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}
