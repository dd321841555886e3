//! Signing keys for attach tokens. A key is added when a controller joins, and retired when it is removed.

use stor_attach_token::PublicKey;

use super::{Apply, ApplyResult, Severity};
use crate::load;
use crate::outcome::{Kind, Object, Outcome};
use crate::query::integer;
use crate::sql;

/// Maximum number of retired keys that are kept. A token signed with a retired key can still reopen its epoch
/// after a connection failure, until the token is renewed. Renewal takes minutes, so the limit only matters
/// if a node cannot reach any controller while this many keys are replaced.
pub(super) const MAX_RETIRED_KEYS: u64 = 32;

impl Apply<'_> {
    pub(super) async fn add_signing_key(
        &mut self,
        controller: u64,
        name: &str,
        key: PublicKey,
    ) -> ApplyResult {
        let keys = load::signing_keys(self.conn).await?;
        let mut active = keys
            .iter()
            .filter(|stored| stored.controller == controller && !stored.retired);
        if active.any(|stored| stored.key == key) {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::RETIRE_SIGNING_KEYS)
            .bind(integer(controller))
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::ADD_SIGNING_KEY)
            .bind(key.to_string())
            .bind(integer(controller))
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        self.signing_keys_changed().await?;
        let object = Object::new(Kind::Controller, name);
        let message = format!("Controller {name} signs attach tokens with key {}.", key.id());
        self.event(Severity::Info, "signing-key-added", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn retire_signing_keys(&mut self, controller: u64) -> ApplyResult {
        let keys = load::signing_keys(self.conn).await?;
        if !keys
            .iter()
            .any(|stored| stored.controller == controller && !stored.retired)
        {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::RETIRE_SIGNING_KEYS)
            .bind(integer(controller))
            .execute(&mut *self.conn)
            .await?;
        self.signing_keys_changed().await?;
        Ok(Outcome::Changed)
    }

    /// Trims the retired keys and notifies all nodes, because every node that serves replicas needs the keys.
    async fn signing_keys_changed(&mut self) -> ApplyResult<()> {
        sqlx::query(sql::TRIM_SIGNING_KEYS)
            .bind(integer(MAX_RETIRED_KEYS))
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::TOUCH_NODES)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }
}
