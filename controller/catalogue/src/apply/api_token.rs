//! Creation and deletion of API tokens.

use super::{Apply, Done, Weight, expect_revision};
use crate::api_token::{self, NewApiToken};
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::sql;

/// Tokens there may be; each is looked at when one is wrong.
const MOST: u64 = 10_000;

impl Apply<'_> {
    pub(super) async fn add_api_token(&mut self, new: &NewApiToken) -> Done {
        let object = Object::new(Kind::Token, &new.name);
        if let Some(found) = api_token::token(self.conn, &new.name).await? {
            // The same one again, of a request whose answer was lost.
            if found.id == new.id && found.secret == new.secret {
                return Ok(Outcome::Unchanged);
            }
            let difference = "its secret is shown only once".to_owned();
            return Err(Refused::Exists { object, difference }.into());
        }
        // No two have the same public part, whoever chose what it is made of.
        if api_token::token_by_id(self.conn, &new.id).await?.is_some() {
            let difference = "another token is made of the same nonce".to_owned();
            return Err(Refused::Exists { object, difference }.into());
        }
        if let Some(tenant) = &new.tenant {
            self.need_tenant(tenant).await?;
        }
        let count: u64 = sqlx::query_scalar(sql::COUNT_API_TOKENS)
            .fetch_one(&mut *self.conn)
            .await?;
        if count >= MOST {
            let state = format!("is one too many: there are {MOST} tokens");
            return Err(Refused::State { object, state }.into());
        }
        if self.dry {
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
            .bind(&new.authority)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        let until = match &new.expires {
            Some(expires) => format!("until {expires}"),
            None => "until it is deleted".to_owned(),
        };
        let message = format!(
            "A token with the role {} was made, good {until}.",
            new.role.word()
        );
        self.event(Weight::Info, "token-made", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn delete_api_token(&mut self, name: &str, expect: Option<u64>) -> Done {
        let object = Object::new(Kind::Token, name);
        let Some(found) = api_token::token(self.conn, name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        expect_revision(&object, expect, found.revision)?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::DELETE_API_TOKEN)
            .bind(name)
            .execute(&mut *self.conn)
            .await?;
        self.event(
            Weight::Info,
            "token-deleted",
            &object,
            "The token is good for nothing any more.",
        )
        .await?;
        Ok(Outcome::Changed)
    }
}
