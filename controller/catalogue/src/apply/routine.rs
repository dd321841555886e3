//! Routine work, of which only the failures become events. Hourly backups of 100 volumes would otherwise displace
//! all other events within a day.

use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::{Apply, ApplyResult};
use crate::backup::Job;
use crate::db::query;
use crate::feature_version::SCHEDULE_CONTROLS;
use crate::outcome::{Kind, Object};
use crate::row::Volume;
use crate::snapshot::Snapshot;
use crate::sql::schedules as sql;

impl Apply<'_> {
    /// Makes a snapshot routine, and also the maintenance engines that its volume starts while it exists. The
    /// snapshots of a schedule need no mark.
    pub(super) async fn mark_routine(&mut self, snapshot: SnapshotId) -> ApplyResult<()> {
        self.run(sql::MARK_ROUTINE, snapshot).await
    }

    async fn is_routine(&mut self, statement: &'static str, id: Uuid) -> ApplyResult<bool> {
        if self.feature_version < SCHEDULE_CONTROLS {
            return Ok(false);
        }
        Ok(query(statement, id).value(self.conn).await?)
    }

    pub(super) async fn is_routine_job(&mut self, job: &Job) -> ApplyResult<bool> {
        if let Some(task) = job.overwrite() {
            let target = crate::load::volume(self.conn, VolumeId(task.target)).await?;
            return Ok(target.is_some_and(|volume| volume.standby));
        }
        self.is_routine(sql::IS_SCHEDULED_JOB, job.id).await
    }

    /// Records the progress of a snapshot whose row still exists, unless it is routine.
    pub(super) async fn snapshot_event(
        &mut self,
        snapshot: &Snapshot,
        kind: &str,
        message: &str,
    ) -> ApplyResult<()> {
        if self.is_routine(sql::IS_ROUTINE_SNAPSHOT, snapshot.id.0).await? {
            return Ok(());
        }
        let object = snapshot.object();
        self.info(kind, &object, message).await
    }

    /// Records the start of a maintenance engine, unless it serves a snapshot or a job, which report for themselves.
    pub(super) async fn record_maintenance_start(&mut self, volume: &Volume, node: &str) -> ApplyResult<()> {
        if self.is_routine(sql::CLASSIFY_ENGINE, volume.row.volume.0).await? {
            return Ok(());
        }
        let name = &volume.name;
        let is_in_sync = volume.row.in_sync().count() == volume.row.replicas.len();
        let message = if is_in_sync && self.feature_version >= SCHEDULE_CONTROLS {
            format!("Node {node} started a temporary engine for the maintenance of volume {name}.")
        } else {
            format!("Node {node} started an offline resync of volume {name}.")
        };
        self.info("healing-started", &Object::new(Kind::Volume, name), &message)
            .await
    }

    /// Whether the start of the volume's maintenance engine went unrecorded.
    pub(super) async fn has_routine_engine(&mut self, volume: &Volume) -> ApplyResult<bool> {
        self.is_routine(sql::IS_ROUTINE_ENGINE, volume.row.volume.0).await
    }
}
