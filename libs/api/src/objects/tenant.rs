//! Tenants.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Makes a tenant: a client cluster or team with volumes of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantSpec {
    /// Its name.
    pub name: String,
    /// Pools its volumes may lie in; empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    /// Bytes all its volumes may have together, each counted once, however many replicas; absent: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// How many volumes it may have; absent: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// How many snapshots it may have; absent: no limit. Each may come to cost as much as its volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
}

/// Changes a tenant. Absent fields stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantChange {
    /// Replaces the pools of volumes made from now on; an empty list: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pools: Option<Vec<String>>,
    /// See [`TenantSpec::quota_bytes`]; 0 takes the limit away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// See [`TenantSpec::quota_volumes`]; 0 takes the limit away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// See [`TenantSpec::quota_snapshots`]; 0 takes the limit away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
}

/// A tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tenant {
    /// Its name.
    pub name: String,
    /// Pools its volumes may lie in; empty: all.
    pub pools: Vec<String>,
    /// Bytes all its volumes may have together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// How many volumes it may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_volumes: Option<u64>,
    /// How many snapshots it may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_snapshots: Option<u64>,
    /// Bytes its volumes have together, each counted once.
    pub bytes: u64,
    /// Volumes it has.
    pub volumes: u64,
    /// Snapshots it has.
    #[serde(default)]
    pub snapshots: u64,
    /// Nodes of its own.
    pub nodes: u64,
    /// When it was made, RFC 3339.
    pub created: String,
    /// Catalogue revision of its last change.
    pub revision: u64,
}
