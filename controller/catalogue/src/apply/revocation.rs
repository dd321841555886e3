//! Revocation of the keys of nodes and controllers.

use super::{Apply, Done};
use crate::ca::{self, MOST_KEYS};
use crate::load;
use crate::outcome::{Object, Outcome, Refused};
use crate::query::integer;
use crate::sql;

impl Apply<'_> {
    /// Before a node joins with a key: there has to be room to remember it on the day it is worth nothing. So nodes can always
    /// be deleted.
    pub(super) async fn need_room_for_key(&mut self, tenant: Option<&str>, object: &Object) -> Done<()> {
        let count: u64 = sqlx::query_scalar(sql::COUNT_KEYS)
            .bind(tenant)
            .fetch_one(&mut *self.conn)
            .await?;
        if count < MOST_KEYS {
            return Ok(());
        }
        let whose = tenant.map_or_else(
            || "of the cluster".to_owned(),
            |tenant| format!("of tenant {tenant}"),
        );
        let state = format!(
            "can't join: the nodes {whose} have used up {MOST_KEYS} keys, the most that are remembered. Another authority for \
             the cluster makes room: storctl controller rotate-authority, then with --finish"
        );
        let object = object.clone();
        Err(Refused::State { object, state }.into())
    }

    /// A key that is nobody's any more. It is remembered for as long as the authority is believed: between nodes the dates of
    /// certificates don't count.
    pub(super) async fn revoke(&mut self, key: &str, tenant: Option<&str>) -> Done<()> {
        sqlx::query(sql::REVOKE)
            .bind(key)
            .bind(integer(self.index))
            .bind(tenant)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Whoever has such a key and was taken for the owner of its name, because the backup knew nothing better, is not.
    pub(super) async fn recall_revoked(&mut self, keys: &[String]) -> Done {
        let unsettled = load::history(self.conn)
            .await?
            .is_some_and(|history| history.unsettled);
        let known = ca::revoked(self.conn).await?;
        let new = |key: &&String| !known.contains(&stor_pki::KeyId((*key).clone()));
        let new: Vec<&String> = keys.iter().filter(new).collect();
        if !unsettled || new.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        for key in new {
            // Nobody's room: whose it was is not known.
            self.revoke(key, Some("")).await?;
            sqlx::query(sql::DELETE_IDENTITY_OF_KEY)
                .bind(key)
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(Outcome::Changed)
    }
}
