//! Outlines of volumes: the few columns that are needed to tell from the nodes' reports that a volume needs no
//! attention. They are small enough to keep in memory for every volume.

use std::collections::BTreeSet;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, View, VolumeId};

use crate::db::{Json, Loading, Result, malformed, query, statements};

statements! {
    OUTLINE_IDS = "SELECT json_group_array(id) FROM (SELECT id FROM volumes \
        UNION SELECT volume FROM snapshots)";
    /// `?` is a JSON list of volume ids. The sixth column lists the replicas of a steady volume, and is NULL for
    /// any other.
    OUTLINES = "SELECT i.value, v.id IS NOT NULL, v.epoch, v.config, v.owner, \
        CASE WHEN v.phase = 'available' AND v.doubt = 0 AND v.retired = 0 AND v.grow_to IS NULL AND v.restore IS NULL AND v.fill IS NULL \
        AND IIF(v.owner IS NULL, a.volume IS NULL, a.purpose = 'user' AND a.detaching = 0) \
        AND NOT EXISTS (SELECT 1 FROM guests WHERE volume = v.id) \
        AND v.checksums IS NOT 'converting' AND v.damage = '{}' \
        AND NOT EXISTS (SELECT 1 FROM snapshot_checks WHERE volume = v.id) \
        AND NOT EXISTS (SELECT 1 FROM scrubs WHERE volume = v.id AND (phase IN ('running', 'overdue') OR open > 0)) \
        AND NOT EXISTS (SELECT 1 FROM snapshots s WHERE s.volume = v.id AND s.phase = 'ready' AND ( \
            EXISTS (SELECT 1 FROM replicas r WHERE r.volume = v.id AND NOT EXISTS ( \
            SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.node = r.node AND c.pool = r.pool)) \
            OR EXISTS (SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND (c.phase <> 'ready' OR c.outdated OR NOT EXISTS ( \
            SELECT 1 FROM replicas r WHERE r.volume = v.id AND r.node = c.node AND r.pool = c.pool))))) \
        THEN (SELECT IIF(MIN(phase = 'ready' AND in_sync = 1 AND leaving = 0), \
            json_group_array(json_array(replica, node, milestone)), NULL) FROM replicas WHERE volume = v.id) END, \
        v.checksums IS 'on' \
        FROM json_each(?) i LEFT JOIN volumes v ON v.id = i.value LEFT JOIN attachments a ON a.volume = v.id \
        WHERE v.id IS NOT NULL OR EXISTS (SELECT 1 FROM snapshots WHERE volume = i.value)";
}

/// The outline of a volume, or of a deleted volume that still has snapshots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outline {
    /// Volume ID.
    pub volume: VolumeId,
    /// Whether the volume exists.
    pub exists: bool,
    /// `None` unless the volume is steady.
    pub steady: Option<Steady>,
}

impl FromRow<'_, SqliteRow> for Outline {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let id: &str = row.try_get(0)?;
        let steady = |text: &str| -> Result<Steady> {
            let replicas: Vec<(u32, String, u64)> =
                serde_json::from_str(text).map_err(|_| malformed("replicas", text))?;
            Ok(Steady {
                view: View {
                    epoch: Epoch(row.try_get(2)?),
                    config: ConfigSeq(row.try_get(3)?),
                },
                milestone: Milestone(replicas.iter().map(|one| one.2).max().unwrap_or_default()),
                owner: row.try_get(4)?,
                checksums: row.try_get(6)?,
                replicas: replicas
                    .into_iter()
                    .map(|(id, node, _)| (ReplicaId(id), node))
                    .collect(),
            })
        };
        Ok(Self {
            volume: VolumeId(id.parse().map_err(|_| malformed("id", id))?),
            exists: row.try_get(1)?,
            steady: row.try_get::<Option<&str>, _>(5)?.map(steady).transpose()?,
        })
    }
}

/// A volume about which the catalogue has nothing to report. It is available and verified. No resize, deletion,
/// detach or scrub is pending, and no scrub finding is open. It has no secondary or maintenance attachment. All
/// replicas are ready and in sync, and each ready snapshot is complete in exactly their pools.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Steady {
    /// The epoch and membership version.
    pub view: View,
    /// The milestone that every replica must have stored.
    pub milestone: Milestone,
    /// The node on which a user has attached the volume.
    pub owner: Option<String>,
    /// The replicas and their nodes.
    pub replicas: Vec<(ReplicaId, String)>,
    /// Whether its replicas have checksums.
    pub checksums: bool,
}

/// Loads all outlines.
pub fn all(conn: &mut SqliteConnection) -> Loading<'_, Vec<Outline>> {
    Box::pin(async move {
        let ids: String = query(OUTLINE_IDS, ()).value(conn).await?;
        query(OUTLINES, ids).all(conn).await
    })
}

/// Loads the outlines of these volumes. Unknown IDs are ignored.
pub fn of<'a>(conn: &'a mut SqliteConnection, ids: &BTreeSet<VolumeId>) -> Loading<'a, Vec<Outline>> {
    query(OUTLINES, Json(ids)).all(conn)
}
