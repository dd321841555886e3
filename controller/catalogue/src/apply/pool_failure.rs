//! Failed pools: recording the failure, and replacing the storage.
//!
//! A replacement removes no replica. It marks the pool's replicas as lost, and the leader rebuilds them by the
//! same steps as those of a lost node, so the in-sync set changes only by the usual rules.

use stor_replication::ids::ReplicaId;

use super::pool::pool_object;
use super::{Apply, ApplyResult, Severity, expect_revision};
use crate::command::{EvacuationMode, StoredPoolSpec};
use crate::db::{Json, query};
use crate::feature_version::FAULT_RECOVERY;
use crate::load::{self, VolumeFilter};
use crate::outcome::Outcome;
use crate::row::{Volume, VolumePhase};
use crate::snapshot::{self, SnapshotPhase, SnapshotReplicaPhase};
use crate::sql;

/// Maximum number of volumes and snapshots that a rejection names.
const MAX_NAMED: usize = 5;

impl Apply<'_> {
    pub(super) async fn pool_failure(&mut self, name: &str, node: &str, failed: bool) -> ApplyResult {
        let object = pool_object(name, node);
        self.require_feature_version(FAULT_RECOVERY, &object)?;
        let pool = self.require_pool(name, node).await?;
        if !pool.ready || self.pool_has_failed(name, node).await? == failed {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(
            sql::SET_POOL_FAILED_SINCE,
            (failed.then_some(self.at), name, node),
        )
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

    pub(super) async fn replace_pool(
        &mut self,
        spec: &StoredPoolSpec,
        expect: u64,
        force: bool,
    ) -> ApplyResult {
        let (name, node) = (spec.name.as_str(), spec.node.as_str());
        let object = pool_object(name, node);
        self.require_feature_version(FAULT_RECOVERY, &object)?;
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
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.abandon_snapshot_replicas(&object, (node, Some(name)), true)
            .await?;
        self.run(sql::MARK_REPLICAS_LOST, (name, node)).await?;
        self.run(
            sql::REPLACE_POOL,
            (
                spec.kind.word(),
                &spec.dir,
                Json(&spec.devices),
                spec.adopt,
                self.index,
                name,
                node,
            ),
        )
        .await?;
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
        for volume in load::volumes_matching(self.conn, VolumeFilter::Node(node)).await? {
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
            if volume.unverified || here && !elsewhere {
                last.push(format!("volume {}", volume.name));
            }
        }
        let held =
            snapshot::snapshots(self.conn, snapshot::SnapshotFilter::StoredOn(node, Some(name))).await?;
        for snapshot in held
            .iter()
            .filter(|snapshot| snapshot.phase == SnapshotPhase::Ready)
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
        let node = load::node(self.conn, node).await?;
        Ok(node.is_some_and(|node| {
            node.offline_since.is_none() && node.evacuation != Some(EvacuationMode::Lost)
        }))
    }

    async fn pool_has_failed(&mut self, name: &str, node: &str) -> ApplyResult<bool> {
        let since: Option<Option<String>> = query(sql::POOL_FAILED_SINCE, (name, node))
            .optional_value(self.conn)
            .await?;
        Ok(since.flatten().is_some())
    }

    /// Whether the replica was on storage that has been replaced. Never true before [`FAULT_RECOVERY`].
    pub(super) async fn replica_is_lost(&mut self, volume: &Volume, replica: ReplicaId) -> ApplyResult<bool> {
        Ok(query(sql::REPLICA_IS_LOST, (volume.row.volume, replica))
            .value(self.conn)
            .await?)
    }

    /// Whether the replica is lost or in a failed pool. Never true before [`FAULT_RECOVERY`].
    pub(super) async fn replica_has_failed(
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
