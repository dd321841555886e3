//! The cluster itself: its ID, its feature version and its rebalance.
//!
//! The catalogue only records that a rebalance is running; the leader plans its moves.

use sqlx::SqliteConnection;
use uuid::Uuid;

use crate::context::{Apply, ApplyResult, unsupported_version};
use crate::db::{Loading, query, statements, uuid};
use crate::feature_version::NEWEST;
use crate::objects::node;
use crate::outcome::{Kind, Object, Outcome};

/// A remote cannot raise the sequence numbers beyond this, so they never overflow.
const MAX_SEQUENCE: u64 = 1 << 62;
/// A catalogue that was stored below this feature version has no record of the recent backups of its volumes.
const RECENT_BACKUPS_VERSION: u32 = 16;

statements! {
    CLUSTER = "SELECT id, created FROM cluster";
    INSERT_CLUSTER = "INSERT INTO cluster (one, id, created) VALUES (1, ?, ?)";
    FEATURE_VERSION = "SELECT level FROM cluster";
    SET_FEATURE_VERSION = "UPDATE cluster SET level = ?";
    SEQUENCE = "SELECT sequence_offset + ? FROM cluster";
    RAISE_SEQUENCE = "UPDATE cluster SET sequence_offset = MAX(sequence_offset, ? - ?)";
    REBALANCE = "SELECT rebalance_moves FROM cluster";
    SET_REBALANCE = "UPDATE cluster SET rebalance_moves = ?";
}

/// Loads the cluster ID, or `None` before the cluster is initialized.
pub fn cluster_id(conn: &mut SqliteConnection) -> Loading<'_, Option<Uuid>> {
    Box::pin(async move {
        query(CLUSTER, ())
            .optional_row(conn)
            .await?
            .map(|row| uuid(&row, "id"))
            .transpose()
    })
}

/// Loads the cluster feature version; see [`crate::feature_version`].
pub fn feature_version(conn: &mut SqliteConnection) -> Loading<'_, u32> {
    Box::pin(async move {
        let version: Option<u32> = query(FEATURE_VERSION, ()).optional_value(conn).await?;
        // A cluster that is not initialized yet has applied no command under an older version.
        Ok(version.unwrap_or(NEWEST))
    })
}

/// While a rebalance runs, how many replicas it may move at a time.
pub fn rebalance(conn: &mut SqliteConnection) -> Loading<'_, Option<u32>> {
    Box::pin(async move {
        let moves: Option<Option<u32>> = query(REBALANCE, ()).optional_value(conn).await?;
        Ok(moves.flatten())
    })
}

impl Apply<'_> {
    pub(crate) async fn cluster(&mut self) -> ApplyResult<Object> {
        let id = cluster_id(self.conn).await?;
        let id = id.map_or_default(|id| id.to_string());
        Ok(Object::new(Kind::Cluster, id))
    }

    /// The sequence number of this command. Those of later commands are higher, also after a catalogue restore.
    pub(crate) async fn sequence(&mut self) -> ApplyResult<Option<u64>> {
        Ok(query(SEQUENCE, self.index).optional_value(self.conn).await?)
    }

    /// Makes later sequence numbers exceed `seen`, which another catalogue may have given to a snapshot of ours.
    pub(crate) async fn raise_sequence(&mut self, seen: u64) -> ApplyResult<()> {
        self.run(RAISE_SEQUENCE, (seen.min(MAX_SEQUENCE), self.index))
            .await
    }

    pub(crate) async fn start_rebalance(&mut self, max_moves: u32) -> ApplyResult {
        let message = format!("A rebalance is running, with at most {max_moves} moves at a time.");
        self.set_rebalance(Some(max_moves), "rebalance-started", &message)
            .await
    }

    pub(crate) async fn end_rebalance(&mut self, finished: bool) -> ApplyResult {
        let (kind, message) = if finished {
            (
                "rebalance-finished",
                "The rebalance has finished: no moves remain.",
            )
        } else {
            ("rebalance-cancelled", "The rebalance was cancelled.")
        };
        self.set_rebalance(None, kind, message).await
    }

    async fn set_rebalance(&mut self, max_moves: Option<u32>, kind: &str, message: &str) -> ApplyResult {
        let id = cluster_id(self.conn).await?.unwrap_or_default();
        let object = Object::new(Kind::Cluster, id.to_string());
        if rebalance(self.conn).await? == max_moves {
            return Ok(Outcome::Unchanged);
        }
        self.run(SET_REBALANCE, max_moves).await?;
        self.info(kind, &object, message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn init_cluster(&mut self, id: Uuid) -> ApplyResult {
        if cluster_id(self.conn).await?.is_some() {
            return Ok(Outcome::Unchanged);
        }
        self.run(INSERT_CLUSTER, (id, self.at)).await?;
        let object = Object::new(Kind::Cluster, id.to_string());
        self.info("cluster-created", &object, "The cluster was created.")
            .await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn raise_feature_version(&mut self, to: u32) -> ApplyResult {
        if to > NEWEST {
            return Err(unsupported_version(to).into());
        }
        let id = cluster_id(self.conn).await?;
        let Some(id) = id.filter(|_| self.feature_version < to) else {
            return Ok(Outcome::Unchanged);
        };
        self.run(SET_FEATURE_VERSION, to).await?;
        if self.feature_version < RECENT_BACKUPS_VERSION && to >= RECENT_BACKUPS_VERSION {
            self.seed_recent_backups().await?;
        }
        if node::allows_checksum_log(self.conn).await? {
            self.touch_all().await?;
        }
        // Do not report an upgrade for a newly created cluster.
        if !node::nodes(self.conn).await?.is_empty() {
            let object = Object::new(Kind::Cluster, id.to_string());
            let message = "All controllers are upgraded; the features of the new version are enabled.";
            self.info("upgrade-finished", &object, message).await?;
        }
        Ok(Outcome::Changed)
    }
}
