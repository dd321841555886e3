//! Tokens to join with, and who joined.

use super::{Apply, Done, Weight};
use crate::command::{NewToken, NodeKind, NodeWish};
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::sql;

/// Tokens of one name that are good at the same time; the oldest goes.
const TOKENS: u32 = 4;
/// Nodes of one tenant.
const MOST_NODES: u64 = 5_000;

impl Apply<'_> {
    pub(super) async fn add_token(&mut self, new: &NewToken) -> Done {
        if let Some(tenant) = &new.tenant {
            return self.add_tenant_token(new, tenant).await;
        }
        if new.role == "node" {
            self.need_node(&new.name).await?;
        }
        if self.dry {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::DROP_OLD_TOKENS)
            .bind(self.at)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::TRIM_TOKENS)
            .bind(&new.role)
            .bind(&new.name)
            .bind(TOKENS - 1)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::ADD_TOKEN)
            .bind(&new.id)
            .bind(&new.secret)
            .bind(&new.role)
            .bind(&new.name)
            .bind(&new.expires)
            .bind(&new.tenant)
            .bind(&new.authority)
            .execute(&mut *self.conn)
            .await?;
        let object = Object::new(kind(&new.role), &new.name);
        let message = format!(
            "A token was made with which {object} can join until {}.",
            new.expires
        );
        self.event(Weight::Info, "join-token-made", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    /// One for all diskless nodes of a tenant; the one before is good for nothing any more.
    async fn add_tenant_token(&mut self, new: &NewToken, tenant: &str) -> Done {
        self.need_tenant(tenant).await?;
        if self.dry {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::DELETE_TENANT_JOIN_TOKENS)
            .bind(tenant)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::ADD_TOKEN)
            .bind(&new.id)
            .bind(&new.secret)
            .bind(&new.role)
            .bind("")
            .bind(&new.expires)
            .bind(&new.tenant)
            .bind(&new.authority)
            .execute(&mut *self.conn)
            .await?;
        let object = Object::new(Kind::Tenant, tenant);
        let message =
            "A token was made with which diskless nodes of the tenant can join; the one before has ended.";
        self.event(Weight::Info, "join-token-made", &object, message)
            .await?;
        Ok(Outcome::Created)
    }

    /// A node comes with its tenant's token: it is registered if it is new, and takes the place of one that it was before.
    async fn join_tenant(&mut self, tenant: &str, (role, name): (&str, &str), key: &str) -> Done {
        let object = Object::new(kind(role), name);
        if role != "node" {
            let state = "can't join with a tenant's token, which is for diskless nodes".to_owned();
            return Err(Refused::State { object, state }.into());
        }
        let there = load::node(self.conn, name).await?;
        if let Some(node) = &there
            && (node.tenant.as_deref() != Some(tenant) || node.kind != NodeKind::Diskless)
        {
            let difference = format!("it is no diskless node of tenant {tenant}; give this one another name");
            return Err(Refused::Exists { object, difference }.into());
        }
        if load::identity_key(self.conn, role, name).await?.as_deref() == Some(key) {
            return Ok(Outcome::Unchanged);
        }
        self.need_room_for_key(Some(tenant), &object).await?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        if there.is_none() {
            if self.need_tenant(tenant).await?.nodes >= MOST_NODES {
                let state =
                    format!("can't join: tenant {tenant} has {MOST_NODES} nodes, the most there may be");
                return Err(Refused::State { object, state }.into());
            }
            let wish = NodeWish {
                name: name.to_owned(),
                // Nobody dials it.
                address: name.to_owned(),
                kind: NodeKind::Diskless,
                properties: std::collections::BTreeMap::new(),
                tenant: Some(tenant.to_owned()),
            };
            self.register_node(&wish).await?;
        }
        self.set_identity(role, name, key).await?;
        let message = format!("The {object} of tenant {tenant} joined the cluster.");
        self.event(Weight::Info, "joined", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Whoever has the secret of a token joins under its name, once: the same key may come again.
    pub(super) async fn join(&mut self, token: &str, secret: &str, who: (&str, &str), key: &str) -> Done {
        let (role, name) = who;
        let object = Object::new(Kind::JoinToken, token);
        let found = load::join_token(self.conn, token).await?;
        let found = found.filter(|one| one.secret == secret);
        let Some(found) = found else {
            return Err(Refused::NoSuch { object }.into());
        };
        if let Some(tenant) = found
            .tenant
            .as_deref()
            .filter(|_| found.expires.as_str() >= self.at)
        {
            return self.join_tenant(tenant, who, key).await;
        }
        let state = if found.expires.as_str() < self.at {
            Some(format!("was good until {}", found.expires))
        } else if (found.role.as_str(), found.name.as_str()) != who {
            Some(format!("is for {} {}", found.role, found.name))
        } else if found.used_by.as_deref().is_some_and(|used| used != key) {
            Some("was used already".to_owned())
        } else {
            None
        };
        if let Some(state) = state {
            return Err(Refused::State { object, state }.into());
        }
        let node = if role == "node" {
            Some(self.need_node(name).await?)
        } else {
            None
        };
        if found.used_by.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if let Some(node) = node {
            self.need_room_for_key(node.tenant.as_deref(), &object).await?;
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::USE_TOKEN)
            .bind(key)
            .bind(token)
            .execute(&mut *self.conn)
            .await?;
        self.set_identity(role, name, key).await?;
        let object = Object::new(kind(role), name);
        let message = format!("The {object} joined the cluster.");
        self.event(Weight::Info, "joined", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Only where nobody joined under the name since the restore.
    pub(super) async fn recall_member(&mut self, role: &str, name: &str, key: &str) -> Done {
        if role == "node" {
            self.need_node(name).await?;
        }
        let object = Object::new(kind(role), name);
        match load::identity_key(self.conn, role, name).await? {
            Some(known) if known == key => return Ok(Outcome::Unchanged),
            Some(_) => {
                let state = "joined with another key".to_owned();
                return Err(Refused::State { object, state }.into());
            }
            None => {}
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.set_identity(role, name, key).await?;
        Ok(Outcome::Changed)
    }

    async fn set_identity(&mut self, role: &str, name: &str, key: &str) -> Done<()> {
        self.revoke_identity(role, name).await?;
        sqlx::query(sql::RESTORE_KEY)
            .bind(key)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::SET_IDENTITY)
            .bind(role)
            .bind(name)
            .bind(key)
            .bind(self.at)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// The key that a node joined with last opens no connection any more, also none between nodes. A controller has the
    /// authority's key besides: only another authority shuts it out.
    async fn revoke_identity(&mut self, role: &str, name: &str) -> Done<()> {
        match load::identity_key(self.conn, role, name).await? {
            Some(key) if role == "node" => {
                let node = load::node(self.conn, name).await?;
                let tenant = node.and_then(|node| node.tenant);
                self.revoke(&key, tenant.as_deref()).await
            }
            _ => Ok(()),
        }
    }

    /// No token is good for a name any more.
    pub(super) async fn end_tokens(&mut self, role: &str, name: &str) -> Done {
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let ended = sqlx::query(sql::DELETE_TOKENS)
            .bind(role)
            .bind(name)
            .execute(&mut *self.conn)
            .await?;
        Ok(if ended.rows_affected() == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }

    /// Nobody is that any more.
    pub(super) async fn forget_identity(&mut self, role: &str, name: &str) -> Done<()> {
        self.revoke_identity(role, name).await?;
        for statement in [sql::DELETE_IDENTITY, sql::DELETE_TOKENS] {
            sqlx::query(statement)
                .bind(role)
                .bind(name)
                .execute(&mut *self.conn)
                .await?;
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
