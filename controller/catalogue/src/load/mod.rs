//! Catalogue queries. A row that cannot be decoded is a database error, and is never replaced by a default.

use std::collections::{BTreeMap, BTreeSet};

use decode::{Replica, SecondaryRow};
use sqlx::{Row, SqliteConnection};
use stor_api::objects::Severity;
use stor_replication::ids::{ReplicaId, VolumeId};
use uuid::Uuid;

use super::row::{
    Class, Event, FencedAttachment, JoinToken, Node, NodePool, Pool, ReplicaPhase, Timeline, TokenSigningKey,
    Tombstone, Volume,
};
use super::sql;
use crate::db::{Json, Loading, query, uuid};
use crate::feature_version::NEWEST;
use crate::log_filter::LogFilter;

pub mod changes;
mod decode;
pub mod outline;
pub mod peers;
pub mod pool_failure;
pub mod unfinished;

pub use decode::eject_reason;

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
        query(sql::CLUSTER, ())
            .optional_row(conn)
            .await?
            .map(|row| uuid(&row, "id"))
            .transpose()
    })
}

/// Loads the cluster feature version; see [`crate::feature_version`].
pub fn feature_version(conn: &mut SqliteConnection) -> Loading<'_, u32> {
    Box::pin(async move {
        let version: Option<u32> = query(sql::FEATURE_VERSION, ()).optional_value(conn).await?;
        // A cluster that is not initialized yet has applied no command under an older version.
        Ok(version.unwrap_or(NEWEST))
    })
}

/// While a rebalance runs, how many replicas it may move at a time.
pub fn rebalance(conn: &mut SqliteConnection) -> Loading<'_, Option<u32>> {
    Box::pin(async move {
        let moves: Option<Option<u32>> = query(sql::REBALANCE, ()).optional_value(conn).await?;
        Ok(moves.flatten())
    })
}

/// Loads the token signing keys of all controllers, oldest first.
pub fn signing_keys(conn: &mut SqliteConnection) -> Loading<'_, Vec<TokenSigningKey>> {
    query(sql::SIGNING_KEYS, ()).all(conn)
}

/// Loads the current timeline, or `None` before the cluster is initialized.
pub fn timeline(conn: &mut SqliteConnection) -> Loading<'_, Option<Timeline>> {
    Box::pin(async move {
        let Some(row) = query(sql::TIMELINE, ()).optional_row(conn).await? else {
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
    query(sql::MUST_RETAIN, ()).value(conn)
}

/// Loads all nodes, ordered by name.
pub fn nodes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Node>> {
    query(sql::NODES, ()).all(conn)
}

/// Loads up to `limit` nodes whose names sort after `after`.
pub fn nodes_page<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Node>> {
    query(sql::NODES_PAGE, (after, limit)).all(conn)
}

/// Loads a node by name.
pub fn node<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Node>> {
    query(sql::NODE, name).optional(conn)
}

/// Loads a join token by its public ID.
pub fn join_token<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<JoinToken>> {
    query(sql::JOIN_TOKEN, id).optional(conn)
}

/// Loads the fingerprint of the key that most recently joined under a name.
pub fn identity_key<'a>(
    conn: &'a mut SqliteConnection,
    role: &'a str,
    name: &'a str,
) -> Loading<'a, Option<String>> {
    query(sql::IDENTITY_KEY, (role, name)).optional_value(conn)
}

/// Loads the names of the nodes that were last recorded as online.
pub fn nodes_online(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    query(sql::NODES_ONLINE, ()).values(conn)
}

/// Loads all pools, ordered by name and node.
pub fn pools(conn: &mut SqliteConnection) -> Loading<'_, Vec<Pool>> {
    query(sql::POOLS, ()).all(conn)
}

/// Loads one pool of one node.
pub fn pool<'a>(conn: &'a mut SqliteConnection, name: &'a str, node: &'a str) -> Loading<'a, Option<Pool>> {
    query(sql::POOL, (name, node)).optional(conn)
}

/// Loads a node's pools for its desired state.
pub fn pools_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<NodePool>> {
    query(sql::POOLS_ON, node).all(conn)
}

/// Loads up to `limit` classes whose names sort after `after`.
pub fn classes_page<'a>(
    conn: &'a mut SqliteConnection,
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<Class>> {
    query(sql::CLASSES_PAGE, (after, limit)).all(conn)
}

/// Loads a class by name.
pub fn class<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Class>> {
    query(sql::CLASS, name).optional(conn)
}

/// Loads a volume by name.
pub fn volume_named<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Volume>> {
    Box::pin(async move {
        match query(sql::VOLUME_ID, name).optional_row(conn).await? {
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
        let list = Json(ids);
        let mut volumes: Vec<Volume> = query(sql::VOLUMES, &list).all(conn).await?;
        let replicas: Vec<Replica> = query(sql::REPLICAS, &list).all(conn).await?;
        let secondaries: Vec<SecondaryRow> = query(sql::SECONDARIES, &list).all(conn).await?;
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
        let ids = match filter {
            VolumeFilter::All => query(sql::VOLUME_IDS, ()),
            VolumeFilter::Page { after, limit } => query(sql::VOLUME_IDS_PAGE, (after, limit)),
            VolumeFilter::Tenant(tenant) => query(sql::VOLUME_IDS_OF, tenant),
            VolumeFilter::Node(node) => query(sql::VOLUME_IDS_ON, node),
            VolumeFilter::TenantPage { tenant, after, limit } => {
                query(sql::VOLUME_IDS_PAGE_OF, (tenant, after, limit))
            }
            VolumeFilter::AttachedPage { after, limit } => {
                query(sql::VOLUME_IDS_ATTACHED_PAGE, (after, limit))
            }
            VolumeFilter::FirstInUse(count) => query(sql::VOLUME_IDS_FIRST_IN_USE, count),
            VolumeFilter::ScrubRunning => query(sql::VOLUME_IDS_SCRUB_RUNNING, ()),
            VolumeFilter::Moving => query(sql::VOLUME_IDS_MOVING, ()),
            VolumeFilter::NotLocal => query(sql::VOLUME_IDS_NOT_LOCAL, ()),
            VolumeFilter::Restoring => query(sql::mirrors::VOLUME_IDS_RESTORING, ()),
            VolumeFilter::Unverified => query(sql::VOLUME_IDS_UNVERIFIED, ()),
        };
        let ids: Vec<String> = ids.values(conn).await?;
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
    query(sql::VOLUME_IDS_SCRUB_DUE, (now, days, Json(excluded))).values(conn)
}

/// Loads the IDs of all volumes.
pub fn volume_ids(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<VolumeId>> {
    Box::pin(async move {
        let rows = query(sql::VOLUME_IDS, ()).rows(conn).await?;
        rows.iter().map(|row| Ok(VolumeId(uuid(row, "id")?))).collect()
    })
}

/// Loads the tombstones of one node, or of all nodes.
pub fn tombstones<'a>(conn: &'a mut SqliteConnection, node: Option<&'a str>) -> Loading<'a, Vec<Tombstone>> {
    match node {
        Some(node) => query(sql::TOMBSTONES_ON, node).all(conn),
        None => query(sql::TOMBSTONES, ()).all(conn),
    }
}

/// Loads the tombstone of one replica.
pub fn tombstone(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> Loading<'_, Option<Tombstone>> {
    query(sql::TOMBSTONE, (volume, replica)).optional(conn)
}

/// Name, node and revision of pools that their nodes have not reported as usable yet.
pub fn pools_unready(conn: &mut SqliteConnection) -> Loading<'_, Vec<(String, String, u64)>> {
    query(sql::POOLS_UNREADY, ()).all(conn)
}

/// By volume name, the size that replicas may have reached during a resize that was cancelled.
pub fn cancelled_sizes(conn: &mut SqliteConnection) -> Loading<'_, BTreeMap<String, u64>> {
    Box::pin(async move {
        let sizes: Vec<(String, u64)> = query(sql::CANCELLED_SIZES, ()).all(conn).await?;
        Ok(sizes.into_iter().collect())
    })
}

/// Loads the replicas that are being created or deleted.
pub fn pending_replicas(conn: &mut SqliteConnection) -> Loading<'_, Vec<PendingReplica>> {
    query(sql::REPLICAS_PENDING, ()).all(conn)
}

/// Loads the nodes whose desired state may have changed after log entry `after`, each with the index of its
/// last change.
pub fn desired_since(conn: &mut SqliteConnection, after: u64) -> Loading<'_, Vec<(String, u64)>> {
    query(sql::DESIRED_SINCE, after).all(conn)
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
    let statement = if newest_first {
        sql::EVENTS_BEFORE
    } else {
        sql::EVENTS_AFTER
    };
    let bound = if newest_first && after == 0 {
        u64::MAX
    } else {
        after
    };
    let severities = match min_severity {
        Severity::Info => "info warning error",
        Severity::Warning => "warning error",
        Severity::Error => "error",
    };
    let LogFilter { text, since, until } = filter;
    query(statement, (bound, object, limit, text, since, until, severities)).all(conn)
}

/// Loads the sequence number of the newest event, or 0 if no event exists.
pub fn last_event(conn: &mut SqliteConnection) -> Loading<'_, u64> {
    Box::pin(async move {
        Ok(query(sql::EVENTS_LAST, ())
            .value::<Option<u64>>(conn)
            .await?
            .unwrap_or(0))
    })
}

/// Counts the volumes and the replicas.
pub fn counts(conn: &mut SqliteConnection) -> Loading<'_, (u64, u64)> {
    Box::pin(async move {
        let volumes = query(sql::COUNT_VOLUMES, ()).value(conn).await?;
        Ok((volumes, query(sql::COUNT_REPLICAS, ()).value(conn).await?))
    })
}

/// When a replica last left the in-sync set, if that was recorded.
pub async fn ejected_at(
    conn: &mut SqliteConnection,
    volume: VolumeId,
    replica: ReplicaId,
) -> sqlx::Result<Option<String>> {
    Ok(query(sql::EJECTED_AT, (volume, replica))
        .optional_value(conn)
        .await?
        .flatten())
}
