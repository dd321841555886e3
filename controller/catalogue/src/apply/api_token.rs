//! Creation and deletion of API tokens.

use super::{Apply, ApplyResult, expect_revision};
use crate::api_token::{self, NewApiToken};
use crate::db::query;
use crate::feature_version::SOURCE_NETWORKS;
use crate::outcome::{Kind, Object, Outcome};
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
            return Err(object.exists("a token is shown only when it is created"));
        }
        // Public IDs must be unique, even if the client chose the nonce that they are derived from.
        if api_token::token_by_id(self.conn, &new.id).await?.is_some() {
            return Err(object.exists("another token was created from the same nonce"));
        }
        if let Some(tenant) = &new.tenant {
            self.require_tenant(tenant).await?;
        }
        self.require_unused_networks(&new.networks).await?;
        let count: u64 = query(sql::COUNT_API_TOKENS, ()).value(self.conn).await?;
        if count >= MAX_API_TOKENS {
            let state =
                format!("cannot be created: the limit of {MAX_API_TOKENS} API tokens has been reached");
            return Err(object.wrong_state(state));
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(
            sql::ADD_API_TOKEN,
            (
                &new.name,
                &new.id,
                &new.secret,
                new.role.word(),
                self.at,
                &new.expires,
                &new.tenant,
                &new.ca_fingerprint,
                self.index,
            ),
        )
        .await?;
        for network in &new.networks {
            self.run(sql::ADD_SOURCE_NETWORK, (network, &new.name)).await?;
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
            let token: Option<String> = query(sql::SOURCE_NETWORK_TOKEN, network)
                .optional_value(self.conn)
                .await?;
            if let Some(token) = token {
                let object = Object::new(Kind::Network, network);
                return Err(object.exists(format!("it is mapped to token {token}")));
            }
        }
        Ok(())
    }

    pub(super) async fn delete_api_token(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Token, name);
        let Some(found) = api_token::token(self.conn, name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, found.revision)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::DELETE_API_TOKEN, name).await?;
        self.info("token-deleted", &object, "The token was revoked.")
            .await?;
        Ok(Outcome::Changed)
    }
}
