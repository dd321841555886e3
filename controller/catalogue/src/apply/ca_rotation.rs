//! CA rotation: a new certificate authority replaces the previous one.

use super::{Apply, Done, Weight};
use crate::ca::{self, Authority, Succession};
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::{api_token, sql};

impl Apply<'_> {
    /// Whether one can take the place of the other.
    async fn can_succeed(&mut self, known: &[Authority], of: &Succession) -> Done<()> {
        let state = match known {
            [_, _, ..] => "has two authorities already: the one before has to be dropped first",
            [only] if only.certificate != of.old => "has another authority by now",
            _ => return Ok(()),
        };
        let (object, state) = (self.cluster().await?, state.to_owned());
        Err(Refused::State { object, state }.into())
    }

    pub(super) async fn prepare_authority(&mut self, of: &Succession) -> Done {
        let known = ca::authorities(self.conn).await?;
        self.can_succeed(&known, of).await?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_NEXT_AUTHORITY)
            .bind(&of.new)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn succeed_authority(&mut self, of: &Succession) -> Done {
        let known = ca::authorities(self.conn).await?;
        if known.first().is_some_and(|first| first.certificate == of.new) {
            return Ok(Outcome::Unchanged);
        }
        self.can_succeed(&known, of).await?;
        let object = self.cluster().await?;
        // Of that one every controller has the key, and of no other.
        if ca::next(self.conn).await?.is_some_and(|next| next != of.new) {
            let state = "is getting another authority, by somebody who began after this".to_owned();
            return Err(Refused::State { object, state }.into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.execute(sql::DELETE_AUTHORITIES).await?;
        for (place, certificate, bridge) in [(0, &of.new, Some(&of.bridge)), (1, &of.old, None)] {
            sqlx::query(sql::ADD_AUTHORITY)
                .bind(place)
                .bind(certificate)
                .bind(bridge)
                .bind(integer(self.index))
                .execute(&mut *self.conn)
                .await?;
        }
        let message =
            "Another authority issues certificates; the one before is believed until it is dropped.";
        self.event(Weight::Info, "authority-succeeded", &object, message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn drop_authority(&mut self, stays: &str) -> Done {
        let known = ca::authorities(self.conn).await?;
        let [first, _] = known.as_slice() else {
            return Ok(Outcome::Unchanged);
        };
        if first.certificate != stays {
            let object = self.cluster().await?;
            let state = "has another authority by now".to_owned();
            return Err(Refused::State { object, state }.into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::DROP_OLD_AUTHORITY)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        self.execute(sql::DROP_BRIDGE).await?;
        // Their certificates were of the one that goes. Those that became worthless since may have had new ones.
        sqlx::query(sql::FORGET_REVOKED)
            .bind(integer(first.since))
            .execute(&mut *self.conn)
            .await?;
        let object = self.cluster().await?;
        let message = "The authority that had issued certificates before is not believed any more.";
        self.event(Weight::Info, "authority-dropped", &object, message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// After a restore: of two authorities it is not known how far everybody was, and another one may have been made.
    pub(super) async fn recall_authority(&mut self, issuing: &str) -> Done<()> {
        let known = ca::authorities(self.conn).await?;
        if known.first().is_some_and(|first| first.certificate != issuing) {
            self.execute(sql::DELETE_AUTHORITIES).await?;
        }
        // Whoever had the key of the next one is no controller of this cluster.
        self.execute(sql::DELETE_NEXT_AUTHORITY).await
    }

    pub(super) async fn renew_api_token(&mut self, id: &str, authority: &str) -> Done {
        let Some(token) = api_token::token_by_id(self.conn, id).await? else {
            let object = Object::new(Kind::Token, id);
            return Err(Refused::NoSuch { object }.into());
        };
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let renewed = sqlx::query(sql::RENEW_API_TOKEN)
            .bind(authority)
            .bind(token.name)
            .execute(&mut *self.conn)
            .await?;
        Ok(if renewed.rows_affected() == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }

    pub(super) async fn cluster(&mut self) -> Done<Object> {
        let id = load::cluster_id(self.conn).await?;
        let id = id.map(|id| id.to_string()).unwrap_or_default();
        Ok(Object::new(Kind::Cluster, id))
    }

    async fn execute(&mut self, statement: &'static str) -> Done<()> {
        sqlx::query(statement).execute(&mut *self.conn).await?;
        Ok(())
    }
}
