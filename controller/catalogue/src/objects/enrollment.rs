//! Join tokens, and the enrollment of nodes and controllers.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, from_columns, query, statements};
use crate::feature_version::GRANTED_ACCESS;
use crate::objects::node::{self, NodeKind, StoredNodeSpec};
use crate::objects::tenant::FOREIGN_PREFIX;
use crate::outcome::{Kind, Object, Outcome};

/// The number of earlier join tokens of a name that stay valid below [`GRANTED_ACCESS`].
const FORMER_TOKENS_PER_NAME: u32 = 3;
/// Maximum number of nodes per tenant.
const MAX_TENANT_NODES: u64 = 5_000;

statements! {
    ADD_TOKEN = "INSERT INTO join_tokens (id, secret, role, name, expires, tenant, authority) \
        VALUES (?, ?, ?, ?, ?, ?, ?)";
    JOIN_TOKEN = "SELECT secret, role, name, expires, used_by, tenant FROM join_tokens WHERE id = ?";
    SET_TOKEN_CREATOR = "UPDATE join_tokens SET creator = ? WHERE id = ?";
    pub(crate) DELETE_UNUSED_TOKENS_OF = "DELETE FROM join_tokens WHERE creator = ? AND used_by IS NULL";
    USE_TOKEN = "UPDATE join_tokens SET used_by = ? WHERE id = ?";
    DROP_OLD_TOKENS = "DELETE FROM join_tokens WHERE expires < ?";
    /// Deletes the join tokens of a role (`?1`) and name (`?2`), except the `?3` that expire last.
    TRIM_TOKENS = "DELETE FROM join_tokens WHERE role = ?1 AND name = ?2 AND id NOT IN \
        (SELECT id FROM join_tokens WHERE role = ?1 AND name = ?2 ORDER BY expires DESC, id LIMIT ?3)";
    DELETE_TOKENS = "DELETE FROM join_tokens WHERE role = ? AND name = ?";
    pub(crate) DELETE_TENANT_JOIN_TOKENS = "DELETE FROM join_tokens WHERE tenant = ?";
    IDENTITY_KEY = "SELECT key FROM identities WHERE role = ? AND name = ?";
    SET_IDENTITY = "INSERT INTO identities (role, name, key, joined) VALUES (?, ?, ?, ?) \
        ON CONFLICT (role, name) DO UPDATE SET key = excluded.key, joined = excluded.joined";
    DELETE_IDENTITY = "DELETE FROM identities WHERE role = ? AND name = ?";
    RESTORE_KEY = "DELETE FROM revoked WHERE key = ?";
}

/// A stored join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Hash of the token's secret.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller that may join with the token.
    pub name: String,
    /// Expiry time.
    pub expires: Time,
    /// Fingerprint of the key that joined with the token, once it is used.
    pub used_by: Option<String>,
    /// If set, any number of this tenant's diskless nodes may join with the token, under names of their
    /// choice.
    pub tenant: Option<String>,
}

from_columns! { JoinToken: secret, role, name, expires, used_by, tenant }

/// A join token to be added; see [`crate::Action::AddToken`]. It does not contain the secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Public ID of the token.
    pub id: String,
    /// Hash of the secret.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller that may join with the token.
    pub name: String,
    /// Expiry time.
    pub expires: Time,
    /// Fingerprint of the CA that the token pins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "authority")]
    pub ca_fingerprint: Option<String>,
    /// If set, any number of this tenant's diskless nodes may join with the token, under names of their
    /// choice. The tenant's previous join tokens are revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The arguments of [`crate::Action::RevokeJoinTokens`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RevokeJoinTokens {
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
}

/// The arguments of [`crate::Action::Join`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Join {
    /// Public ID of the join token.
    pub token: String,
    /// Hash of the secret that was presented.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
    /// Fingerprint of the key that it will authenticate with.
    pub key: String,
}

/// The arguments of [`crate::Action::RecoverEnrollment`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoverEnrollment {
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
    /// Fingerprint of its key.
    pub key: String,
}

/// Loads a join token by its public ID.
pub fn join_token<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<JoinToken>> {
    query(JOIN_TOKEN, id).optional(conn)
}

/// Loads the fingerprint of the key that most recently joined under a name.
pub fn identity_key<'a>(
    conn: &'a mut SqliteConnection,
    role: &'a str,
    name: &'a str,
) -> Loading<'a, Option<String>> {
    query(IDENTITY_KEY, (role, name)).optional_value(conn)
}

impl Apply<'_> {
    pub(crate) async fn add_token(&mut self, new: &NewToken) -> ApplyResult {
        if let Some(tenant) = &new.tenant {
            return self.add_tenant_token(new, tenant).await;
        }
        if new.role == "node" {
            self.require_node(&new.name).await?;
        }
        self.run(DROP_OLD_TOKENS, self.at).await?;
        let kept = if self.feature_version < GRANTED_ACCESS {
            FORMER_TOKENS_PER_NAME
        } else {
            0
        };
        self.run(TRIM_TOKENS, (&new.role, &new.name, kept)).await?;
        let values = (
            &new.id,
            &new.secret,
            &new.role,
            &new.name,
            &new.expires,
            &new.tenant,
            &new.ca_fingerprint,
        );
        self.run(ADD_TOKEN, values).await?;
        if self.feature_version >= GRANTED_ACCESS {
            self.run(SET_TOKEN_CREATOR, (self.actor(), &new.id)).await?;
        }
        let object = Object::new(kind(&new.role), &new.name);
        let message = format!(
            "A join token for {object} was created; it is valid until {}.",
            new.expires
        );
        self.info("join-token-made", &object, &message).await?;
        Ok(Outcome::Created)
    }

    /// Adds the join token that all diskless nodes of a tenant share, and revokes the previous one.
    async fn add_tenant_token(&mut self, new: &NewToken, tenant: &str) -> ApplyResult {
        self.require_tenant(tenant).await?;
        self.run(DELETE_TENANT_JOIN_TOKENS, tenant).await?;
        let values = (
            &new.id,
            &new.secret,
            &new.role,
            "",
            &new.expires,
            &new.tenant,
            &new.ca_fingerprint,
        );
        self.run(ADD_TOKEN, values).await?;
        let object = Object::new(Kind::Tenant, tenant);
        let message =
            "A join token for the tenant's diskless nodes was created; the previous token is revoked.";
        self.info("join-token-made", &object, message).await?;
        Ok(Outcome::Created)
    }

    /// Enrolls a node that presents its tenant's join token. A new node is registered. For an existing node,
    /// the new key replaces the old one.
    async fn join_tenant(&mut self, tenant: &str, (role, name): (&str, &str), key: &str) -> ApplyResult {
        let object = Object::new(kind(role), name);
        if role != "node" {
            let state = "cannot join with a tenant's join token, which is only for diskless nodes";
            return Err(object.wrong_state(state));
        }
        let existing = node::node(self.conn, name).await?;
        let is_own = existing
            .as_ref()
            .is_some_and(|node| node.tenant.as_deref() == Some(tenant));
        if !is_own && self.is_reserved(Some(tenant), name).await? {
            return Err(object.wrong_state(FOREIGN_PREFIX));
        }
        if let Some(node) = &existing
            && (node.tenant.as_deref() != Some(tenant) || node.kind != NodeKind::Diskless)
        {
            let difference = format!(
                "it is not a diskless node of tenant {tenant}; choose a different name for the new node"
            );
            return Err(object.exists(difference));
        }
        if identity_key(self.conn, role, name).await?.as_deref() == Some(key) {
            return Ok(Outcome::Unchanged);
        }
        self.check_key_limit(Some(tenant), &object).await?;
        if existing.is_none() {
            if self.require_tenant(tenant).await?.nodes >= MAX_TENANT_NODES {
                let state =
                    format!("cannot join: tenant {tenant} has reached the limit of {MAX_TENANT_NODES} nodes");
                return Err(object.wrong_state(state));
            }
            let spec = StoredNodeSpec {
                name: name.to_owned(),
                // Nothing connects to a diskless node, so the address is a placeholder.
                address: name.to_owned(),
                kind: NodeKind::Diskless,
                properties: std::collections::BTreeMap::new(),
                tenant: Some(tenant.to_owned()),
            };
            self.register_node(&spec).await?;
        }
        self.set_identity(role, name, key).await?;
        let message = format!("The {object} of tenant {tenant} joined the cluster.");
        self.info("joined", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Enrolls the holder of a join token under the token's name. A token can be used once, but a retry with
    /// the same key succeeds.
    pub(crate) async fn join(
        &mut self,
        token: &str,
        secret: &str,
        identity: (&str, &str),
        key: &str,
    ) -> ApplyResult {
        let (role, name) = identity;
        let object = Object::new(Kind::JoinToken, token);
        let found = join_token(self.conn, token).await?;
        let found = found.filter(|stored| stored.secret == secret);
        let Some(found) = found else {
            return Err(object.not_found());
        };
        if let Some(tenant) = found.tenant.as_deref().filter(|_| found.expires >= *self.at) {
            return self.join_tenant(tenant, identity, key).await;
        }
        let state = if found.expires < *self.at {
            Some(format!("expired at {}", found.expires))
        } else if (found.role.as_str(), found.name.as_str()) != identity {
            Some(format!("was issued for {} {}", found.role, found.name))
        } else if found.used_by.as_deref().is_some_and(|used| used != key) {
            Some("has already been used".to_owned())
        } else {
            None
        };
        if let Some(state) = state {
            return Err(object.wrong_state(state));
        }
        let node = if role == "node" {
            Some(self.require_node(name).await?)
        } else {
            None
        };
        if found.used_by.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if let Some(node) = node {
            self.check_key_limit(node.tenant.as_deref(), &object).await?;
        }
        self.run(USE_TOKEN, (key, token)).await?;
        self.set_identity(role, name, key).await?;
        let object = Object::new(kind(role), name);
        let message = format!("The {object} joined the cluster.");
        self.info("joined", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Recovers an enrollment that the restored backup lacks, unless another key has joined under that name.
    pub(crate) async fn recover_enrollment(&mut self, role: &str, name: &str, key: &str) -> ApplyResult {
        if role == "node" {
            self.require_node(name).await?;
        }
        let object = Object::new(kind(role), name);
        match identity_key(self.conn, role, name).await? {
            Some(known) if known == key => return Ok(Outcome::Unchanged),
            Some(_) => {
                return Err(object.wrong_state("has already joined with a different key"));
            }
            None => {}
        }
        self.set_identity(role, name, key).await?;
        Ok(Outcome::Changed)
    }

    async fn set_identity(&mut self, role: &str, name: &str, key: &str) -> ApplyResult<()> {
        self.revoke_identity(role, name).await?;
        self.run(RESTORE_KEY, key).await?;
        self.run(SET_IDENTITY, (role, name, key, self.at)).await
    }

    /// Revokes the key that a node last joined with, for all connections including those between nodes.
    /// Controller keys are not revoked: a controller also holds the CA key, so only a CA rotation locks it
    /// out.
    async fn revoke_identity(&mut self, role: &str, name: &str) -> ApplyResult<()> {
        match identity_key(self.conn, role, name).await? {
            Some(key) if role == "node" => {
                let node = node::node(self.conn, name).await?;
                let tenant = node.and_then(|node| node.tenant);
                self.revoke(&key, tenant.as_deref()).await
            }
            _ => Ok(()),
        }
    }

    /// Revokes all join tokens for a name.
    pub(crate) async fn revoke_join_tokens(&mut self, role: &str, name: &str) -> ApplyResult {
        let deleted = query(DELETE_TOKENS, (role, name)).execute(self.conn).await?;
        Ok(if deleted == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }

    /// Removes an enrollment: revokes its key and deletes its identity and join tokens.
    pub(crate) async fn remove_identity(&mut self, role: &str, name: &str) -> ApplyResult<()> {
        self.revoke_identity(role, name).await?;
        for statement in [DELETE_IDENTITY, DELETE_TOKENS] {
            self.run(statement, (role, name)).await?;
        }
        Ok(())
    }
}

fn kind(role: &str) -> Kind {
    if role == "node" {
        Kind::Node
    } else {
        Kind::Controller
    }
}
