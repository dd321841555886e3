//! Tombstones: removed replicas whose files still exist.
//!
//! A node deletes the files when it learns of the tombstone. The tombstone is removed when the node reports the
//! deletion, or when the node or pool is forcibly deleted.

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{Lineage, ReplicaId, VolumeId};

use crate::Time;
use crate::context::{Apply, ApplyResult, count};
use crate::db::{Loading, Result, query, statements, uuid};
use crate::objects::expendable::Part;
use crate::objects::pool::pool_object;
use crate::objects::volume::{ForcedDelete, Volume};
use crate::outcome::{Kind, Object};

statements! {
    TOMBSTONES = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held > 0 AS held, \
        held > 1 AS is_expendable FROM tombstones \
        ORDER BY volume, replica";
    TOMBSTONES_ON = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held > 0 AS held, \
        held > 1 AS is_expendable FROM tombstones \
        WHERE node = ? ORDER BY volume, replica";
    TOMBSTONE = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held > 0 AS held, \
        held > 1 AS is_expendable FROM tombstones \
        WHERE volume = ? AND replica = ?";
    INSERT_TOMBSTONE = "INSERT INTO tombstones (volume, replica, name, node, pool, size, lineage, allocated, deleted) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
    pub(crate) DELETE_TOMBSTONE = "DELETE FROM tombstones WHERE volume = ? AND replica = ?";
}

/// A removed replica whose files its node has not deleted yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tombstone {
    /// The volume's id.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// The volume's name, which another volume may use by now.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// The volume's size.
    pub size: u64,
    /// The lineage of the replica's data.
    pub lineage: Lineage,
    /// Allocated bytes as last reported, if known.
    pub allocated: Option<u64>,
    /// When the volume was deleted.
    pub deleted: Time,
    /// The files must be kept for now, because the volume's rollback can still be undone.
    pub held: bool,
    /// That rollback has finished; see [`crate::expendable`].
    pub is_expendable: bool,
}

impl FromRow<'_, SqliteRow> for Tombstone {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            replica: ReplicaId(row.try_get("replica")?),
            name: row.try_get("name")?,
            node: row.try_get("node")?,
            pool: row.try_get("pool")?,
            size: row.try_get("size")?,
            lineage: Lineage(uuid(row, "lineage")?),
            allocated: row.try_get("allocated")?,
            deleted: row.try_get("deleted")?,
            held: row.try_get("held")?,
            is_expendable: row.try_get("is_expendable")?,
        })
    }
}

/// Loads the tombstones of one node, or of all nodes.
pub fn tombstones<'a>(conn: &'a mut SqliteConnection, node: Option<&'a str>) -> Loading<'a, Vec<Tombstone>> {
    match node {
        Some(node) => query(TOMBSTONES_ON, node).all(conn),
        None => query(TOMBSTONES, ()).all(conn),
    }
}

/// Loads the tombstone of one replica.
pub fn tombstone(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> Loading<'_, Option<Tombstone>> {
    query(TOMBSTONE, (volume, replica)).optional(conn)
}

impl Apply<'_> {
    /// Creates a tombstone for each replica of a volume.
    pub(crate) async fn create_tombstones(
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
        let values = (
            volume.row.volume,
            replica,
            &volume.name,
            &member.node,
            pool,
            volume.row.size,
            volume.row.lineage,
            allocated,
            self.at,
        );
        self.run(INSERT_TOMBSTONE, values).await
    }

    /// Removes a tombstone after its node has deleted the replica. Returns whether the tombstone existed.
    pub(super) async fn tombstone_cleaned_up(
        &mut self,
        node: &str,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> ApplyResult<bool> {
        let found = tombstone(self.conn, volume, replica).await?;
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
    async fn tombstones_on(&mut self, node: &str, pool: Option<&str>) -> ApplyResult<Vec<Tombstone>> {
        let mut tombstones = tombstones(self.conn, Some(node)).await?;
        tombstones.retain(|tombstone| pool.is_none_or(|pool| tombstone.pool == pool));
        Ok(tombstones)
    }

    /// Gives up what a node or a pool that is being deleted still holds of deleted volumes and of snapshots. Without
    /// `force`, that may only be the default trash. Nothing is written before a rejection.
    pub(crate) async fn abandon_storage(
        &mut self,
        object: &Object,
        (node, pool): (&str, Option<&str>),
        force: bool,
    ) -> ApplyResult<()> {
        if !force {
            self.ensure_no_snapshot_replicas(object, (node, pool)).await?;
            let tombstones = self.tombstones_on(node, pool).await?;
            let pending = tombstones.iter().filter(|one| !one.is_expendable).count();
            if pending > 0 {
                let replicas = count(pending as u64, "replica");
                return Err(object.in_use(format!(
                    "cleanup is still pending for {replicas} of deleted volumes"
                )));
            }
        }
        self.give_up_all(Part::StoredOn(node, pool), format!("{object} was deleted"))
            .await?;
        self.abandon_snapshot_replicas((node, pool)).await?;
        let tombstones = self.tombstones_on(node, pool).await?;
        self.abandon_tombstones(&tombstones).await
    }

    /// Removes tombstones without cleanup, and records a warning that their files remain on the node.
    async fn abandon_tombstones(&mut self, tombstones: &[Tombstone]) -> ApplyResult<()> {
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
        self.run(DELETE_TOMBSTONE, (tombstone.volume, tombstone.replica))
            .await
    }
}
