//! Revocation of the keys of nodes and controllers.

use super::{Apply, ApplyResult};
use crate::ca::{self, MAX_NODE_KEYS};
use crate::db::query;
use crate::outcome::{Object, Outcome};
use crate::{load, sql};

impl Apply<'_> {
    /// Checks the key limit before a node joins. Every key in use reserves an entry in the revocation list,
    /// so a node can always be deleted.
    pub(super) async fn check_key_limit(&mut self, tenant: Option<&str>, object: &Object) -> ApplyResult<()> {
        let count: u64 = query(sql::COUNT_KEYS, tenant).value(self.conn).await?;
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
        Err(object.wrong_state(state))
    }

    /// Adds a key to the revocation list. It stays there as long as its CA is trusted, because nodes ignore
    /// certificate dates on connections between them.
    pub(super) async fn revoke(&mut self, key: &str, tenant: Option<&str>) -> ApplyResult<()> {
        self.run(sql::REVOKE, (key, self.index, tenant)).await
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
            self.run(sql::DELETE_IDENTITY_OF_KEY, key).await?;
        }
        Ok(Outcome::Changed)
    }
}
