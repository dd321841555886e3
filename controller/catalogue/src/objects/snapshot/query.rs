//! Loading of snapshots and their replicas.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::{FreezePhase, Snapshot, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase, Source};
use crate::db::{Json, Loading, Result, from_json, json, optional, parsed, query, statements, uuid};
use crate::objects::checksums::{CheckState, CopyCondition};
use crate::objects::volume::volume_of_key;

statements! {
    SNAPSHOT_IDS = "SELECT id FROM snapshots ORDER BY queued, id";
    /// For a plain `UNION`, SQLite would read both tables whole, in the order of their keys.
    SNAPSHOT_IDS_PENDING = "SELECT DISTINCT id FROM (\
        SELECT id FROM snapshots WHERE phase NOT IN ('ready', 'failed') \
        UNION ALL SELECT snapshot FROM snapshot_copies WHERE phase <> 'ready') ORDER BY 1";
    /// Ready snapshots whose replicas do not match the volume's: an in-sync replica lacks a snapshot replica,
    /// or a pool without a volume replica has one. `?` is a JSON list of volume ids.
    SNAPSHOT_IDS_MISPLACED = "SELECT s.id FROM snapshots s WHERE s.volume IN (SELECT value FROM json_each(?)) \
        AND s.phase = 'ready' AND (s.clone IS NULL AND EXISTS (SELECT 1 FROM replicas r WHERE r.volume = s.volume \
        AND r.phase = 'ready' AND r.in_sync = 1 AND r.leaving = 0 AND NOT EXISTS ( \
            SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.node = r.node AND c.pool = r.pool \
            AND c.phase = 'ready')) \
        OR EXISTS (SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.phase <> 'deleting' AND (c.outdated OR NOT EXISTS ( \
            SELECT 1 FROM replicas r WHERE r.volume = s.volume AND r.node = c.node AND r.pool = c.pool \
            AND r.phase <> 'deleting'))))";
    /// Snapshots with a replica on node `?1`. `?2` is a pool, or NULL for all pools.
    SNAPSHOT_IDS_AT = "SELECT DISTINCT snapshot FROM snapshot_copies WHERE node = ?1 AND (?2 IS NULL OR pool = ?2)";
    SNAPSHOT_IDS_OF = "SELECT id FROM snapshots WHERE volume = ?";
    /// `?` is a JSON list of volume ids.
    SNAPSHOT_IDS_OF_ANY = "SELECT id FROM snapshots WHERE volume IN (SELECT value FROM json_each(?))";
    /// The parameters are a range of volume names, the cursor, a tenant or NULL, a node or NULL, and the limit. The
    /// snapshots of a volume in the trash are listed only under its name.
    SNAPSHOT_IDS_PAGE = "SELECT id FROM snapshots s WHERE volume_name BETWEEN ?1 AND ?2 \
        AND printf('%s %020d %s', volume_name, queued, id) > ?3 AND (?4 IS NULL OR tenant = ?4) \
        AND (?5 IS NULL OR EXISTS (SELECT 1 FROM snapshot_copies WHERE snapshot = s.id AND +node = ?5)) \
        AND (?1 = ?2 OR NOT EXISTS (SELECT 1 FROM volumes WHERE id = s.volume AND trash ->> 'since' IS NOT NULL)) \
        ORDER BY volume_name, queued, id LIMIT ?6";
    SNAPSHOT_IDS_NAMED = "SELECT id FROM snapshots WHERE volume_name = ?";
    SNAPSHOT_IDS_ON = "SELECT DISTINCT snapshot FROM (\
        SELECT snapshot FROM snapshot_copies WHERE node = ?1 \
        UNION ALL SELECT s.id FROM snapshots s JOIN volumes v ON v.id = s.volume WHERE v.owner = ?1) ORDER BY 1";
    /// Temporary snapshots for clones that are ready or have failed.
    SNAPSHOT_IDS_CLONES = "SELECT id FROM snapshots WHERE clone IS NOT NULL AND phase IN ('ready', 'failed')";
    CLONE_OF = "SELECT clone_of FROM volumes WHERE id = ?";
    SNAPSHOT_IDS_IN_GROUP = "SELECT id FROM snapshots WHERE batch = ?";
    /// `?` is a JSON list of ids.
    SNAPSHOTS = "SELECT s.id, s.volume, s.volume_name, s.name, s.size, s.phase, s.reason, s.batch, s.go, s.queued, \
        s.freeze, s.created, s.revision, s.clone, s.clone_made, s.mismatches, s.lost, s.repeated, s.tenant, \
        s.batch_incomplete, (SELECT COUNT(*) FROM snapshots b WHERE b.batch = s.batch) AS batch_size \
        FROM snapshots s WHERE s.id IN (SELECT value FROM json_each(?)) ORDER BY s.queued, s.id";
    /// `?` is a JSON list of ids.
    SNAPSHOT_REPLICAS = "SELECT snapshot, replica, node, pool, phase, is_copy, outdated, COALESCE(pending, 0) AS pending, \
        COALESCE(damaged, 0) AS damaged, COALESCE(offsets, '[]') AS offsets \
        FROM snapshot_copies LEFT JOIN snapshot_checks USING (snapshot, replica) \
        WHERE snapshot IN (SELECT value FROM json_each(?)) ORDER BY snapshot, replica";
    /// A replica waits only for a check that was requested by then, or a stream of clones would starve it. A
    /// rollback replaces good data, so it also waits for a repair while another snapshot replica may have the sectors.
    SOURCES_ON = "SELECT volume, replica, source_snapshot, source_volume, source_replica, EXISTS (SELECT 1 \
        FROM snapshot_checks k WHERE k.snapshot = source_snapshot AND k.replica = source_replica AND k.pending \
        AND k.rate = 0 AND k.run <= (SELECT revision FROM volumes WHERE id = r.volume)) \
        OR EXISTS (SELECT 1 FROM volumes v CROSS JOIN snapshot_checks k CROSS JOIN snapshot_copies c CROSS JOIN nodes n \
        WHERE v.id = r.volume AND v.former IS NOT NULL AND k.snapshot = source_snapshot AND k.replica = source_replica \
        AND k.damaged > 0 AND c.snapshot = source_snapshot AND c.phase = 'ready' AND NOT c.outdated \
        AND n.name = c.node AND n.leaving IS NOT 'lost' \
        AND NOT EXISTS (SELECT 1 FROM snapshot_checks WHERE snapshot = c.snapshot AND replica = c.replica AND damaged > 0)) \
        AS awaits_check \
        FROM replicas r INDEXED BY replicas_source WHERE node = ? AND phase = 'creating' AND source_snapshot IS NOT NULL";
    SOURCE_USERS = "SELECT COUNT(*) FROM replicas WHERE phase = 'creating' AND source_snapshot = ?";
    /// Counts by pool the replicas of the volumes that were restored from a snapshot or cloned from its
    /// volume. Replicas that are being replaced are excluded.
    CLONES_BY_POOL = "SELECT r.node, r.pool, COUNT(*) FROM volumes v JOIN replicas r ON r.volume = v.id \
        WHERE (v.source = ? OR v.clone_of = ?) AND r.phase <> 'deleting' \
        AND NOT EXISTS (SELECT 1 FROM replicas n WHERE n.volume = r.volume AND n.replaces = r.replica) \
        GROUP BY r.node, r.pool";
    VOLUME_SOURCE = "SELECT source FROM volumes WHERE id = ?";
}

/// A filter that selects the snapshots to load.
#[derive(Clone, Copy, Debug)]
pub enum SnapshotFilter<'a> {
    /// All snapshots.
    All,
    /// Snapshots that are being created or deleted, are waiting for their group, or have a snapshot replica
    /// that is not ready.
    Pending,
    /// The snapshots of a volume.
    Volume(VolumeId),
    /// The snapshots of any volume that has or had this name.
    VolumeName(&'a str),
    /// Snapshots that have a replica on the node, or whose volume the node owns.
    Node(&'a str),
    /// The snapshots of a group.
    Group(Uuid),
    /// Temporary snapshots for clones that are ready or have failed.
    Clones,
    /// The snapshots of the volumes with these IDs.
    Volumes(&'a [String]),
    /// The ready snapshots of these volumes whose replicas are not in the same pools as the volume's replicas.
    Misplaced(&'a [String]),
    /// The first snapshots in the order of [`Snapshot::list_key`].
    Page {
        /// Only snapshots whose key sorts after this one.
        after: &'a str,
        /// Maximum number of snapshots.
        limit: u64,
        /// Only those of volumes that have or had this name.
        volume: Option<&'a str>,
        /// Only those of this tenant.
        tenant: Option<&'a str>,
        /// Only those with a replica on this node.
        node: Option<&'a str>,
    },
    /// Snapshots that have a replica on the node, or in the given pool of the node.
    StoredOn(&'a str, Option<&'a str>),
    /// The snapshots with these IDs.
    Listed(&'a BTreeSet<SnapshotId>),
}

impl FromRow<'_, SqliteRow> for Snapshot {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: SnapshotId(uuid(row, "id")?),
            volume: VolumeId(uuid(row, "volume")?),
            volume_name: row.try_get("volume_name")?,
            name: row.try_get("name")?,
            size: row.try_get("size")?,
            phase: parsed(row, "phase", SnapshotPhase::from_word)?,
            reason: row.try_get("reason")?,
            group: uuid(row, "batch")?,
            group_size: row.try_get("batch_size")?,
            is_group_incomplete: row.try_get("batch_incomplete")?,
            committed: row.try_get("go")?,
            queued: row.try_get("queued")?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
            clone: optional(row, "clone", from_json)?,
            freeze: optional(row, "freeze", FreezePhase::from_word)?,
            mismatches: row.try_get("mismatches")?,
            inherited_loss: json(row, "lost")?,
            is_repeated: row.try_get("repeated")?,
            clone_created: row.try_get("clone_made")?,
            tenant: row.try_get("tenant")?,
            replicas: BTreeMap::new(),
        })
    }
}

struct SnapshotReplicaRow(pub SnapshotId, pub ReplicaId, pub SnapshotReplica);

impl FromRow<'_, SqliteRow> for SnapshotReplicaRow {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let snap_replica = SnapshotReplica {
            node: row.try_get("node")?,
            pool: row.try_get("pool")?,
            condition: CopyCondition {
                check: CheckState {
                    pending: row.try_get("pending")?,
                    damaged: row.try_get("damaged")?,
                    offsets: json(row, "offsets")?,
                },
                is_copy: row.try_get("is_copy")?,
                is_outdated: row.try_get("outdated")?,
            },
            phase: parsed(row, "phase", SnapshotReplicaPhase::from_word)?,
        };
        let id = SnapshotId(uuid(row, "snapshot")?);
        Ok(Self(id, ReplicaId(row.try_get("replica")?), snap_replica))
    }
}

impl FromRow<'_, SqliteRow> for Source {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            target: (VolumeId(uuid(row, "volume")?), ReplicaId(row.try_get("replica")?)),
            snapshot: SnapshotId(uuid(row, "source_snapshot")?),
            volume: VolumeId(uuid(row, "source_volume")?),
            replica: ReplicaId(row.try_get("source_replica")?),
            awaits_check: row.try_get("awaits_check")?,
        })
    }
}

/// Loads the snapshots that match a filter, in the order in which they were requested.
pub fn snapshots<'a>(
    conn: &'a mut SqliteConnection,
    filter: SnapshotFilter<'a>,
) -> Loading<'a, Vec<Snapshot>> {
    Box::pin(async move {
        let ids = match filter {
            SnapshotFilter::All => query(SNAPSHOT_IDS, ()),
            SnapshotFilter::Pending => query(SNAPSHOT_IDS_PENDING, ()),
            SnapshotFilter::Volume(volume) => query(SNAPSHOT_IDS_OF, volume),
            SnapshotFilter::VolumeName(volume) => query(SNAPSHOT_IDS_NAMED, volume),
            SnapshotFilter::Node(node) => query(SNAPSHOT_IDS_ON, node),
            SnapshotFilter::Clones => query(SNAPSHOT_IDS_CLONES, ()),
            SnapshotFilter::Volumes(ids) => query(SNAPSHOT_IDS_OF_ANY, Json(ids)),
            SnapshotFilter::Misplaced(ids) => query(SNAPSHOT_IDS_MISPLACED, Json(ids)),
            SnapshotFilter::Page {
                after,
                limit,
                volume,
                tenant,
                node,
            } => {
                // Names are ASCII.
                let names = (volume.unwrap_or(volume_of_key(after)), volume.unwrap_or("\u{80}"));
                query(SNAPSHOT_IDS_PAGE, (names, after, tenant, node, limit))
            }
            SnapshotFilter::StoredOn(node, pool) => query(SNAPSHOT_IDS_AT, (node, pool)),
            SnapshotFilter::Group(group) => query(SNAPSHOT_IDS_IN_GROUP, group),
            SnapshotFilter::Listed(ids) => {
                let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
                return load(conn, &ids).await;
            }
        };
        let ids: Vec<String> = ids.values(conn).await?;
        load(conn, &ids).await
    })
}

/// Loads a snapshot by ID.
pub fn snapshot(conn: &mut SqliteConnection, id: SnapshotId) -> Loading<'_, Option<Snapshot>> {
    Box::pin(async move { Ok(load(conn, &[id.to_string()]).await?.pop()) })
}

/// Loads a snapshot by name. If several match, prefers a live one, and then the newest.
pub fn snapshot_named<'a>(
    conn: &'a mut SqliteConnection,
    volume: &'a str,
    name: &'a str,
) -> Loading<'a, Option<Snapshot>> {
    Box::pin(async move {
        let mut found = snapshots(conn, SnapshotFilter::VolumeName(volume)).await?;
        found.retain(|snapshot| snapshot.name == name);
        found.sort_by_key(|snapshot| (snapshot.is_live(), snapshot.queued));
        Ok(found.pop())
    })
}

async fn load(conn: &mut SqliteConnection, ids: &[String]) -> Result<Vec<Snapshot>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let list = Json(ids);
    let mut found: Vec<Snapshot> = query(SNAPSHOTS, &list).all(conn).await?;
    let rows: Vec<SnapshotReplicaRow> = query(SNAPSHOT_REPLICAS, &list).all(conn).await?;
    let mut by_id: BTreeMap<_, _> = found.iter_mut().map(|snapshot| (snapshot.id, snapshot)).collect();
    for SnapshotReplicaRow(id, replica, snap_replica) in rows {
        if let Some(snapshot) = by_id.get_mut(&id) {
            snapshot.replicas.insert(replica, snap_replica);
        }
    }
    Ok(found)
}

/// Loads the sources of the replicas that a node must create from snapshots.
pub fn sources_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<Source>> {
    query(SOURCES_ON, node).all(conn)
}

/// Counts the replicas that are still being created from a snapshot.
pub fn count_dependents(conn: &mut SqliteConnection, snapshot: SnapshotId) -> Loading<'_, u64> {
    query(SOURCE_USERS, snapshot).value(conn)
}

/// By node and pool, how many replicas belong to volumes restored from a snapshot or cloned from its volume.
pub fn clones_by_pool<'a>(
    conn: &'a mut SqliteConnection,
    snapshot: &'a Snapshot,
) -> Loading<'a, BTreeMap<(String, String), u64>> {
    Box::pin(async move {
        let counts: Vec<(String, String, u64)> = query(CLONES_BY_POOL, (snapshot.id, snapshot.volume))
            .all(conn)
            .await?;
        Ok(counts
            .into_iter()
            .map(|(node, pool, count)| ((node, pool), count))
            .collect())
    })
}

/// Loads the ID of the volume from which a volume was cloned.
pub fn clone_of(conn: &mut SqliteConnection, volume: VolumeId) -> Loading<'_, Option<String>> {
    Box::pin(async move {
        Ok(query(CLONE_OF, volume)
            .optional_value::<Option<String>>(conn)
            .await?
            .flatten())
    })
}

/// Loads the ID of the snapshot from which a volume was restored.
pub fn source_of(conn: &mut SqliteConnection, volume: VolumeId) -> Loading<'_, Option<String>> {
    Box::pin(async move {
        Ok(query(VOLUME_SOURCE, volume)
            .optional_value::<Option<String>>(conn)
            .await?
            .flatten())
    })
}
