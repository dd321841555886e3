//! Catalogue queries. A row that cannot be decoded is a database error, and is never replaced by a default.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{Row, SqliteConnection};
use stor_api::objects::Severity;
use stor_replication::ids::{ReplicaId, VolumeId};
use uuid::Uuid;

use super::row::{
    Class, Event, FencedAttachment, JoinToken, Node, NodePool, Pool, ReplicaPhase, Timeline, TokenSigningKey,
    Tombstone, Volume,
};
use super::sql;
use crate::feature_version::NEWEST;
use crate::log_filter::LogFilter;

pub mod changes;
mod decode;
pub mod outline;
pub mod peers;
pub mod pool_failure;
pub mod unfinished;

use crate::query::{Loading, integer};
pub use decode::eject_reason;
use decode::{Replica, SecondaryRow, uuid};

/// A replica whose files are being created or deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingReplica {
    /// Volume ID.
    pub volume: VolumeId,
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
    /// Creating or deleting.
    pub phase: ReplicaPhase,
}

/// Loads the cluster ID, or `None` before the cluster is initialized.
pub fn cluster_id(conn: &mut SqliteConnection) -> Loading<'_, Option<Uuid>> {
    Box::pin(async move {
        sqlx::query(sql::CLUSTER)
            .fetch_optional(conn)
            .await?
            .map(|row| uuid(&row, "id"))
            .transpose()
    })
}

/// Loads the cluster feature version; see [`crate::feature_version`].
pub fn feature_version(conn: &mut SqliteConnection) -> Loading<'_, u32> {
    Box::pin(async move {
        let version: Option<u32> = sqlx::query_scalar(sql::FEATURE_VERSION)
            .fetch_optional(conn)
            .await?;
        // A cluster that is not initialized yet has applied no command under an older version.
        Ok(version.unwrap_or(NEWEST))
    })
}

/// While a rebalance runs, how many replicas it may move at a time.
pub fn rebalance(conn: &mut SqliteConnection) -> Loading<'_, Option<u32>> {
    Box::pin(async move {
        let moves: Option<Option<u32>> = sqlx::query_scalar(sql::REBALANCE).fetch_optional(conn).await?;
        Ok(moves.flatten())
    })
}

/// Loads the token signing keys of all controllers, oldest first.
pub fn signing_keys(conn: &mut SqliteConnection) -> Loading<'_, Vec<TokenSigningKey>> {
    Box::pin(async move { sqlx::query_as(sql::SIGNING_KEYS).fetch_all(conn).await })
}

/// Loads the current timeline, or `None` before the cluster is initialized.
pub fn timeline(conn: &mut SqliteConnection) -> Loading<'_, Option<Timeline>> {
    Box::pin(async move {
        let Some(row) = sqlx::query(sql::TIMELINE).fetch_optional(conn).await? else {
            return Ok(None);
        };
        Ok(Some(Timeline {
            id: uuid(&row, "history")?,
            generation: row.try_get("generation")?,
            restored: row.try_get("restored")?,
            in_recovery: row.try_get("unsettled")?,
        }))
    })
}

/// Whether nodes must retain data that this timeline does not list. This is the case during recovery, and
/// while any volume is unverified.
pub fn must_retain(conn: &mut SqliteConnection) -> Loading<'_, bool> {
    Box::pin(async move { sqlx::query_scalar(sql::MUST_RETAIN).fetch_one(conn).await })
}

/// Loads all nodes, ordered by name.
pub fn nodes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Node>> {
    Box::pin(async move { sqlx::query_as(sql::NODES).fetch_all(conn).await })
}

/// Loads up to `limit` nodes whose names sort after `after`.
pub fn nodes_page<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Node>> {
    Box::pin(async move {
        sqlx::query_as(sql::NODES_PAGE)
            .bind(after)
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}

/// Loads a node by name.
pub fn node<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Node>> {
    Box::pin(async move { sqlx::query_as(sql::NODE).bind(name).fetch_optional(conn).await })
}

/// Loads a join token by its public ID.
pub fn join_token<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<JoinToken>> {
    Box::pin(async move {
        sqlx::query_as(sql::JOIN_TOKEN)
            .bind(id)
            .fetch_optional(conn)
            .await
    })
}

/// Loads the fingerprint of the key that most recently joined under a name.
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

/// Loads the names of the nodes that were last recorded as online.
pub fn nodes_online(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    Box::pin(async move { sqlx::query_scalar(sql::NODES_ONLINE).fetch_all(conn).await })
}

/// Loads all pools, ordered by name and node.
pub fn pools(conn: &mut SqliteConnection) -> Loading<'_, Vec<Pool>> {
    Box::pin(async move { sqlx::query_as(sql::POOLS).fetch_all(conn).await })
}

/// Loads one pool of one node.
pub fn pool<'a>(conn: &'a mut SqliteConnection, name: &'a str, node: &'a str) -> Loading<'a, Option<Pool>> {
    Box::pin(async move {
        sqlx::query_as(sql::POOL)
            .bind(name)
            .bind(node)
            .fetch_optional(conn)
            .await
    })
}

/// Loads a node's pools for its desired state.
pub fn pools_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<NodePool>> {
    Box::pin(async move { sqlx::query_as(sql::POOLS_ON).bind(node).fetch_all(conn).await })
}

/// Loads up to `limit` classes whose names sort after `after`.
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

/// Loads a class by name.
pub fn class<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Class>> {
    Box::pin(async move { sqlx::query_as(sql::CLASS).bind(name).fetch_optional(conn).await })
}

/// Loads a volume by name.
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

/// Loads a volume by ID.
pub fn volume(conn: &mut SqliteConnection, id: VolumeId) -> Loading<'_, Option<Volume>> {
    Box::pin(async move { Ok(volumes(conn, &[id.to_string()]).await?.pop()) })
}

/// Loads the volumes with the given IDs, ordered by name. Unknown IDs are ignored.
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
        let secondaries: Vec<SecondaryRow> = sqlx::query_as(sql::SECONDARIES)
            .bind(&list)
            .fetch_all(conn)
            .await?;
        let mut by_volume: BTreeMap<VolumeId, Vec<Replica>> = BTreeMap::new();
        for replica in replicas {
            by_volume.entry(replica.volume).or_default().push(replica);
        }
        let mut secondaries_of: BTreeMap<VolumeId, Vec<SecondaryRow>> = BTreeMap::new();
        for secondary in secondaries {
            secondaries_of
                .entry(secondary.volume)
                .or_default()
                .push(secondary);
        }
        for volume in &mut volumes {
            for replica in by_volume.remove(&volume.row.volume).unwrap_or_default() {
                volume.row.replicas.insert(replica.id, replica.member);
                volume.locations.insert(replica.id, replica.location);
            }
            for secondary in secondaries_of.remove(&volume.row.volume).unwrap_or_default() {
                let (node, attachment) = (secondary.node, secondary.attachment);
                if secondary.fenced_since == 0 {
                    volume.secondaries.insert(node, attachment);
                } else {
                    let since = secondary.fenced_since;
                    volume.fenced.insert(node, FencedAttachment { attachment, since });
                }
            }
        }
        Ok(volumes)
    })
}

/// The volume name with which the key of a listed replica, attachment or snapshot starts. No volume with a
/// lower name has an item with a higher key.
pub fn volume_of_key(key: &str) -> &str {
    key.split(|c| c <= ' ').next().unwrap_or_default()
}

/// A filter that selects the volumes to load.
#[derive(Clone, Copy, Debug)]
pub enum VolumeFilter<'a> {
    /// All volumes.
    All,
    /// One page of volumes, ordered by name.
    Page {
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// The volumes of a tenant.
    Tenant(&'a str),
    /// Volumes that have a replica on the node or are attached on it.
    Node(&'a str),
    /// Like `Page`, of one tenant's volumes.
    TenantPage {
        /// The tenant.
        tenant: &'a str,
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// Like `Page`, of the volumes that have an owner or secondaries.
    AttachedPage {
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// This many volumes that users have attached, and one volume each of this many nodes on which they have
    /// attached any. Both are the first by name.
    FirstInUse(u64),
    /// Volumes with a running scrub.
    ScrubRunning,
    /// Volumes with a replica that replaces another.
    Moving,
    /// Volumes with data locality whose owner has a pool but no replica.
    NotLocal,
    /// Volumes whose row may be older than their data.
    Unverified,
    /// Volumes that a restore job overwrites.
    Restoring,
}

/// Loads the volumes that match a filter, ordered by name.
pub fn volumes_matching<'a>(
    conn: &'a mut SqliteConnection,
    filter: VolumeFilter<'a>,
) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        let query = match filter {
            VolumeFilter::All => sqlx::query_scalar(sql::VOLUME_IDS),
            VolumeFilter::Page { after, limit } => sqlx::query_scalar(sql::VOLUME_IDS_PAGE)
                .bind(after)
                .bind(integer(limit)),
            VolumeFilter::Tenant(tenant) => sqlx::query_scalar(sql::VOLUME_IDS_OF).bind(tenant),
            VolumeFilter::Node(node) => sqlx::query_scalar(sql::VOLUME_IDS_ON).bind(node),
            VolumeFilter::TenantPage { tenant, after, limit } => sqlx::query_scalar(sql::VOLUME_IDS_PAGE_OF)
                .bind(tenant)
                .bind(after)
                .bind(integer(limit)),
            VolumeFilter::AttachedPage { after, limit } => sqlx::query_scalar(sql::VOLUME_IDS_ATTACHED_PAGE)
                .bind(after)
                .bind(integer(limit)),
            VolumeFilter::FirstInUse(count) => {
                sqlx::query_scalar(sql::VOLUME_IDS_FIRST_IN_USE).bind(integer(count))
            }
            VolumeFilter::ScrubRunning => sqlx::query_scalar(sql::VOLUME_IDS_SCRUB_RUNNING),
            VolumeFilter::Moving => sqlx::query_scalar(sql::VOLUME_IDS_MOVING),
            VolumeFilter::NotLocal => sqlx::query_scalar(sql::VOLUME_IDS_NOT_LOCAL),
            VolumeFilter::Restoring => sqlx::query_scalar(sql::mirrors::VOLUME_IDS_RESTORING),
            VolumeFilter::Unverified => sqlx::query_scalar(sql::VOLUME_IDS_UNVERIFIED),
        };
        let ids: Vec<String> = query.fetch_all(&mut *conn).await?;
        volumes(conn, &ids).await
    })
}

/// Loads the IDs of the volumes whose scrub may be due at the time `now`, longest due first. `days` is the
/// interval for volumes whose class sets none. Volumes with a replica on an `excluded` node are left out.
pub fn scrub_candidates<'a>(
    conn: &'a mut SqliteConnection,
    now: &'a str,
    days: u16,
    excluded: &[&str],
) -> Loading<'a, Vec<String>> {
    let excluded = serde_json::Value::from(excluded).to_string();
    let query = sqlx::query_scalar(sql::VOLUME_IDS_SCRUB_DUE);
    Box::pin(query.bind(now).bind(days).bind(excluded).fetch_all(conn))
}

/// Loads the IDs of all volumes.
pub fn volume_ids(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<VolumeId>> {
    Box::pin(async move {
        let rows = sqlx::query(sql::VOLUME_IDS).fetch_all(conn).await?;
        rows.iter().map(|row| Ok(VolumeId(uuid(row, "id")?))).collect()
    })
}

/// Loads the tombstones of one node, or of all nodes.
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

/// Loads the tombstone of one replica.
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

/// Loads the replicas that are being created or deleted.
pub fn pending_replicas(conn: &mut SqliteConnection) -> Loading<'_, Vec<PendingReplica>> {
    Box::pin(async move { sqlx::query_as(sql::REPLICAS_PENDING).fetch_all(conn).await })
}

/// Loads the nodes whose desired state may have changed after log entry `after`, each with the index of its
/// last change.
pub fn desired_since(conn: &mut SqliteConnection, after: u64) -> Loading<'_, Vec<(String, u64)>> {
    Box::pin(async move {
        sqlx::query_as(sql::DESIRED_SINCE)
            .bind(integer(after))
            .fetch_all(conn)
            .await
    })
}

/// Loads up to `limit` events with sequence numbers above `after`, oldest first.
pub fn events(conn: &mut SqliteConnection, after: u64, limit: u64) -> Loading<'_, Vec<Event>> {
    events_of(
        conn,
        "",
        Severity::Info,
        LogFilter::default(),
        false,
        after,
        limit,
    )
}

/// Loads the events of `object`, or of all objects if it is empty. The list continues after the sequence number
/// `after`, or starts from its first event if that is 0.
pub fn events_of<'a>(
    conn: &'a mut SqliteConnection,
    object: &'a str,
    min_severity: Severity,
    filter: LogFilter<'a>,
    newest_first: bool,
    after: u64,
    limit: u64,
) -> Loading<'a, Vec<Event>> {
    let (query, bound) = match (newest_first, after) {
        (true, 0) => (sql::EVENTS_BEFORE, i64::MAX),
        (true, _) => (sql::EVENTS_BEFORE, integer(after)),
        (false, _) => (sql::EVENTS_AFTER, integer(after)),
    };
    Box::pin(
        sqlx::query_as(query)
            .bind(bound)
            .bind(object)
            .bind(integer(limit))
            .bind(filter.text)
            .bind(filter.since)
            .bind(filter.until)
            .bind(match min_severity {
                Severity::Info => "info warning error",
                Severity::Warning => "warning error",
                Severity::Error => "error",
            })
            .fetch_all(conn),
    )
}

/// Loads the sequence number of the newest event, or 0 if no event exists.
pub fn last_event(conn: &mut SqliteConnection) -> Loading<'_, u64> {
    Box::pin(async move {
        Ok(sqlx::query_scalar::<_, Option<u64>>(sql::EVENTS_LAST)
            .fetch_one(conn)
            .await?
            .unwrap_or(0))
    })
}

/// Counts the volumes and the replicas.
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

/// When a replica last left the in-sync set, if that was recorded.
pub async fn ejected_at(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> sqlx::Result<Option<String>> {
    let query = sqlx::query_scalar(sql::EJECTED_AT)
        .bind(volume.to_string())
        .bind(replica.0);
    Ok(query.fetch_optional(conn).await?.flatten())
}
