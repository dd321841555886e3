//! Join tokens, and the enrollment of nodes and controllers.

use super::{Apply, ApplyResult};
use crate::command::{NewToken, NodeKind, StoredNodeSpec};
use crate::db::query;
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

/// Maximum number of valid join tokens for one name. At the limit, the token that expires first is removed.
const MAX_TOKENS_PER_NAME: u32 = 4;
/// Maximum number of nodes per tenant.
const MAX_TENANT_NODES: u64 = 5_000;

impl Apply<'_> {
    pub(super) async fn add_token(&mut self, new: &NewToken) -> ApplyResult {
        if let Some(tenant) = &new.tenant {
            return self.add_tenant_token(new, tenant).await;
        }
        if new.role == "node" {
            self.require_node(&new.name).await?;
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(sql::DROP_OLD_TOKENS, self.at).await?;
        self.run(sql::TRIM_TOKENS, (&new.role, &new.name, MAX_TOKENS_PER_NAME - 1))
            .await?;
        self.run(
            sql::ADD_TOKEN,
            (
                &new.id,
                &new.secret,
                &new.role,
                &new.name,
                &new.expires,
                &new.tenant,
                &new.ca_fingerprint,
            ),
        )
        .await?;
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
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(sql::DELETE_TENANT_JOIN_TOKENS, tenant).await?;
        self.run(
            sql::ADD_TOKEN,
            (
                &new.id,
                &new.secret,
                &new.role,
                "",
                &new.expires,
                &new.tenant,
                &new.ca_fingerprint,
            ),
        )
        .await?;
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
        let existing = load::node(self.conn, name).await?;
        if let Some(node) = &existing
            && (node.tenant.as_deref() != Some(tenant) || node.kind != NodeKind::Diskless)
        {
            let difference = format!(
                "it is not a diskless node of tenant {tenant}; choose a different name for the new node"
            );
            return Err(object.exists(difference));
        }
        if load::identity_key(self.conn, role, name).await?.as_deref() == Some(key) {
            return Ok(Outcome::Unchanged);
        }
        self.check_key_limit(Some(tenant), &object).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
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
    pub(super) async fn join(
        &mut self,
        token: &str,
        secret: &str,
        identity: (&str, &str),
        key: &str,
    ) -> ApplyResult {
        let (role, name) = identity;
        let object = Object::new(Kind::JoinToken, token);
        let found = load::join_token(self.conn, token).await?;
        let found = found.filter(|stored| stored.secret == secret);
        let Some(found) = found else {
            return Err(object.not_found());
        };
        if let Some(tenant) = found
            .tenant
            .as_deref()
            .filter(|_| found.expires.as_str() >= self.at)
        {
            return self.join_tenant(tenant, identity, key).await;
        }
        let state = if found.expires.as_str() < self.at {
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
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::USE_TOKEN, (key, token)).await?;
        self.set_identity(role, name, key).await?;
        let object = Object::new(kind(role), name);
        let message = format!("The {object} joined the cluster.");
        self.info("joined", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Recovers an enrollment that the restored backup lacks, unless another key has joined under that name.
    pub(super) async fn recover_enrollment(&mut self, role: &str, name: &str, key: &str) -> ApplyResult {
        if role == "node" {
            self.require_node(name).await?;
        }
        let object = Object::new(kind(role), name);
        match load::identity_key(self.conn, role, name).await? {
            Some(known) if known == key => return Ok(Outcome::Unchanged),
            Some(_) => {
                return Err(object.wrong_state("has already joined with a different key"));
            }
            None => {}
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.set_identity(role, name, key).await?;
        Ok(Outcome::Changed)
    }

    async fn set_identity(&mut self, role: &str, name: &str, key: &str) -> ApplyResult<()> {
        self.revoke_identity(role, name).await?;
        self.run(sql::RESTORE_KEY, key).await?;
        self.run(sql::SET_IDENTITY, (role, name, key, self.at)).await
    }

    /// Revokes the key that a node last joined with, for all connections including those between nodes.
    /// Controller keys are not revoked: a controller also holds the CA key, so only a CA rotation locks it
    /// out.
    async fn revoke_identity(&mut self, role: &str, name: &str) -> ApplyResult<()> {
        match load::identity_key(self.conn, role, name).await? {
            Some(key) if role == "node" => {
                let node = load::node(self.conn, name).await?;
                let tenant = node.and_then(|node| node.tenant);
                self.revoke(&key, tenant.as_deref()).await
            }
            _ => Ok(()),
        }
    }

    /// Revokes all join tokens for a name.
    pub(super) async fn revoke_join_tokens(&mut self, role: &str, name: &str) -> ApplyResult {
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let deleted = query(sql::DELETE_TOKENS, (role, name)).execute(self.conn).await?;
        Ok(if deleted == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }

    /// Removes an enrollment: revokes its key and deletes its identity and join tokens.
    pub(super) async fn remove_identity(&mut self, role: &str, name: &str) -> ApplyResult<()> {
        self.revoke_identity(role, name).await?;
        for statement in [sql::DELETE_IDENTITY, sql::DELETE_TOKENS] {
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
