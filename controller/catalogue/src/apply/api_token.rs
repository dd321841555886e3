//! Creation and deletion of API tokens.

use super::{Apply, ApplyResult, Severity, expect_revision};
use crate::api_token::{self, NewApiToken};
use crate::feature_version::SOURCE_NETWORKS;
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::sql;

/// Maximum number of API tokens. An invalid token causes a scan of all of them.
const MAX_API_TOKENS: u64 = 10_000;

impl Apply<'_> {
    pub(super) async fn add_api_token(&mut self, new: &NewApiToken) -> ApplyResult {
        let object = Object::new(Kind::Token, &new.name);
        if !new.networks.is_empty() {
            self.require_feature_version(SOURCE_NETWORKS, &object)?;
        }
        if let Some(found) = api_token::token(self.conn, &new.name).await? {
            // The same token again: the request is a retry after a lost response.
            if found.id == new.id && found.secret == new.secret {
                return Ok(Outcome::Unchanged);
            }
            let difference = "a token is shown only when it is created".to_owned();
            return Err(Rejected::Exists { object, difference }.into());
        }
        // Public IDs must be unique, even if the client chose the nonce that they are derived from.
        if api_token::token_by_id(self.conn, &new.id).await?.is_some() {
            let difference = "another token was created from the same nonce".to_owned();
            return Err(Rejected::Exists { object, difference }.into());
        }
        if let Some(tenant) = &new.tenant {
            self.require_tenant(tenant).await?;
        }
        self.require_unused_networks(&new.networks).await?;
        let count: u64 = sqlx::query_scalar(sql::COUNT_API_TOKENS)
            .fetch_one(&mut *self.conn)
            .await?;
        if count >= MAX_API_TOKENS {
            let state =
                format!("cannot be created: the limit of {MAX_API_TOKENS} API tokens has been reached");
            return Err(Rejected::State { object, state }.into());
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::ADD_API_TOKEN)
            .bind(&new.name)
            .bind(&new.id)
            .bind(&new.secret)
            .bind(new.role.word())
            .bind(self.at)
            .bind(&new.expires)
            .bind(&new.tenant)
            .bind(&new.ca_fingerprint)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        for network in &new.networks {
            sqlx::query(sql::ADD_SOURCE_NETWORK)
                .bind(network)
                .bind(&new.name)
                .execute(&mut *self.conn)
                .await?;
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
        self.event(Severity::Info, "token-made", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    async fn require_unused_networks(&mut self, networks: &[String]) -> ApplyResult<()> {
        for network in networks {
            let token: Option<String> = sqlx::query_scalar(sql::SOURCE_NETWORK_TOKEN)
                .bind(network)
                .fetch_optional(&mut *self.conn)
                .await?;
            if let Some(token) = token {
                let object = Object::new(Kind::Network, network);
                let difference = format!("it is mapped to token {token}");
                return Err(Rejected::Exists { object, difference }.into());
            }
        }
        Ok(())
    }

    pub(super) async fn delete_api_token(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Token, name);
        let Some(found) = api_token::token(self.conn, name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        expect_revision(&object, expect, found.revision)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::DELETE_API_TOKEN)
            .bind(name)
            .execute(&mut *self.conn)
            .await?;
        self.event(Severity::Info, "token-deleted", &object, "The token was revoked.")
            .await?;
        Ok(Outcome::Changed)
    }
}
