//! Stored sessions, and the settings of the OpenID provider.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row as _, SqliteConnection};
use stor_api::objects::OidcSettings;

use crate::api_token::Role;
use crate::db::{Loading, Result, json, malformed, query};
use crate::sql::logins as sql;

/// A session. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Its public ID, which has the form of a token's.
    pub id: String,
    /// Hash of its secret.
    pub secret: String,
    /// The name in the audit log: `user NAME` or `token NAME`.
    pub actor: String,
    /// The role at the login.
    pub role: Role,
    /// The tenant, for [`Role::Tenant`].
    pub tenant: Option<String>,
    /// Only the web console accepts the secret.
    pub is_console: bool,
    /// ID of the token or session that opened this one, and with which it ends.
    pub parent: Option<String>,
    /// For a user: the revision of the provider's settings that gave the role.
    pub provider: Option<u64>,
    /// Time of the login.
    pub created: String,
    /// Expiry time.
    pub expires: String,
}

impl FromRow<'_, SqliteRow> for Session {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        json(row, "session")
    }
}

/// Loads a session, even if it has expired.
pub fn session<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<Session>> {
    query(sql::SESSION, id).optional(conn)
}

/// Loads the sessions that have not expired at `now`, ordered by ID.
pub fn sessions<'a>(conn: &'a mut SqliteConnection, now: &'a str) -> Loading<'a, Vec<Session>> {
    query(sql::SESSIONS, now).all(conn)
}

/// Loads the provider's settings and their revision.
pub fn provider(conn: &mut SqliteConnection) -> Loading<'_, Option<(OidcSettings, u64)>> {
    Box::pin(async move {
        let Some(row) = query(sql::OIDC, ()).optional_row(conn).await? else {
            return Ok(None);
        };
        // The usual error would quote the secret.
        let settings = json(&row, "settings").map_err(|_| malformed("settings", "[redacted]"))?;
        Ok(Some((settings, row.try_get("revision")?)))
    })
}
