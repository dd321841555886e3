//! Revocation of the keys of nodes and controllers.

use super::{Apply, ApplyResult};
use crate::ca::{self, MAX_NODE_KEYS};
use crate::load;
use crate::outcome::{Object, Outcome, Rejected};
use crate::query::integer;
use crate::sql;

impl Apply<'_> {
    /// Checks the key limit before a node joins. Every key in use reserves an entry in the revocation list,
    /// so a node can always be deleted.
    pub(super) async fn check_key_limit(&mut self, tenant: Option<&str>, object: &Object) -> ApplyResult<()> {
        let count: u64 = sqlx::query_scalar(sql::COUNT_KEYS)
            .bind(tenant)
            .fetch_one(&mut *self.conn)
            .await?;
        if count < MAX_NODE_KEYS {
            return Ok(());
        }
        let scope = tenant.map_or_else(
            || "of the cluster".to_owned(),
            |tenant| format!("of tenant {tenant}"),
        );
        let state = format!(
            "cannot join: the nodes {scope} have reached the limit of {MAX_NODE_KEYS} active and revoked keys. \
             Rotate the CA to clear the revoked keys: run `storctl controller rotate-authority`, then run \
             it again with --finish"
        );
        let object = object.clone();
        Err(Rejected::State { object, state }.into())
    }

    /// Adds a key to the revocation list. It stays there as long as its CA is trusted, because nodes ignore
    /// certificate dates on connections between them.
    pub(super) async fn revoke(&mut self, key: &str, tenant: Option<&str>) -> ApplyResult<()> {
        sqlx::query(sql::REVOKE)
            .bind(key)
            .bind(integer(self.index))
            .bind(tenant)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Restores revocations that nodes report during recovery, and removes the enrollments that the backup
    /// still lists for those keys.
    pub(super) async fn recover_revoked_keys(&mut self, keys: &[String]) -> ApplyResult {
        let in_recovery = load::timeline(self.conn)
            .await?
            .is_some_and(|timeline| timeline.in_recovery);
        let revoked = ca::revoked(self.conn).await?;
        let new = |key: &&String| !revoked.contains(&stor_pki::KeyId((*key).clone()));
        let new: Vec<&String> = keys.iter().filter(new).collect();
        if !in_recovery || new.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        for key in new {
            // The key's tenant is unknown, so the key counts towards no key limit.
            self.revoke(key, Some("")).await?;
            sqlx::query(sql::DELETE_IDENTITY_OF_KEY)
                .bind(key)
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(Outcome::Changed)
    }
}
