//! Reads the catalogue. A row that does not decode is an error of the database, never a default.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{Row, SqliteConnection};
use stor_replication::ids::{ReplicaId, VolumeId};
use uuid::Uuid;

use super::row::{
    Class, CutOff, Event, History, JoinToken, Node, Pool, PoolOn, ReplicaPhase, Signer, Tombstone, Volume,
};
use super::sql;
use crate::feature_version::NEWEST;

mod decode;
pub mod pool_failure;

use crate::query::{Loading, integer};
pub use decode::eject_reason;
use decode::{Guest, Replica, uuid};

/// A replica whose files are being made or removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moving {
    /// Volume.
    pub volume: VolumeId,
    /// Replica.
    pub replica: ReplicaId,
    /// Node.
    pub node: String,
    /// Creating or deleting.
    pub phase: ReplicaPhase,
}

/// Identity of the cluster, once it has one.
pub fn cluster_id(conn: &mut SqliteConnection) -> Loading<'_, Option<Uuid>> {
    Box::pin(async move {
        sqlx::query(sql::CLUSTER)
            .fetch_optional(conn)
            .await?
            .map(|row| uuid(&row, "id"))
            .transpose()
    })
}

/// By which rules commands are applied, see [`crate::feature_version`].
pub fn level(conn: &mut SqliteConnection) -> Loading<'_, u32> {
    Box::pin(async move {
        let level: Option<u32> = sqlx::query_scalar(sql::LEVEL).fetch_optional(conn).await?;
        // Where there is no cluster yet, nobody has decided anything by older ones.
        Ok(level.unwrap_or(NEWEST))
    })
}

/// While a rebalance runs, how many replicas it may move at a time.
pub fn rebalance(conn: &mut SqliteConnection) -> Loading<'_, Option<u32>> {
    Box::pin(async move {
        let moves: Option<Option<u32>> = sqlx::query_scalar(sql::REBALANCE).fetch_optional(conn).await?;
        Ok(moves.flatten())
    })
}

/// The keys of all controllers, oldest first.
pub fn signers(conn: &mut SqliteConnection) -> Loading<'_, Vec<Signer>> {
    Box::pin(async move { sqlx::query_as(sql::SIGNERS).fetch_all(conn).await })
}

/// The history of the catalogue, once the cluster has its identity.
pub fn history(conn: &mut SqliteConnection) -> Loading<'_, Option<History>> {
    Box::pin(async move {
        let Some(row) = sqlx::query(sql::HISTORY).fetch_optional(conn).await? else {
            return Ok(None);
        };
        Ok(Some(History {
            id: uuid(&row, "history")?,
            generation: row.try_get("generation")?,
            restored: row.try_get("restored")?,
            unsettled: row.try_get("unsettled")?,
        }))
    })
}

/// Whether nodes are to keep what this history does not mention: it is not settled, or a row is in doubt.
pub fn keeps(conn: &mut SqliteConnection) -> Loading<'_, bool> {
    Box::pin(async move { sqlx::query_scalar(sql::KEEPS).fetch_one(conn).await })
}

/// All nodes, by name.
pub fn nodes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Node>> {
    Box::pin(async move { sqlx::query_as(sql::NODES).fetch_all(conn).await })
}

/// A page of nodes.
pub fn nodes_page<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Node>> {
    Box::pin(async move {
        sqlx::query_as(sql::NODES_PAGE)
            .bind(after)
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}

/// One node.
pub fn node<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Node>> {
    Box::pin(async move { sqlx::query_as(sql::NODE).bind(name).fetch_optional(conn).await })
}

/// A token to join with.
pub fn join_token<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<JoinToken>> {
    Box::pin(async move {
        sqlx::query_as(sql::JOIN_TOKEN)
            .bind(id)
            .fetch_optional(conn)
            .await
    })
}

/// Fingerprint of the key that joined last under a name.
pub fn identity_key<'a>(
    conn: &'a mut SqliteConnection,
    role: &'a str,
    name: &'a str,
) -> Loading<'a, Option<String>> {
    Box::pin(async move {
        sqlx::query_scalar(sql::IDENTITY_KEY)
            .bind(role)
            .bind(name)
            .fetch_optional(conn)
            .await
    })
}

/// Nodes last recorded as online.
pub fn nodes_online(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    Box::pin(async move { sqlx::query_scalar(sql::NODES_ONLINE).fetch_all(conn).await })
}

/// All pools, by name and node.
pub fn pools(conn: &mut SqliteConnection) -> Loading<'_, Vec<Pool>> {
    Box::pin(async move { sqlx::query_as(sql::POOLS).fetch_all(conn).await })
}

/// One pool on one node.
pub fn pool<'a>(conn: &'a mut SqliteConnection, name: &'a str, node: &'a str) -> Loading<'a, Option<Pool>> {
    Box::pin(async move {
        sqlx::query_as(sql::POOL)
            .bind(name)
            .bind(node)
            .fetch_optional(conn)
            .await
    })
}

/// A node's pools, as it is told of them.
pub fn pools_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<PoolOn>> {
    Box::pin(async move { sqlx::query_as(sql::POOLS_ON).bind(node).fetch_all(conn).await })
}

/// A page of classes.
pub fn classes_page<'a>(
    conn: &'a mut SqliteConnection,
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<Class>> {
    Box::pin(async move {
        sqlx::query_as(sql::CLASSES_PAGE)
            .bind(after)
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}

/// One class.
pub fn class<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Class>> {
    Box::pin(async move { sqlx::query_as(sql::CLASS).bind(name).fetch_optional(conn).await })
}

/// The volume of a name.
pub fn volume_named<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Volume>> {
    Box::pin(async move {
        match sqlx::query(sql::VOLUME_ID)
            .bind(name)
            .fetch_optional(&mut *conn)
            .await?
        {
            Some(row) => volume(conn, VolumeId(uuid(&row, "id")?)).await,
            None => Ok(None),
        }
    })
}

/// One volume.
pub fn volume(conn: &mut SqliteConnection, id: VolumeId) -> Loading<'_, Option<Volume>> {
    Box::pin(async move { Ok(volumes(conn, &[id.to_string()]).await?.pop()) })
}

/// Those of `ids` that exist, by name.
pub fn volumes<'a>(conn: &'a mut SqliteConnection, ids: &'a [String]) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let list = serde_json::Value::from(ids).to_string();
        let mut volumes: Vec<Volume> = sqlx::query_as(sql::VOLUMES)
            .bind(&list)
            .fetch_all(&mut *conn)
            .await?;
        let replicas: Vec<Replica> = sqlx::query_as(sql::REPLICAS)
            .bind(&list)
            .fetch_all(&mut *conn)
            .await?;
        let guests: Vec<Guest> = sqlx::query_as(sql::GUESTS).bind(&list).fetch_all(conn).await?;
        let mut by_volume: BTreeMap<VolumeId, Vec<Replica>> = BTreeMap::new();
        for replica in replicas {
            by_volume.entry(replica.volume).or_default().push(replica);
        }
        for volume in &mut volumes {
            for replica in by_volume.remove(&volume.row.volume).unwrap_or_default() {
                volume.row.replicas.insert(replica.id, replica.member);
                volume.places.insert(replica.id, replica.place);
            }
            let of = guests.iter().filter(|guest| guest.volume == volume.row.volume);
            for guest in of {
                let (node, is) = (guest.node.clone(), guest.is.clone());
                if guest.cut_off == 0 {
                    volume.guests.insert(node, is);
                } else {
                    let since = guest.cut_off;
                    volume.cut_off.insert(node, CutOff { was: is, since });
                }
            }
        }
        Ok(volumes)
    })
}

/// Which volumes to load.
#[derive(Clone, Copy, Debug)]
pub enum Which<'a> {
    /// All.
    All,
    /// A page by name.
    Page {
        /// Names after this one.
        after: &'a str,
        /// At most.
        limit: u64,
    },
    /// Of a tenant.
    Of(&'a str),
    /// With a replica on the node, or attached there.
    On(&'a str),
    /// With an owner, or guests.
    Attached,
    /// With guests.
    Shared,
    /// Without an owner, and not clean or with a stale replica.
    Unhealed,
    /// Without an owner, and a snapshot of it is to be made.
    Snapping,
    /// Without an owner, and a scrub of it is under way.
    Scrubbing,
    /// Attached to be healed.
    Healing,
    /// Whose engine is asked to end.
    Detaching,
    /// Whose row may be older than the data.
    Doubted,
    /// With a replica that is to go.
    Leaving,
    /// With a replica whose place another one in sync has taken.
    Replaced,
    /// Deleted before its snapshots, of which none is left.
    Bereft,
    /// That are to be larger.
    Growing,
}

/// Volumes, by name.
pub fn volumes_which<'a>(conn: &'a mut SqliteConnection, which: Which<'a>) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        let query = match which {
            Which::All => sqlx::query_scalar(sql::VOLUME_IDS),
            Which::Page { after, limit } => sqlx::query_scalar(sql::VOLUME_IDS_PAGE)
                .bind(after)
                .bind(integer(limit)),
            Which::Of(tenant) => sqlx::query_scalar(sql::VOLUME_IDS_OF).bind(tenant),
            Which::On(node) => sqlx::query_scalar(sql::VOLUME_IDS_ON).bind(node),
            Which::Attached => sqlx::query_scalar(sql::VOLUME_IDS_ATTACHED),
            Which::Shared => sqlx::query_scalar(sql::VOLUME_IDS_SHARED),
            Which::Unhealed => sqlx::query_scalar(sql::VOLUME_IDS_UNHEALED),
            Which::Snapping => sqlx::query_scalar(sql::VOLUME_IDS_SNAPPING),
            Which::Scrubbing => sqlx::query_scalar(sql::VOLUME_IDS_SCRUBBING),
            Which::Healing => sqlx::query_scalar(sql::VOLUME_IDS_HEALING),
            Which::Detaching => sqlx::query_scalar(sql::VOLUME_IDS_DETACHING),
            Which::Doubted => sqlx::query_scalar(sql::VOLUME_IDS_DOUBTED),
            Which::Leaving => sqlx::query_scalar(sql::VOLUME_IDS_LEAVING),
            Which::Replaced => sqlx::query_scalar(sql::VOLUME_IDS_REPLACED),
            Which::Bereft => sqlx::query_scalar(sql::VOLUME_IDS_BEREFT),
            Which::Growing => sqlx::query_scalar(sql::VOLUME_IDS_GROWING),
        };
        let ids: Vec<String> = query.fetch_all(&mut *conn).await?;
        volumes(conn, &ids).await
    })
}

/// Ids of all volumes.
pub fn volume_ids(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<VolumeId>> {
    Box::pin(async move {
        let rows = sqlx::query(sql::VOLUME_IDS).fetch_all(conn).await?;
        rows.iter().map(|row| Ok(VolumeId(uuid(row, "id")?))).collect()
    })
}

/// What is left of deleted volumes, on one node or all.
pub fn tombstones<'a>(conn: &'a mut SqliteConnection, node: Option<&'a str>) -> Loading<'a, Vec<Tombstone>> {
    Box::pin(async move {
        match node {
            Some(node) => sqlx::query_as(sql::TOMBSTONES_ON).bind(node),
            None => sqlx::query_as(sql::TOMBSTONES),
        }
        .fetch_all(conn)
        .await
    })
}

/// What is left of one replica.
pub fn tombstone(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> Loading<'_, Option<Tombstone>> {
    Box::pin(async move {
        sqlx::query_as(sql::TOMBSTONE)
            .bind(volume.to_string())
            .bind(replica.0)
            .fetch_optional(conn)
            .await
    })
}

/// Name, node and revision of pools that their nodes have not reported as usable yet.
pub fn pools_unready(conn: &mut SqliteConnection) -> Loading<'_, Vec<(String, String, u64)>> {
    Box::pin(async move { sqlx::query_as(sql::POOLS_UNREADY).fetch_all(conn).await })
}

/// By volume name, the size that replicas may have reached during a resize that was cancelled.
pub fn cancelled_sizes(conn: &mut SqliteConnection) -> Loading<'_, BTreeMap<String, u64>> {
    Box::pin(async move {
        let sizes: Vec<(String, u64)> = sqlx::query_as(sql::CANCELLED_SIZES).fetch_all(conn).await?;
        Ok(sizes.into_iter().collect())
    })
}

/// Replicas being made or removed.
pub fn moving(conn: &mut SqliteConnection) -> Loading<'_, Vec<Moving>> {
    Box::pin(async move { sqlx::query_as(sql::REPLICAS_MOVING).fetch_all(conn).await })
}

/// Nodes whose desired state may have changed after entry `after`, with the entry that did it.
pub fn desired_since(conn: &mut SqliteConnection, after: u64) -> Loading<'_, Vec<(String, u64)>> {
    Box::pin(async move {
        sqlx::query_as(sql::DESIRED_SINCE)
            .bind(integer(after))
            .fetch_all(conn)
            .await
    })
}

/// Events after `after`, oldest first.
pub fn events(conn: &mut SqliteConnection, after: u64, limit: u64) -> Loading<'_, Vec<Event>> {
    Box::pin(async move {
        sqlx::query_as(sql::EVENTS_AFTER)
            .bind(integer(after))
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}

/// Number of the newest event, 0 without any.
pub fn last_event(conn: &mut SqliteConnection) -> Loading<'_, u64> {
    Box::pin(async move {
        Ok(sqlx::query_scalar::<_, Option<u64>>(sql::EVENTS_LAST)
            .fetch_one(conn)
            .await?
            .unwrap_or(0))
    })
}

/// Number of volumes and replicas.
pub fn counts(conn: &mut SqliteConnection) -> Loading<'_, (u64, u64)> {
    Box::pin(async move {
        let volumes = sqlx::query_scalar(sql::COUNT_VOLUMES)
            .fetch_one(&mut *conn)
            .await?;
        Ok((
            volumes,
            sqlx::query_scalar(sql::COUNT_REPLICAS).fetch_one(conn).await?,
        ))
    })
}
