//! Outlines of volumes: the few columns that are needed to tell from the nodes' reports that a volume needs no
//! attention. They are small enough to keep in memory for every volume.

use std::collections::BTreeSet;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, View, VolumeId};

use crate::db::{Json, Loading, Result, malformed, query};
use crate::sql;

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

/// Loads all outlines.
pub fn all(conn: &mut SqliteConnection) -> Loading<'_, Vec<Outline>> {
    Box::pin(async move {
        let ids: String = query(sql::OUTLINE_IDS, ()).value(conn).await?;
        query(sql::OUTLINES, ids).all(conn).await
    })
}

/// Loads the outlines of these volumes. Unknown IDs are ignored.
pub fn of<'a>(conn: &'a mut SqliteConnection, ids: &BTreeSet<VolumeId>) -> Loading<'a, Vec<Outline>> {
    query(sql::OUTLINES, Json(ids)).all(conn)
}
