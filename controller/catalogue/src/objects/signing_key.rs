//! Signing keys for attach tokens. A key is added when a controller joins, and retired when it is removed.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_attach_token::PublicKey;

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, Result, parsed, query, statements};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of retired keys that are kept. A token signed with a retired key can still reopen its epoch
/// after a connection failure, until the token is renewed. Renewal takes minutes, so the limit only matters
/// if a node cannot reach any controller while this many keys are replaced.
const MAX_RETIRED_KEYS: u64 = 32;

statements! {
    SIGNING_KEYS = "SELECT key, controller, retired FROM signers ORDER BY added, key";
    ADD_SIGNING_KEY = "INSERT INTO signers (key, controller, retired, added) VALUES (?, ?, 0, ?) \
        ON CONFLICT (key) DO UPDATE SET controller = excluded.controller, retired = 0, added = excluded.added";
    RETIRE_SIGNING_KEYS = "UPDATE signers SET retired = 1 WHERE controller = ?";
    /// Deletes the oldest retired keys. `?` is the number of retired keys to keep.
    TRIM_SIGNING_KEYS = "DELETE FROM signers WHERE retired = 1 AND key NOT IN \
        (SELECT key FROM signers WHERE retired = 1 ORDER BY added DESC, key LIMIT ?)";
}

/// A controller's public key for attach tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenSigningKey {
    /// Raft ID of the controller.
    pub controller: u64,
    /// The public key.
    pub key: PublicKey,
    /// Tokens signed with a retired key cannot open a new epoch.
    pub retired: bool,
}

impl FromRow<'_, SqliteRow> for TokenSigningKey {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            controller: row.try_get("controller")?,
            key: parsed(row, "key", |text| text.parse().ok())?,
            retired: row.try_get("retired")?,
        })
    }
}

/// The arguments of [`crate::Action::AddSigningKey`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddSigningKey {
    /// Raft ID of the controller.
    pub controller: u64,
    /// Controller name, for the event.
    pub name: String,
    /// The public key.
    pub key: PublicKey,
}

/// Loads the token signing keys of all controllers, oldest first.
pub fn signing_keys(conn: &mut SqliteConnection) -> Loading<'_, Vec<TokenSigningKey>> {
    query(SIGNING_KEYS, ()).all(conn)
}

impl Apply<'_> {
    pub(crate) async fn add_signing_key(
        &mut self,
        controller: u64,
        name: &str,
        key: PublicKey,
    ) -> ApplyResult {
        let keys = signing_keys(self.conn).await?;
        let mut active = keys
            .iter()
            .filter(|stored| stored.controller == controller && !stored.retired);
        if active.any(|stored| stored.key == key) {
            return Ok(Outcome::Unchanged);
        }
        self.run(RETIRE_SIGNING_KEYS, controller).await?;
        self.run(ADD_SIGNING_KEY, (key.to_string(), controller, self.index))
            .await?;
        self.signing_keys_changed().await?;
        let object = Object::new(Kind::Controller, name);
        let message = format!("Controller {name} signs attach tokens with key {}.", key.id());
        self.info("signing-key-added", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn retire_signing_keys(&mut self, controller: u64) -> ApplyResult {
        let keys = signing_keys(self.conn).await?;
        if !keys
            .iter()
            .any(|stored| stored.controller == controller && !stored.retired)
        {
            return Ok(Outcome::Unchanged);
        }
        self.run(RETIRE_SIGNING_KEYS, controller).await?;
        self.signing_keys_changed().await?;
        Ok(Outcome::Changed)
    }

    /// Trims the retired keys and notifies all nodes, because every node that serves replicas needs the keys.
    async fn signing_keys_changed(&mut self) -> ApplyResult<()> {
        self.run(TRIM_SIGNING_KEYS, MAX_RETIRED_KEYS).await?;
        self.touch_all().await
    }
}
