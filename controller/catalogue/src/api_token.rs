//! API tokens and their roles.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;

use super::sql;
use crate::query::{Loading, from_columns, integer};

/// What somebody with a token may do; from the second on, each may what those before it may.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// What concerns the volumes, snapshots and nodes of one tenant.
    Tenant,
    /// Look.
    Viewer,
    /// Everything with volumes and snapshots, and emptying nodes.
    Operator,
    /// Everything: who belongs to the cluster, disks, tokens, backups.
    Admin,
}

impl Role {
    const WORDS: [(Self, &'static str); 4] = [
        (Self::Tenant, "tenant"),
        (Self::Viewer, "viewer"),
        (Self::Operator, "operator"),
        (Self::Admin, "admin"),
    ];

    /// As it is stored and shown.
    pub fn word(self) -> &'static str {
        let found = Self::WORDS.iter().find(|(role, _)| *role == self);
        found.map_or("", |(_, word)| word)
    }

    /// From [`Role::word`].
    pub fn from_word(word: &str) -> Option<Self> {
        let found = Self::WORDS.iter().find(|(_, known)| *known == word);
        found.map(|(role, _)| *role)
    }
}

/// A token for the API, as it is made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewApiToken {
    /// Its name.
    pub name: String,
    /// Its public part.
    pub id: String,
    /// Hash of its secret.
    pub secret: String,
    /// What it is good for.
    pub role: Role,
    /// Until when, RFC 3339; `None`: for ever.
    pub expires: Option<String>,
    /// Fingerprint of the authority that it names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// For [`Role::Tenant`]: whose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The same as it is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiToken {
    /// Its name.
    pub name: String,
    /// Its public part.
    pub id: String,
    /// Hash of its secret.
    pub secret: String,
    /// See [`Role::word`].
    pub role: String,
    /// When it was made.
    pub created: String,
    /// Until when it is good.
    pub expires: Option<String>,
    /// Whose, if it is a tenant's.
    pub tenant: Option<String>,
    /// Entry that made it.
    pub revision: u64,
}

from_columns!(ApiToken {
    name,
    id,
    secret,
    role,
    created,
    expires,
    tenant,
    revision
});

impl ApiToken {
    /// Whether it is over at a time (RFC 3339 in UTC, as commands have it).
    pub fn is_over(&self, at: &str) -> bool {
        self.expires.as_deref().is_some_and(|expires| expires <= at)
    }
}

/// A token by its public part.
pub fn token_by_id<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<ApiToken>> {
    Box::pin(async move {
        sqlx::query_as(sql::API_TOKEN_BY_ID)
            .bind(id)
            .fetch_optional(conn)
            .await
    })
}

/// A token by its name.
pub fn token<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<ApiToken>> {
    Box::pin(async move {
        sqlx::query_as(sql::API_TOKEN)
            .bind(name)
            .fetch_optional(conn)
            .await
    })
}

/// Tokens after `after`, by name.
pub fn tokens<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<ApiToken>> {
    Box::pin(async move {
        sqlx::query_as(sql::API_TOKENS)
            .bind(after)
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}
