//! The identity of a pool's storage. It outlives the node's own state, and does not depend on any path.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::outcome::Outcome;

statements! {
    SET_POOL_IDENTITY = "UPDATE pools SET identity = ? WHERE name = ? AND node = ?";
}

/// What identifies the storage of a pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolIdentity {
    /// The ID in its marker, or in the tags of its thin pool.
    pub id: Uuid,
    /// The UUIDs of its file system or physical volumes, and of the RAID and encrypted devices below them.
    pub uuids: Vec<String>,
}

/// The arguments of [`crate::Action::PoolIdentified`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolIdentified {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// The pool's revision when the node's report was read.
    pub expect: u64,
    /// What the node reports.
    pub identity: PoolIdentity,
}

impl Apply<'_> {
    pub(crate) async fn pool_identified(&mut self, args: &PoolIdentified) -> ApplyResult {
        let pool = self.require_pool(&args.name, &args.node).await?;
        // After a replacement, the report may be about the old storage.
        if pool.revision != args.expect || pool.identity.as_ref() == Some(&args.identity) {
            return Ok(Outcome::Unchanged);
        }
        self.run(SET_POOL_IDENTITY, (Json(&args.identity), &args.name, &args.node))
            .await?;
        self.touch(&args.node).await?;
        Ok(Outcome::Changed)
    }
}
