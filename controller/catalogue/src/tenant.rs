//! Tenants (client clusters or teams), with their quotas and usage.

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use super::sql;
use crate::command::{RateLimits, StoredTenantSpec};
use crate::db::{Loading, Result, json, query};

/// A tenant with its current usage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tenant {
    /// The tenant's quotas and allowed pools.
    pub spec: StoredTenantSpec,
    /// The I/O ceiling for each of its volumes.
    pub ceiling: RateLimits,
    /// Number of volumes.
    pub volumes: u64,
    /// Total size of the volumes in bytes, regardless of their replica count. A pending resize counts with
    /// its target size.
    pub bytes: u64,
    /// Number of nodes that belong to the tenant.
    pub nodes: u64,
    /// Number of snapshots, including those of deleted volumes.
    pub snapshots: u64,
    /// Creation time.
    pub created: String,
    /// Index of the last log entry that changed the tenant.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for Tenant {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            spec: StoredTenantSpec {
                name: row.try_get("name")?,
                pools: json(row, "pools")?,
                max_bytes: row.try_get("most_bytes")?,
                max_volumes: row.try_get("most_volumes")?,
                max_snapshots: row.try_get("most_snapshots")?,
            },
            ceiling: json(row, "ceiling")?,
            volumes: row.try_get("volumes")?,
            bytes: row.try_get("bytes")?,
            nodes: row.try_get("nodes")?,
            snapshots: row.try_get("snapshots")?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl Tenant {
    /// Describes the violation if `additional` snapshots would exceed the quota. Returns `None` if they fit.
    pub fn snapshot_quota_violation(&self, additional: u64) -> Option<String> {
        let quota = self.spec.max_snapshots.unwrap_or(u64::MAX);
        (self.snapshots.saturating_add(additional) > quota).then(|| {
            format!(
                "would exceed its snapshot quota: {} of {quota} snapshots used",
                self.snapshots
            )
        })
    }

    /// Describes the violation if the additional volumes or bytes would exceed a quota. Returns `None` if
    /// they fit.
    pub fn quota_violation(&self, volumes: u64, bytes: u64) -> Option<String> {
        let quota = self.spec.max_volumes.unwrap_or(u64::MAX);
        if volumes > 0 && self.volumes.saturating_add(volumes) > quota {
            return Some(format!(
                "would exceed its volume quota: {} of {quota} volumes used",
                self.volumes
            ));
        }
        let quota = self.spec.max_bytes.unwrap_or(u64::MAX);
        let format = stor_api::size::format;
        (bytes > 0 && self.bytes.saturating_add(bytes) > quota).then(|| {
            format!(
                "would exceed its size quota: {} of {} used, {} more requested",
                format(self.bytes),
                format(quota),
                format(bytes)
            )
        })
    }
}

/// Loads a tenant by name.
pub fn tenant<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Tenant>> {
    query(sql::TENANT, name).optional(conn)
}

/// Loads all tenants, ordered by name.
pub fn all(conn: &mut SqliteConnection) -> Loading<'_, Vec<Tenant>> {
    Box::pin(async move { tenants(conn, "", u64::MAX).await })
}

/// Loads up to `limit` tenants whose names sort after `after`, ordered by name.
pub fn tenants<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Tenant>> {
    query(sql::TENANTS, (after, limit)).all(conn)
}
