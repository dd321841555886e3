//! Decodes the rows of snapshots and their replicas.

use std::collections::BTreeMap;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};

use super::{Snapshot, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase, Source};
use crate::checksums::{CheckState, CopyCondition};
use crate::command::FreezePhase;
use crate::db::{Result, from_json, json, optional, parsed, uuid};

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

pub(super) struct SnapshotReplicaRow(pub SnapshotId, pub ReplicaId, pub SnapshotReplica);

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
