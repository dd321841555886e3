//! Failed pools: recording the failure, and replacing the storage.
//!
//! A replacement removes no replica. It marks the pool's replicas as lost, and the leader rebuilds them by the
//! same steps as those of a lost node, so the in-sync set changes only by the usual rules.

use sqlx::{Row, SqliteConnection};
use stor_api::objects::Severity;
use stor_replication::ids::{ReplicaId, VolumeId};

use super::{StoredPoolSpec, pool_object};
use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, from_columns, query, statements, uuid};
use crate::objects::node::{self, EvacuationMode};
use crate::objects::snapshot::{self, SnapshotFilter, SnapshotPhase, SnapshotReplicaPhase};
use crate::objects::volume::{self, Volume, VolumeFilter, VolumePhase};
use crate::outcome::Outcome;

/// Maximum number of volumes and snapshots that a rejection names.
const MAX_NAMED: usize = 5;

statements! {
    POOL_CONDITIONS = "SELECT name, node, ready, failed_since FROM pools ORDER BY node, name";
    POOL_FAILED_SINCE = "SELECT failed_since FROM pools WHERE name = ? AND node = ?";
    SET_POOL_FAILED_SINCE = "UPDATE pools SET failed_since = ? WHERE name = ? AND node = ?";
    REPLACE_POOL = "UPDATE pools SET kind = ?, dir = ?, devices = ?, adopt = ?, revision = ?, ready = 0, \
        replaced = 1, failed_since = NULL, identity = 'null', extension = 'null', \
        errors = json_remove(errors, '$.errors', '$.repairs', '$.last', '$.announced') WHERE name = ? AND node = ?";
    MARK_REPLICAS_LOST = "UPDATE replicas SET lost = 1 WHERE pool = ? AND node = ? AND phase <> 'deleting'";
    LOST_REPLICAS = "SELECT volume, replica, node FROM replicas WHERE lost = 1";
    REPLICA_IS_LOST = "SELECT EXISTS (SELECT 1 FROM replicas WHERE volume = ? AND replica = ? AND lost = 1)";
}

/// Whether a pool works, as last recorded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolCondition {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Its current storage has been usable at least once.
    pub ready: bool,
    /// When it failed; `None` while it works.
    pub failed_since: Option<Time>,
}

from_columns! { PoolCondition: name, node, ready, failed_since }

/// A replica on storage that has been replaced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
}

/// The condition of every pool.
pub fn conditions(conn: &mut SqliteConnection) -> Loading<'_, Vec<PoolCondition>> {
    query(POOL_CONDITIONS, ()).all(conn)
}

/// Lost replicas that still belong to their volumes.
pub fn lost_replicas(conn: &mut SqliteConnection) -> Loading<'_, Vec<LostReplica>> {
    Box::pin(async move {
        let rows = query(LOST_REPLICAS, ()).rows(conn).await?;
        rows.iter()
            .map(|row| {
                Ok(LostReplica {
                    volume: VolumeId(uuid(row, "volume")?),
                    replica: ReplicaId(row.try_get("replica")?),
                    node: row.try_get("node")?,
                })
            })
            .collect()
    })
}

impl Apply<'_> {
    pub(crate) async fn pool_failure(&mut self, name: &str, node: &str, failed: bool) -> ApplyResult {
        let object = pool_object(name, node);
        let pool = self.require_pool(name, node).await?;
        if !pool.ready || self.pool_has_failed(name, node).await? == failed {
            return Ok(Outcome::Unchanged);
        }
        self.run(SET_POOL_FAILED_SINCE, (failed.then_some(self.at), name, node))
            .await?;
        let (severity, kind, status) = if failed {
            (Severity::Warning, "pool-failed", "has failed")
        } else {
            (Severity::Info, "pool-recovered", "has recovered")
        };
        let message = format!("Pool {name} on node {node} {status}.");
        self.event(severity, kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn replace_pool(
        &mut self,
        spec: &StoredPoolSpec,
        expect: u64,
        force: bool,
    ) -> ApplyResult {
        let (name, node) = (spec.name.as_str(), spec.node.as_str());
        let object = pool_object(name, node);
        let pool = self.require_pool(name, node).await?;
        expect_revision(&object, Some(expect), pool.revision)?;
        self.ensure_storage_unused(spec).await?;
        let last = self.last_replicas(name, node).await?;
        if !last.is_empty() && !force {
            let named: Vec<&str> = last.iter().take(MAX_NAMED).map(String::as_str).collect();
            let more = match last.len() - named.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let by = format!("it holds the last good replica of {}{more}", named.join(", "));
            return Err(object.in_use(by));
        }
        self.abandon_snapshot_replicas((node, Some(name))).await?;
        self.forget_overwritten_in(node, name).await?;
        self.run(MARK_REPLICAS_LOST, (name, node)).await?;
        let values = (
            spec.kind.word(),
            &spec.dir,
            Json(&spec.devices),
            spec.adopt,
            self.index,
            name,
            node,
        );
        self.run(REPLACE_POOL, values).await?;
        self.touch(node).await?;
        let message = format!(
            "The storage of pool {name} on node {node} was replaced by {}.",
            spec.dir
        );
        self.warn("pool-replaced", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// The volumes and snapshots that have no good replica outside this pool. A replica in another failed
    /// pool or on an offline node does not count.
    async fn last_replicas(&mut self, name: &str, node: &str) -> ApplyResult<Vec<String>> {
        let mut last = Vec::new();
        let all = volume::volumes_matching(self.conn, VolumeFilter::Node(node)).await?;
        let (expendable, volumes): (Vec<_>, Vec<_>) = all.into_iter().partition(Volume::is_expendable);
        for volume in volumes {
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
            if volume.maybe_stale || here && !elsewhere {
                last.push(format!("volume {}", volume.name));
            }
        }
        let held = snapshot::snapshots(self.conn, SnapshotFilter::StoredOn(node, Some(name))).await?;
        for snapshot in held
            .iter()
            .filter(|snapshot| snapshot.phase == SnapshotPhase::Ready)
            .filter(|snapshot| expendable.iter().all(|one| one.row.volume != snapshot.volume))
        {
            let mut elsewhere = false;
            for snap_replica in snapshot.replicas.values() {
                elsewhere |= snap_replica.phase == SnapshotReplicaPhase::Ready
                    && !snap_replica.is_at(node, name)
                    && self.is_reachable(&snap_replica.node).await?
                    && !self
                        .pool_has_failed(&snap_replica.pool, &snap_replica.node)
                        .await?;
            }
            if !elsewhere {
                last.push(format!("snapshot {}", snapshot.full_name()));
            }
        }
        Ok(last)
    }

    async fn is_reachable(&mut self, node: &str) -> ApplyResult<bool> {
        let node = node::node(self.conn, node).await?;
        Ok(node.is_some_and(|node| {
            node.offline_since.is_none() && node.evacuation != Some(EvacuationMode::Lost)
        }))
    }

    async fn pool_has_failed(&mut self, name: &str, node: &str) -> ApplyResult<bool> {
        let since: Option<Option<String>> = query(POOL_FAILED_SINCE, (name, node))
            .optional_value(self.conn)
            .await?;
        Ok(since.flatten().is_some())
    }

    /// Whether the replica was on storage that has been replaced.
    pub(crate) async fn replica_is_lost(&mut self, volume: &Volume, replica: ReplicaId) -> ApplyResult<bool> {
        Ok(query(REPLICA_IS_LOST, (volume.row.volume, replica))
            .value(self.conn)
            .await?)
    }

    /// Whether the replica is lost or in a failed pool.
    pub(crate) async fn replica_has_failed(
        &mut self,
        volume: &Volume,
        replica: ReplicaId,
    ) -> ApplyResult<bool> {
        let Some((pool, node)) = location(volume, replica) else {
            return Ok(false);
        };
        Ok(self.pool_has_failed(pool, node).await? || self.replica_is_lost(volume, replica).await?)
    }
}

/// The pool and the node of a replica.
fn location(volume: &Volume, replica: ReplicaId) -> Option<(&str, &str)> {
    let (location, member) = (
        volume.locations.get(&replica)?,
        volume.row.replicas.get(&replica)?,
    );
    Some((&location.pool, &member.node))
}
