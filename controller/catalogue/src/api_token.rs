//! API tokens and their roles.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use super::sql;
use crate::db::{Loading, json, query, words};

/// The permissions of an API token. From `Viewer` on, each role includes the permissions of the roles before
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Access to the volumes, snapshots and nodes of one tenant.
    Tenant,
    /// Read-only access.
    Viewer,
    /// All operations on volumes and snapshots, and node evacuation.
    Operator,
    /// Full access, including cluster membership, disks, tokens and backups.
    Admin,
}

words!(Role { Tenant = "tenant", Viewer = "viewer", Operator = "operator", Admin = "admin" });

/// An API token to be created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewApiToken {
    /// Token name.
    pub name: String,
    /// Public ID of the token.
    pub id: String,
    /// Hash of the token's secret.
    pub secret: String,
    /// The role that the token grants.
    pub role: Role,
    /// Expiry time, RFC 3339. `None` if the token never expires.
    pub expires: Option<String>,
    /// Fingerprint of the CA that the token pins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "authority")]
    pub ca_fingerprint: Option<String>,
    /// The tenant that owns the token, for [`Role::Tenant`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The source networks, each as the text of a [`crate::source_network::Network`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

/// A stored API token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiToken {
    /// Token name.
    pub name: String,
    /// Public ID of the token.
    pub id: String,
    /// Hash of the token's secret.
    pub secret: String,
    /// Name of the role; see [`Role::word`].
    pub role: String,
    /// Creation time.
    pub created: String,
    /// Expiry time, if any.
    pub expires: Option<String>,
    /// The tenant that owns the token, if any.
    pub tenant: Option<String>,
    /// The source networks.
    pub networks: Vec<String>,
    /// Index of the log entry that created the token.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for ApiToken {
    fn from_row(row: &SqliteRow) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            id: row.try_get("id")?,
            secret: row.try_get("secret")?,
            role: row.try_get("role")?,
            created: row.try_get("created")?,
            expires: row.try_get("expires")?,
            tenant: row.try_get("tenant")?,
            networks: json(row, "networks")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl ApiToken {
    /// Whether the token has expired at time `at` (RFC 3339 in UTC, as in commands).
    pub fn is_expired(&self, at: &str) -> bool {
        self.expires.as_deref().is_some_and(|expires| expires <= at)
    }
}

/// Loads a token by its public ID.
pub fn token_by_id<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<ApiToken>> {
    query(sql::API_TOKEN_BY_ID, id).optional(conn)
}

/// Loads a token by its name.
pub fn token<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<ApiToken>> {
    query(sql::API_TOKEN, name).optional(conn)
}

/// Loads up to `limit` tokens whose names sort after `after`, ordered by name.
pub fn tokens<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<ApiToken>> {
    query(sql::API_TOKENS, (after, limit)).all(conn)
}
