//! Failed pools: recording the failure, and replacing the storage.
//!
//! A replacement removes no replica. It marks the pool's replicas as lost, and the leader rebuilds them by the
//! same steps as those of a lost node, so the in-sync set changes only by the usual rules.

use stor_replication::ids::ReplicaId;

use super::pool::pool_object;
use super::{Apply, Done, Weight, expect_revision, json};
use crate::command::{Leaving, PoolWish};
use crate::feature_version::FAULT_RECOVERY;
use crate::load::{self, Which};
use crate::outcome::{Outcome, Refused};
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::snapshot::{self, CopyPhase, SnapshotPhase};
use crate::sql;

/// A refusal names at most this many volumes and snapshots.
const MAX_NAMED: usize = 5;

impl Apply<'_> {
    pub(super) async fn pool_failure(&mut self, name: &str, node: &str, failed: bool) -> Done {
        let object = pool_object(name, node);
        self.need_level(FAULT_RECOVERY, &object)?;
        let pool = self.need_pool(name, node).await?;
        if !pool.ready || self.pool_has_failed(name, node).await? == failed {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_POOL_FAILED_SINCE)
            .bind(failed.then_some(self.at))
            .bind(name)
            .bind(node)
            .execute(&mut *self.conn)
            .await?;
        let (weight, kind, what) = if failed {
            (Weight::Warning, "pool-failed", "has failed")
        } else {
            (Weight::Info, "pool-recovered", "works again")
        };
        let message = format!("Pool {name} on node {node} {what}.");
        self.event(weight, kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn replace_pool(&mut self, wish: &PoolWish, expect: u64, force: bool) -> Done {
        let (name, node) = (wish.name.as_str(), wish.node.as_str());
        let object = pool_object(name, node);
        self.need_level(FAULT_RECOVERY, &object)?;
        let pool = self.need_pool(name, node).await?;
        expect_revision(&object, Some(expect), pool.revision)?;
        self.storage_is_free(wish).await?;
        let last = self.last_copies(name, node).await?;
        if !last.is_empty() && !force {
            let named: Vec<&str> = last.iter().take(MAX_NAMED).map(String::as_str).collect();
            let more = match last.len() - named.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let by = format!("it holds the last good copy of {}{more}", named.join(", "));
            return Err(Refused::InUse { object, by }.into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.copies_left(&object, (node, Some(name)), true).await?;
        sqlx::query(sql::MARK_REPLICAS_LOST)
            .bind(name)
            .bind(node)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::REPLACE_POOL)
            .bind(wish.kind.word())
            .bind(&wish.dir)
            .bind(json(&wish.devices)?)
            .bind(wish.adopt)
            .bind(integer(self.index))
            .bind(name)
            .bind(node)
            .execute(&mut *self.conn)
            .await?;
        self.touch(node).await?;
        let message = format!(
            "The storage of pool {name} on node {node} was replaced by {}.",
            wish.dir
        );
        self.event(Weight::Warning, "pool-replaced", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// The volumes and snapshots that have no good copy outside this pool. A copy in another failed pool or on
    /// a node that is offline does not count.
    async fn last_copies(&mut self, name: &str, node: &str) -> Done<Vec<String>> {
        let mut last = Vec::new();
        for volume in load::volumes_which(self.conn, Which::On(node)).await? {
            let is_here = |id: &ReplicaId| location(&volume, *id) == Some((name, node));
            if volume.phase == VolumePhase::Deleting || !volume.row.replicas.keys().any(is_here) {
                continue;
            }
            let (mut here, mut elsewhere) = (false, false);
            for id in volume.row.in_sync() {
                if is_here(&id) {
                    here = true;
                } else if let Some((_, node)) = location(&volume, id) {
                    elsewhere |=
                        self.is_reachable(node).await? && !self.replica_has_failed(&volume, id).await?;
                }
            }
            // After a catalogue restore, the recorded in-sync set may be out of date.
            if volume.doubt || here && !elsewhere {
                last.push(format!("volume {}", volume.name));
            }
        }
        let held = snapshot::snapshots(self.conn, snapshot::Which::At(node, Some(name))).await?;
        for one in held.iter().filter(|one| one.phase == SnapshotPhase::Ready) {
            let mut elsewhere = false;
            for copy in one.copies.values() {
                elsewhere |= copy.phase == CopyPhase::Ready
                    && !copy.is_at(node, name)
                    && self.is_reachable(&copy.node).await?
                    && !self.pool_has_failed(&copy.pool, &copy.node).await?;
            }
            if !elsewhere {
                last.push(format!("snapshot {}", one.title()));
            }
        }
        Ok(last)
    }

    async fn is_reachable(&mut self, node: &str) -> Done<bool> {
        let node = load::node(self.conn, node).await?;
        Ok(node.is_some_and(|node| node.offline_since.is_none() && node.leaving != Some(Leaving::Lost)))
    }

    async fn pool_has_failed(&mut self, name: &str, node: &str) -> Done<bool> {
        let since: Option<Option<String>> = sqlx::query_scalar(sql::POOL_FAILED_SINCE)
            .bind(name)
            .bind(node)
            .fetch_optional(&mut *self.conn)
            .await?;
        Ok(since.flatten().is_some())
    }

    /// Whether the replica was on storage that has been replaced. Never true before [`FAULT_RECOVERY`].
    pub(super) async fn replica_is_lost(&mut self, volume: &Volume, replica: ReplicaId) -> Done<bool> {
        Ok(sqlx::query_scalar(sql::REPLICA_IS_LOST)
            .bind(volume.row.volume.to_string())
            .bind(replica.0)
            .fetch_one(&mut *self.conn)
            .await?)
    }

    /// Whether the replica is lost or in a failed pool. Never true before [`FAULT_RECOVERY`].
    pub(super) async fn replica_has_failed(&mut self, volume: &Volume, replica: ReplicaId) -> Done<bool> {
        let Some((pool, node)) = location(volume, replica) else {
            return Ok(false);
        };
        Ok(self.pool_has_failed(pool, node).await? || self.replica_is_lost(volume, replica).await?)
    }
}

/// The pool and the node of a replica.
fn location(volume: &Volume, replica: ReplicaId) -> Option<(&str, &str)> {
    let (place, member) = (volume.places.get(&replica)?, volume.row.replicas.get(&replica)?);
    Some((&place.pool, &member.node))
}
