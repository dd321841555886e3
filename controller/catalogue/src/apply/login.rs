//! The start and the end of sessions, and changes of the OpenID provider.

use stor_api::objects::OidcSettings;

use super::{Apply, ApplyResult};
use crate::api_token;
use crate::db::Json;
use crate::login::{self, Session};
use crate::outcome::{Kind, Object, Outcome};
use crate::sql::logins as sql;

/// Maximum number of sessions, in all and of one user or token. A new one ends the oldest.
const MAX_SESSIONS: u32 = 4096;
const MAX_SESSIONS_PER_ACTOR: u32 = 32;

impl Apply<'_> {
    pub(super) async fn log_in(&mut self, new: &Session) -> ApplyResult {
        let has_basis = match &new.parent {
            Some(id) => {
                api_token::token_by_id(self.conn, id).await?.is_some()
                    || login::session(self.conn, id).await?.is_some()
            }
            None => login::provider(self.conn)
                .await?
                .is_some_and(|(_, revision)| new.provider == Some(revision)),
        };
        let is_taken = login::session(self.conn, &new.id).await?.is_some()
            || api_token::token_by_id(self.conn, &new.id).await?.is_some();
        if !has_basis || is_taken {
            let state = "was not opened, because the access has changed meanwhile; log in again";
            return Err(Object::new(Kind::Session, &new.id).wrong_state(state));
        }
        if let Some(tenant) = &new.tenant {
            self.require_tenant(tenant).await?;
        }
        if !self.dry_run {
            for (actor, limit) in [(Some(&new.actor), MAX_SESSIONS_PER_ACTOR), (None, MAX_SESSIONS)] {
                self.run(sql::TRIM_SESSIONS, (self.at, actor, limit - 1)).await?;
            }
            self.run(sql::INSERT_SESSION, (&new.id, Json(new))).await?;
        }
        Ok(Outcome::Created)
    }

    pub(super) async fn end_session(&mut self, id: &str) -> ApplyResult {
        let is_of = |one: &Session, user: &str| {
            one.actor
                .split_once(' ')
                .is_some_and(|(_, name)| name.eq_ignore_ascii_case(user))
        };
        let mut found = login::sessions(self.conn, "").await?;
        found.retain(|one| {
            id.strip_prefix("user:")
                .map_or(one.id == id, |user| is_of(one, user))
        });
        if found.is_empty() {
            return Err(Object::new(Kind::Session, id).not_found());
        }
        if !self.dry_run {
            for one in found {
                self.run(sql::DELETE_SESSION, one.id).await?;
            }
        }
        Ok(Outcome::Changed)
    }

    /// A change ends the sessions of all users, whose roles come from the old settings.
    pub(super) async fn set_oidc(&mut self, settings: Option<&OidcSettings>) -> ApplyResult {
        if login::provider(self.conn).await?.map(|(old, _)| old).as_ref() == settings {
            return Ok(Outcome::Unchanged);
        }
        for mapping in settings.map_or(&[][..], |new| &new.mappings) {
            if let Some(tenant) = &mapping.tenant {
                self.require_tenant(tenant).await?;
            }
        }
        if !self.dry_run {
            self.store_oidc(settings).await?;
            self.run(sql::DELETE_USER_SESSIONS, ()).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Removes the mappings to a deleted tenant, which would otherwise apply to a later one with its name.
    pub(super) async fn unmap_tenant(&mut self, name: &str) -> ApplyResult<()> {
        let Some((mut settings, _)) = login::provider(self.conn).await? else {
            return Ok(());
        };
        settings
            .mappings
            .retain(|mapping| mapping.tenant.as_deref() != Some(name));
        self.store_oidc(Some(&settings)).await
    }

    async fn store_oidc(&mut self, settings: Option<&OidcSettings>) -> ApplyResult<()> {
        match settings {
            Some(new) => self.run(sql::SET_OIDC, (Json(new), self.index)).await,
            None => self.run(sql::DELETE_OIDC, ()).await,
        }
    }
}
