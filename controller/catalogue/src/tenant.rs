//! Tenants: client clusters and teams, what they may use, and what they do.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use super::sql;
use crate::query::{Loading, Result, integer, json};

/// What a tenant may have.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TenantWish {
    /// Its name.
    pub name: String,
    /// Pools its volumes may lie in, sorted; empty: all.
    pub pools: Vec<String>,
    /// Bytes of all its volumes together, each counted once; `None`: no limit.
    pub most_bytes: Option<u64>,
    /// Volumes; `None`: no limit.
    pub most_volumes: Option<u64>,
    /// Snapshots of them; `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most_snapshots: Option<u64>,
}

/// The same with what it has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tenant {
    /// What it may have.
    pub wish: TenantWish,
    /// Volumes it has.
    pub volumes: u64,
    /// Their bytes, each counted once, with what they are growing to.
    pub bytes: u64,
    /// Nodes of its own.
    pub nodes: u64,
    /// Snapshots of its volumes, also of such as are gone.
    pub snapshots: u64,
    /// When it was made.
    pub created: String,
    /// Entry that changed it last.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for Tenant {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            wish: TenantWish {
                name: row.try_get("name")?,
                pools: json(row, "pools")?,
                most_bytes: row.try_get("most_bytes")?,
                most_volumes: row.try_get("most_volumes")?,
                most_snapshots: row.try_get("most_snapshots")?,
            },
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
    /// Why it can't have so many more snapshots; `None`: it can.
    pub fn lacks_snapshots(&self, more: u64) -> Option<String> {
        let most = self.wish.most_snapshots.unwrap_or(u64::MAX);
        (self.snapshots.saturating_add(more) > most)
            .then(|| format!("has {} of the {most} snapshots it may have", self.snapshots))
    }

    /// Why it can't have this much more; `None`: it can.
    pub fn lacks(&self, volumes: u64, bytes: u64) -> Option<String> {
        let most = self.wish.most_volumes.unwrap_or(u64::MAX);
        if volumes > 0 && self.volumes.saturating_add(volumes) > most {
            return Some(format!("has {} of the {most} volumes it may have", self.volumes));
        }
        let most = self.wish.most_bytes.unwrap_or(u64::MAX);
        let format = stor_api::size::format;
        (bytes > 0 && self.bytes.saturating_add(bytes) > most).then(|| {
            format!(
                "has volumes of {} together and may have {}; {} more are too much",
                format(self.bytes),
                format(most),
                format(bytes)
            )
        })
    }
}

/// One tenant.
pub fn tenant<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Tenant>> {
    Box::pin(async move { sqlx::query_as(sql::TENANT).bind(name).fetch_optional(conn).await })
}

/// All tenants, by name.
pub fn all(conn: &mut SqliteConnection) -> Loading<'_, Vec<Tenant>> {
    Box::pin(async move { tenants(conn, "", u64::MAX).await })
}

/// Tenants after `after`, by name.
pub fn tenants<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Tenant>> {
    Box::pin(async move {
        sqlx::query_as(sql::TENANTS)
            .bind(after)
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}
