//! API tokens and their roles.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Loading, json, query, statements, words};
use crate::objects::enrollment::DELETE_UNUSED_TOKENS_OF;
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of API tokens. An invalid token causes a scan of all of them.
const MAX_API_TOKENS: u64 = 10_000;

statements! {
    API_TOKENS = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.creator, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.name > ? ORDER BY t.name LIMIT ?";
    API_TOKEN = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.creator, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.name = ?";
    API_TOKEN_BY_ID = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.creator, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.id = ?";
    SOURCE_NETWORK_TOKEN = "SELECT token FROM source_networks WHERE network = ?";
    ADD_SOURCE_NETWORK = "INSERT INTO source_networks (network, token) VALUES (?, ?) ON CONFLICT DO NOTHING";
    COUNT_API_TOKENS = "SELECT COUNT(*) FROM api_tokens";
    ADD_API_TOKEN = "INSERT INTO api_tokens (name, id, secret, role, created, expires, tenant, authority, creator, \
        revision) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    TOKENS_OF_CREATOR = "SELECT name FROM api_tokens WHERE lower(creator) = lower(?) ORDER BY name";
    RENEW_API_TOKEN = "UPDATE api_tokens SET authority = ?1 WHERE name = ?2 AND authority IS NOT ?1";
    DELETE_API_TOKEN = "DELETE FROM api_tokens WHERE name = ?";
}

/// The permissions of an API token. From `Viewer` on, each role includes the permissions of the roles before
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Only what `storctl join` needs to add a new machine.
    Join,
    /// Access to the volumes, snapshots and nodes of one tenant.
    Tenant,
    /// Read-only access.
    Viewer,
    /// All operations on volumes and snapshots, and node evacuation.
    Operator,
    /// Full access, including cluster membership, disks, tokens and backups.
    Admin,
}

words!(Role { Join = "join", Tenant = "tenant", Viewer = "viewer", Operator = "operator", Admin = "admin" });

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
    /// Expiry time. `None` if the token never expires.
    pub expires: Option<Time>,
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
    pub created: Time,
    /// Expiry time, if any.
    pub expires: Option<Time>,
    /// The tenant that owns the token, if any.
    pub tenant: Option<String>,
    /// The source networks.
    pub networks: Vec<String>,
    /// The actor that created the token, as the audit log names it. `None` if that was not recorded.
    pub creator: Option<String>,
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
            creator: row.try_get("creator")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl ApiToken {
    /// Whether the token has expired at time `at`.
    pub fn is_expired(&self, at: &Time) -> bool {
        self.expires.as_ref().is_some_and(|expires| expires <= at)
    }
}

/// The arguments of [`crate::Action::RenewApiToken`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RenewApiToken {
    /// Public ID of the token.
    pub id: String,
    /// Fingerprint of the CA.
    #[serde(rename = "authority")]
    pub ca_fingerprint: String,
}

/// The arguments of [`crate::Action::DeleteApiToken`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteApiToken {
    /// Token name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// Loads a token by its public ID.
pub fn token_by_id<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<ApiToken>> {
    query(API_TOKEN_BY_ID, id).optional(conn)
}

/// Loads a token by its name.
pub fn token<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<ApiToken>> {
    query(API_TOKEN, name).optional(conn)
}

/// Loads up to `limit` tokens whose names sort after `after`, ordered by name.
pub fn tokens<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<ApiToken>> {
    query(API_TOKENS, (after, limit)).all(conn)
}

/// Loads the names of the tokens that an actor of the audit log has created.
pub fn created_by<'a>(conn: &'a mut SqliteConnection, actor: &'a str) -> Loading<'a, Vec<String>> {
    query(TOKENS_OF_CREATOR, actor).values(conn)
}

impl Apply<'_> {
    pub(crate) async fn add_api_token(&mut self, new: &NewApiToken) -> ApplyResult {
        let object = Object::new(Kind::Token, &new.name);
        if let Some(found) = token(self.conn, &new.name).await? {
            // The same token again: the request is a retry after a lost response.
            if found.id == new.id && found.secret == new.secret {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists("a token is shown only when it is created"));
        }
        // Public IDs must be unique, even if the client chose the nonce that they are derived from.
        if token_by_id(self.conn, &new.id).await?.is_some() {
            return Err(object.exists("another token was created from the same nonce"));
        }
        if let Some(tenant) = &new.tenant {
            self.require_tenant(tenant).await?;
        }
        self.require_unused_networks(&new.networks).await?;
        let count: u64 = query(COUNT_API_TOKENS, ()).value(self.conn).await?;
        if count >= MAX_API_TOKENS {
            let state =
                format!("cannot be created: the limit of {MAX_API_TOKENS} API tokens has been reached");
            return Err(object.wrong_state(state));
        }
        let values = (
            &new.name,
            &new.id,
            &new.secret,
            new.role.word(),
            self.at,
            &new.expires,
            &new.tenant,
            &new.ca_fingerprint,
            self.actor(),
            self.index,
        );
        self.run(ADD_API_TOKEN, values).await?;
        for network in &new.networks {
            self.run(ADD_SOURCE_NETWORK, (network, &new.name)).await?;
        }
        let until = match &new.expires {
            Some(expires) => format!("until {expires}"),
            None => "until it is deleted".to_owned(),
        };
        let networks = match new.networks.as_slice() {
            [] => String::new(),
            networks => format!(" for the source networks {}", networks.join(", ")),
        };
        let message = format!(
            "A token with role {} was created{networks}; it is valid {until}.",
            new.role.word()
        );
        self.info("token-made", &object, &message).await?;
        Ok(Outcome::Created)
    }

    async fn require_unused_networks(&mut self, networks: &[String]) -> ApplyResult<()> {
        for network in networks {
            let token: Option<String> = query(SOURCE_NETWORK_TOKEN, network)
                .optional_value(self.conn)
                .await?;
            if let Some(token) = token {
                let object = Object::new(Kind::Network, network);
                return Err(object.exists(format!("it is mapped to token {token}")));
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_api_token(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Token, name);
        let Some(found) = token(self.conn, name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, found.revision)?;
        self.run(DELETE_API_TOKEN, name).await?;
        self.run(DELETE_UNUSED_TOKENS_OF, format!("token {name}")).await?;
        self.info("token-deleted", &object, "The token was revoked.")
            .await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn renew_api_token(&mut self, id: &str, ca_fingerprint: &str) -> ApplyResult {
        let Some(token) = token_by_id(self.conn, id).await? else {
            return Err(Object::new(Kind::Token, id).not_found());
        };
        let renewed = query(RENEW_API_TOKEN, (ca_fingerprint, token.name))
            .execute(self.conn)
            .await?;
        Ok(if renewed == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }
}
