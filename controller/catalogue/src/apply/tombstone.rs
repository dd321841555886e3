//! Tombstones and forced deletion.
//!
//! A forced deletion removes the volume from the catalogue immediately, and records each of its replicas as a
//! tombstone. A node deletes the files when it learns of the tombstone. The tombstone is removed when the
//! node reports the deletion, or when the node or pool is forcibly deleted.

use stor_replication::ids::{ReplicaId, VolumeId};

use super::node::count;
use super::pool::pool_object;
use super::volume_delete::ensure_deletable;
use super::{Apply, ApplyError, ApplyResult};
use crate::command::ForcedDelete;
use crate::outcome::{Kind, Object, Outcome};
use crate::row::{Tombstone, Volume};
use crate::{load, sql};

/// The rejection for deleting a node or pool that still has tombstones.
pub(super) fn pending_cleanup(object: &Object, tombstones: &[Tombstone]) -> ApplyError {
    let by = format!(
        "cleanup is still pending for {} of deleted volumes",
        count(tombstones.len() as u64, "replica")
    );
    object.in_use(by)
}

impl Apply<'_> {
    pub(super) async fn force_delete_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        force: &ForcedDelete,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        ensure_deletable(&volume, expect, false, Some(force))?;
        let snapshots = self.ensure_no_live_snapshots(&volume).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.remove_failed_snapshots(&snapshots).await?;
        self.drop_secondaries(&volume).await?;
        self.end_restore(volume.row.volume, false).await?;
        self.replace_with_tombstones(&volume, force).await?;
        let mut nodes: Vec<&str> = volume.row.replicas.values().map(|m| m.node.as_str()).collect();
        nodes.sort_unstable();
        let message = format!(
            "Volume {name} was forcibly deleted; its replicas on {} will be removed as soon as the nodes \
             are able to.",
            nodes.join(", ")
        );
        self.warn("volume-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Deletes a volume's rows and creates tombstones for its replicas.
    async fn replace_with_tombstones(&mut self, volume: &Volume, force: &ForcedDelete) -> ApplyResult<()> {
        self.create_tombstones(volume, force).await?;
        for statement in [
            sql::DELETE_REPLICAS,
            sql::DELETE_ATTACHMENT,
            sql::DELETE_SCRUB,
            sql::DELETE_VOLUME,
        ] {
            self.run(statement, volume.row.volume).await?;
        }
        self.release_previous_state(volume.row.volume).await?;
        self.touch_replica_nodes(volume).await?;
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        Ok(())
    }

    /// Creates a tombstone for each replica of a volume.
    pub(super) async fn create_tombstones(
        &mut self,
        volume: &Volume,
        force: &ForcedDelete,
    ) -> ApplyResult<()> {
        for replica in volume.row.replicas.keys() {
            let allocated = force.allocated.iter().find(|(of, _)| of == replica);
            self.create_tombstone(volume, *replica, allocated.map(|(_, bytes)| *bytes))
                .await?;
        }
        Ok(())
    }

    /// Creates the tombstone of one replica.
    pub(super) async fn create_tombstone(
        &mut self,
        volume: &Volume,
        replica: ReplicaId,
        allocated: Option<u64>,
    ) -> ApplyResult<()> {
        let Some(member) = volume.row.replicas.get(&replica) else {
            return Ok(());
        };
        let pool = volume
            .locations
            .get(&replica)
            .map_or("", |location| location.pool.as_str());
        self.run(
            sql::INSERT_TOMBSTONE,
            (
                volume.row.volume,
                replica,
                &volume.name,
                &member.node,
                pool,
                volume.row.size,
                volume.row.lineage,
                allocated,
                self.at,
            ),
        )
        .await
    }

    /// Removes a tombstone after its node has deleted the replica. Returns whether the tombstone existed.
    pub(super) async fn tombstone_cleaned_up(
        &mut self,
        node: &str,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> ApplyResult<bool> {
        let found = load::tombstone(self.conn, volume, replica).await?;
        let Some(tombstone) = found.filter(|tombstone| tombstone.node == node) else {
            return Ok(false);
        };
        self.remove_tombstone(&tombstone).await?;
        self.touch(node).await?;
        let message = format!(
            "Node {node} finished cleaning up its removed replica of volume {}.",
            tombstone.name
        );
        let object = Object::new(Kind::Volume, &tombstone.name);
        self.info("replica-removed-late", &object, &message).await?;
        Ok(true)
    }

    /// Loads the tombstones of a node, or of one of its pools.
    pub(super) async fn tombstones_on(
        &mut self,
        node: &str,
        pool: Option<&str>,
    ) -> ApplyResult<Vec<Tombstone>> {
        let mut tombstones = load::tombstones(self.conn, Some(node)).await?;
        tombstones.retain(|tombstone| pool.is_none_or(|pool| tombstone.pool == pool));
        Ok(tombstones)
    }

    /// Removes tombstones without cleanup, and records a warning that their files remain on the node.
    pub(super) async fn abandon_tombstones(&mut self, tombstones: &[Tombstone]) -> ApplyResult<()> {
        for tombstone in tombstones {
            self.remove_tombstone(tombstone).await?;
            let Tombstone { name, node, pool, .. } = tombstone;
            let message = format!("Files of the deleted volume {name} remain in pool {pool} on node {node}.");
            self.warn("replica-left-behind", &pool_object(pool, node), &message)
                .await?;
        }
        Ok(())
    }

    async fn remove_tombstone(&mut self, tombstone: &Tombstone) -> ApplyResult<()> {
        self.run(sql::DELETE_TOMBSTONE, (tombstone.volume, tombstone.replica))
            .await
    }
}
