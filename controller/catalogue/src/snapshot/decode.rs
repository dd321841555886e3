//! Decodes the rows of snapshots and their replicas.

use std::collections::BTreeMap;
use std::str::FromStr;

use sqlx::sqlite::SqliteRow;
use sqlx::{Error, FromRow, Row};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::{Result, Snapshot, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase, Source};
use crate::checksums::{CheckState, CopyCondition};
use crate::command::{CloneSpec, FreezePhase};
use crate::query::json;

fn uuid(row: &SqliteRow, column: &str) -> Result<Uuid> {
    let text: String = row.try_get(column)?;
    Uuid::from_str(&text).map_err(|_| malformed(column, &text))
}

fn clone(row: &SqliteRow) -> Result<Option<CloneSpec>> {
    let text: Option<String> = row.try_get("clone")?;
    let parsed = |text: String| serde_json::from_str(&text).map_err(|_| malformed("clone", &text));
    text.map(parsed).transpose()
}

fn freeze(row: &SqliteRow) -> Result<Option<FreezePhase>> {
    let text: Option<&str> = row.try_get("freeze")?;
    let known = |text: &str| FreezePhase::ALL.into_iter().find(|phase| phase.word() == text);
    text.map(|text| known(text).ok_or_else(|| malformed("freeze", text)))
        .transpose()
}

fn malformed(column: &str, text: &str) -> Error {
    Error::ColumnDecode {
        index: column.into(),
        source: format!("unexpected value {text:?}").into(),
    }
}

impl FromRow<'_, SqliteRow> for Snapshot {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let text: String = row.try_get("phase")?;
        let phase = SnapshotPhase::NAMES.iter().find(|(_, known)| *known == text);
        Ok(Self {
            id: SnapshotId(uuid(row, "id")?),
            volume: VolumeId(uuid(row, "volume")?),
            volume_name: row.try_get("volume_name")?,
            name: row.try_get("name")?,
            size: row.try_get("size")?,
            phase: phase.ok_or_else(|| malformed("phase", &text))?.0,
            reason: row.try_get("reason")?,
            group: uuid(row, "batch")?,
            group_size: row.try_get("batch_size")?,
            committed: row.try_get("go")?,
            queued: row.try_get("queued")?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
            clone: clone(row)?,
            freeze: freeze(row)?,
            mismatches: row.try_get("mismatches")?,
            inherited_loss: json(row, "lost")?,
            is_repeated: row.try_get("repeated")?,
            clone_created: row.try_get("clone_made")?,
            tenant: row.try_get("tenant")?,
            replicas: BTreeMap::new(),
        })
    }
}

pub(super) struct SnapshotReplicaRow(pub SnapshotId, pub ReplicaId, pub SnapshotReplica);

impl FromRow<'_, SqliteRow> for SnapshotReplicaRow {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let text: String = row.try_get("phase")?;
        let phase = SnapshotReplicaPhase::NAMES
            .iter()
            .find(|(_, known)| *known == text);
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
            phase: phase.ok_or_else(|| malformed("phase", &text))?.0,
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
