//! What the default trash keeps: deleted volumes, and the content that rollbacks have overwritten.
//!
//! Nobody has asked for it, so it must cost nothing. No total counts it, and it is given up, oldest first, for whatever
//! needs its space, its pool, its node or its tenant.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ReplicaId, VolumeId};

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, Result, query, statements, uuid};
use crate::objects::{snapshot, volume};
use crate::outcome::Outcome;

statements! {
    /// The parameters are a node, a pool and a tenant, each of which may be NULL, and both clocks of the trash.
    EXPENDABLE = "SELECT * FROM (SELECT v.id AS volume, v.tenant, v.expendable AS since, r.replica, r.node, r.pool, \
        unixepoch(v.trash ->> '$.since.time', 'subsec') + (v.trash ->> 'keep_seconds') AS end_time, \
        (v.trash ->> '$.since.clock') + (v.trash ->> 'keep_seconds') AS end_clock \
        FROM volumes v INDEXED BY volumes_trash CROSS JOIN replicas r ON r.volume = v.id \
        WHERE v.trash IS NOT NULL AND v.expendable > 0 \
        UNION ALL SELECT v.id, v.tenant, o.since, t.replica, t.node, t.pool, \
        unixepoch(o.time, 'subsec') + o.keep_seconds, o.clock + o.keep_seconds \
        FROM overwritten o CROSS JOIN volumes v ON v.id = o.volume \
        CROSS JOIN tombstones t ON t.volume = o.volume AND t.held = o.since) \
        WHERE (?1 IS NULL OR node = ?1) AND (?2 IS NULL OR pool = ?2) AND (?3 IS NULL OR tenant = ?3) \
        AND (?4 IS NULL OR end_time <= unixepoch(?4, 'subsec') AND end_clock <= ?5) ORDER BY since, volume, replica";
    IS_FREEING_SPACE = "SELECT EXISTS (SELECT 1 FROM tombstones WHERE node = ?1 AND pool = ?2 AND held = 0) \
        OR EXISTS (SELECT 1 FROM snapshot_copies WHERE phase <> 'ready' AND phase = 'deleting' AND node = ?1 AND pool = ?2)";
}

/// Identifies a deleted volume, or one overwritten content of a volume. The order is that of their age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Item {
    /// Index of the log entry that put it in the trash.
    pub since: u64,
    /// Volume ID.
    pub volume: VolumeId,
}

/// A replica of an [`Item`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpendableReplica {
    /// What it belongs to.
    pub item: Item,
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
}

impl FromRow<'_, SqliteRow> for ExpendableReplica {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            item: Item {
                since: row.try_get("since")?,
                volume: VolumeId(uuid(row, "volume")?),
            },
            replica: ReplicaId(row.try_get("replica")?),
            node: row.try_get("node")?,
            pool: row.try_get("pool")?,
        })
    }
}

/// Selects a part of the default trash.
#[derive(Clone, Copy, Debug)]
pub enum Part<'a> {
    /// All of it.
    All,
    /// What is on a node, or in one of its pools.
    StoredOn(&'a str, Option<&'a str>),
    /// What belongs to a tenant.
    Tenant(&'a str),
    /// What has expired by both the wall clock and the clock of the trash.
    Expired(&'a Time, u64),
}

/// The arguments of [`crate::Action::GiveUp`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GiveUp {
    /// What is deleted.
    pub item: Item,
    /// Why it goes before its time, as a phrase that follows "because".
    pub reason: Option<String>,
}

/// Loads the replicas of a part of the default trash, oldest first.
pub fn replicas<'a>(conn: &'a mut SqliteConnection, part: Part<'a>) -> Loading<'a, Vec<ExpendableReplica>> {
    let (place, tenant, clocks) = match part {
        Part::All => ((None, None), None, (None, 0)),
        Part::StoredOn(node, pool) => ((Some(node), pool), None, (None, 0)),
        Part::Tenant(tenant) => ((None, None), Some(tenant), (None, 0)),
        Part::Expired(now, clock) => ((None, None), None, (Some(now), clock)),
    };
    query(EXPENDABLE, (place, tenant, clocks)).all(conn)
}

/// Loads the items of a part of the default trash, oldest first.
pub fn items<'a>(conn: &'a mut SqliteConnection, part: Part<'a>) -> Loading<'a, Vec<Item>> {
    Box::pin(async move {
        let mut items: Vec<_> = replicas(conn, part).await?.iter().map(|one| one.item).collect();
        items.dedup();
        Ok(items)
    })
}

/// Loads the items that cannot outlast a part of the default trash. An overwritten content needs only one replica.
pub fn lost_with<'a>(conn: &'a mut SqliteConnection, part: Part<'a>) -> Loading<'a, Vec<Item>> {
    Box::pin(async move {
        let (going, mut lost) = (replicas(conn, part).await?, Vec::new());
        for item in items(conn, part).await? {
            let complete = snapshot::complete_replicas(conn, item).await?.unwrap_or_default();
            lost.extend(complete.iter().all(|one| going.contains(one)).then_some(item));
        }
        Ok(lost)
    })
}

/// Whether a node still has to delete replicas or snapshot replicas in a pool.
pub fn is_freeing_space<'a>(conn: &'a mut SqliteConnection, node: &str, pool: &str) -> Loading<'a, bool> {
    query(IS_FREEING_SPACE, (node, pool)).value(conn)
}

impl Apply<'_> {
    pub(crate) async fn give_up(&mut self, GiveUp { item, reason }: &GiveUp) -> ApplyResult {
        let Some(volume) = volume::volume(self.conn, item.volume).await? else {
            return Ok(Outcome::Unchanged);
        };
        let name = volume.trash.as_ref().map_or(&volume.name, |trash| &trash.name);
        let what = if let Some(content) = volume.overwritten.iter().find(|one| one.since == item.since) {
            self.release_overwritten(item.volume, Some(item.since)).await?;
            format!("The overwritten content {name}@{}", content.name)
        } else if volume.expendable == Some(*item) {
            self.purge_expendable(&volume).await?;
            format!("The deleted volume {name}")
        } else {
            return Ok(Outcome::Unchanged);
        };
        if let Some(reason) = reason {
            let message = format!("{what} was purged from the trash early, because {reason}.");
            self.warn("trash-purged-early", &volume.object(), &message)
                .await?;
        } else {
            let message = format!("{what} was purged from the trash, because its time has ended.");
            self.info("trash-purged", &volume.object(), &message).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Gives up what is [`lost_with`] a part of the default trash, or is rejected before it writes.
    pub(crate) async fn give_up_all(&mut self, part: Part<'_>, reason: String) -> ApplyResult<()> {
        let items = lost_with(self.conn, part).await?;
        let commands = items.into_iter().map(|item| GiveUp {
            item,
            reason: Some(reason.clone()),
        });
        let commands: Vec<_> = commands.collect();
        for command in &commands {
            self.begin_trial().await?;
            let checked = Box::pin(self.give_up(command)).await;
            self.end_trial(false).await?;
            checked?;
        }
        for command in &commands {
            Box::pin(self.give_up(command)).await?;
        }
        Ok(())
    }
}
