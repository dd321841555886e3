//! Signing keys for attach tokens. A key is added when a controller joins, and retired when it is removed.

use stor_attach_token::PublicKey;

use super::{Apply, ApplyResult};
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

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
        self.run(sql::RETIRE_SIGNING_KEYS, controller).await?;
        self.run(sql::ADD_SIGNING_KEY, (key.to_string(), controller, self.index))
            .await?;
        self.signing_keys_changed().await?;
        let object = Object::new(Kind::Controller, name);
        let message = format!("Controller {name} signs attach tokens with key {}.", key.id());
        self.info("signing-key-added", &object, &message).await?;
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
        self.run(sql::RETIRE_SIGNING_KEYS, controller).await?;
        self.signing_keys_changed().await?;
        Ok(Outcome::Changed)
    }

    /// Trims the retired keys and notifies all nodes, because every node that serves replicas needs the keys.
    async fn signing_keys_changed(&mut self) -> ApplyResult<()> {
        self.run(sql::TRIM_SIGNING_KEYS, MAX_RETIRED_KEYS).await?;
        self.run(sql::TOUCH_NODES, self.index).await
    }
}
