//! Requests that create backup jobs: backups, restores, verifications and deletions.

use stor_api::objects::{BackupJobKind, CATALOGUE_VOLUME, SCHEDULE_PROPERTY};
use stor_backup::job::Task;
use stor_backup::{BackupName, Description, Run};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::{BackupRestore, NewBackup, NewJob};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, query, statements};
use crate::feature_version::{FILLS, GRANTED_ACCESS};
use crate::objects::snapshot::{self, Snapshot};
use crate::objects::tenant;
use crate::objects::volume::{self, VolumePhase};
use crate::objects::{backup, cluster};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of unfinished jobs. A schedule queues one for each of its volumes.
const MAX_UNFINISHED_JOBS: u64 = 20_000;
/// A tenant cannot request a job while it has this many unfinished ones.
const MAX_UNFINISHED_TENANT_JOBS: u64 = 1_000;
/// The prefix of the properties that identify a Kubernetes claim.
const CLAIM_PREFIX: &str = "kubernetes/";

statements! {
    /// Counts the unfinished jobs of remote `?1`, or of all remotes, and those among them of tenant `?2`.
    COUNT_BACKUP_JOBS = "SELECT COUNT(*), COUNT(*) FILTER (WHERE tenant = ?2) FROM backup_jobs \
        WHERE ended IS NULL AND (?1 IS NULL OR remote = ?1)";
    /// An unfinished backup of volume `?1` that reads snapshot `?2` or belongs to schedule `?3`.
    UNFINISHED_BACKUP = "SELECT id FROM backup_jobs WHERE ended IS NULL AND volume = ?1 AND kind = 'backup' \
        AND (snapshots = ?2 OR schedule = ?3) ORDER BY id LIMIT 1";
    SNAPSHOT_SEQUENCE = "SELECT sequence FROM snapshots WHERE id = ?";
    INSERT_BACKUP_JOB = "INSERT INTO backup_jobs (id, remote, task, kind, volume, volume_name, names, snapshots, \
        target, schedule, tenant, created) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
}

impl Apply<'_> {
    /// Counts the unfinished jobs of a remote or of all remotes, and those among them of the principal's tenant.
    pub(crate) async fn count_backup_jobs(&mut self, remote: Option<&str>) -> ApplyResult<(u64, u64)> {
        Ok(query(COUNT_BACKUP_JOBS, (remote, self.tenant))
            .one(self.conn)
            .await?)
    }

    /// Rejects a new job if the queue is full.
    pub(crate) async fn require_job_slot(&mut self, remote: &str) -> ApplyResult<()> {
        let (all, own) = self.count_backup_jobs(None).await?;
        if all < MAX_UNFINISHED_JOBS && own < MAX_UNFINISHED_TENANT_JOBS {
            return Ok(());
        }
        let object = Object::new(Kind::Remote, remote);
        Err(object.wrong_state("accepts no job now, because too many backup jobs are unfinished"))
    }

    async fn is_queued(&mut self, remote: &str, kind: BackupJobKind, name: &BackupName) -> ApplyResult<bool> {
        let latest = backup::latest_job(self.conn, remote, kind, name).await?;
        let is_cleanup = |task: &Task| matches!(task, Task::Delete(deletion) if deletion.only_unfinished);
        Ok(latest.is_some_and(|job| job.result.is_none() && !is_cleanup(&job.task)))
    }

    /// Rejects access to another tenant's backup.
    pub(super) fn require_own_backup(&self, name: &BackupName) -> ApplyResult<()> {
        if self.can_see(name.tenant.as_deref()) {
            return Ok(());
        }
        Err(Object::new(Kind::Backup, name.to_string()).not_found())
    }

    /// The unfinished backup job of a volume that reads `snapshot` or belongs to `schedule`.
    pub(crate) async fn unfinished_backup(
        &mut self,
        volume: Uuid,
        snapshot: Option<SnapshotId>,
        schedule: Option<Uuid>,
    ) -> ApplyResult<Option<String>> {
        Ok(query(UNFINISHED_BACKUP, (volume, snapshot, schedule))
            .optional_value(self.conn)
            .await?)
    }

    pub(crate) async fn create_backup(&mut self, job: &NewBackup, full: bool) -> ApplyResult {
        let new = &job.subject;
        self.require_remote(&job.remote).await?;
        let object = Object::new(Kind::Backup, format!("{}@{}", new.volume, new.name));
        let existing = snapshot::snapshot_named(self.conn, &new.volume, &new.name).await?;
        let existing = existing.filter(|one| one.is_live() && self.can_see(one.tenant.as_deref()));
        if let Some(snapshot) = &existing {
            let name = BackupName {
                volume: new.volume.clone(),
                name: new.name.clone(),
                tenant: snapshot.tenant.clone(),
            };
            let latest = backup::latest_job(self.conn, &job.remote, BackupJobKind::Backup, &name).await?;
            if let Some(queued) = latest.filter(|job| job.result.is_none()) {
                if full && queued.task.description().is_some_and(|one| !one.full) {
                    return Err(object.exists("it is being made as an incremental backup"));
                }
                return Ok(Outcome::Unchanged);
            }
        }
        self.require_job_slot(&job.remote).await?;
        if existing.is_none() {
            self.create_snapshots(new.id.0, std::slice::from_ref(new)).await?;
        }
        let snapshot = existing.map_or(new.id, |snapshot| snapshot.id);
        self.queue_backup((job.id, &job.remote), snapshot, None, full)
            .await?;
        Ok(Outcome::Created)
    }

    /// Queues the backup of a snapshot that exists.
    pub(crate) async fn queue_backup(
        &mut self,
        job: (Uuid, &str),
        snapshot: SnapshotId,
        run: Option<Run>,
        full: bool,
    ) -> ApplyResult<()> {
        let snapshot: Snapshot = snapshot::snapshot(self.conn, snapshot)
            .await?
            .ok_or(sqlx::Error::RowNotFound)?;
        self.warn_of_mismatches(&snapshot, ", which is being backed up,")
            .await?;
        let mut description = Description {
            backup: BackupName {
                volume: snapshot.volume_name.clone(),
                name: snapshot.name.clone(),
                tenant: snapshot.tenant.clone(),
            },
            volume_id: snapshot.volume.0,
            snapshot_id: snapshot.id.0,
            sequence: query(SNAPSHOT_SEQUENCE, snapshot.id).value(self.conn).await?,
            cluster_id: cluster::cluster_id(self.conn).await?.unwrap_or_default(),
            size_bytes: snapshot.size,
            created: snapshot.created.to_string(),
            run,
            full,
            ..Description::default()
        };
        if let Some(name) = snapshot
            .tenant
            .as_ref()
            .filter(|_| self.feature_version >= GRANTED_ACCESS)
        {
            description.tenant_id = tenant::tenant(self.conn, name).await?.map(|one| one.id);
        }
        self.add_lineage(&snapshot, &mut description).await?;
        if let Some(volume) = volume::volume(self.conn, snapshot.volume).await? {
            description.replicas = u8::try_from(volume.lasting_replicas()).unwrap_or(u8::MAX);
            description.class.clone_from(&volume.spec.class);
            description.properties.clone_from(&volume.properties);
            description.sector_size = volume.format.sector_size;
            description.wrapped_key.clone_from(&volume.format.wrapped_key);
            description.key_name.clone_from(&volume.format.key_name);
            description.key_since = volume.format.key_since.as_ref().map(ToString::to_string);
            self.add_configuration(&volume, job.1, &mut description).await?;
        }
        self.insert_backup_job(job, &Task::Backup(description)).await
    }

    /// Queues the backup of the catalogue for a run. The leader fills in the size and the snapshot ID.
    pub(crate) async fn queue_catalogue_backup(
        &mut self,
        job: (Uuid, &str),
        name: &str,
        run: Run,
    ) -> ApplyResult<()> {
        let cluster_id = cluster::cluster_id(self.conn).await?.unwrap_or_default();
        self.require_earlier_run_finished((cluster_id, CATALOGUE_VOLUME), run.schedule_id)
            .await?;
        let description = Description {
            backup: BackupName {
                volume: CATALOGUE_VOLUME.to_owned(),
                name: name.to_owned(),
                tenant: None,
            },
            volume_id: cluster_id,
            sequence: self.sequence().await?,
            cluster_id,
            run: Some(run),
            ..Description::default()
        };
        self.insert_backup_job(job, &Task::Backup(description)).await
    }

    /// Rejects a scheduled backup while that of an earlier run is unfinished, so that jobs cannot pile up.
    pub(crate) async fn require_earlier_run_finished(
        &mut self,
        (volume, name): (Uuid, &str),
        schedule: Uuid,
    ) -> ApplyResult<()> {
        if self
            .unfinished_backup(volume, None, Some(schedule))
            .await?
            .is_none()
        {
            return Ok(());
        }
        let object = Object::new(Kind::Volume, name);
        Err(object.wrong_state("is still being backed up for an earlier run"))
    }

    /// Queues the verification or the deletion of backups.
    pub(crate) async fn request_backup_job(&mut self, (id, remote): (Uuid, &str), task: Task) -> ApplyResult {
        self.require_remote(remote).await?;
        for (name, _) in subjects(&task).1 {
            self.require_own_backup(&name)?;
            if self.is_queued(remote, backup::kind_of(&task), &name).await? {
                return Ok(Outcome::Unchanged);
            }
        }
        self.require_job_slot(remote).await?;
        self.insert_backup_job((id, remote), &task).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn restore_backup(&mut self, job: &NewJob<BackupRestore>) -> ApplyResult {
        let BackupRestore {
            record,
            new,
            view_ends,
        } = &job.subject;
        let source = &record.description;
        let object = Object::new(Kind::Volume, &new.name);
        self.require_remote(&job.remote).await?;
        self.require_own_backup(&source.backup)?;
        let existing = volume::volume_named(self.conn, &new.name).await?;
        if let Some(volume) = existing.filter(|volume| volume.phase != VolumePhase::Deleting) {
            self.reject_foreign_volume(&volume)?;
            let earlier = backup::restore_of(self.conn, volume.row.volume).await?;
            let restored = earlier.as_ref().and_then(|job| job.task.description());
            let is_alike = volume.spec == new.spec && volume.view_ends.is_some() == view_ends.is_some();
            if restored.is_some_and(|one| one.snapshot_id == source.snapshot_id) && is_alike {
                return Ok(Outcome::Unchanged);
            }
            let difference = format!(
                "it was not restored from backup {}, or it was restored with different settings",
                source.backup
            );
            return Err(object.exists(difference));
        }
        self.require_job_slot(&job.remote).await?;
        self.create_volume(new).await?;
        self.set_unformatted(new.id, source.unformatted).await?;
        // The new volume belongs to neither the claim nor the schedule of the old one.
        let mut properties = source.properties.clone();
        properties.retain(|key, _| !key.starts_with(CLAIM_PREFIX) && key != SCHEDULE_PROPERTY);
        properties.extend(new.properties.clone());
        self.store_properties(new.id, &properties).await?;
        let VolumeId(target) = new.id;
        let task = Task::Restore {
            record: record.clone(),
            target,
            target_name: new.name.clone(),
        };
        self.insert_backup_job((job.id, &job.remote), &task).await?;
        if self.feature_version >= FILLS {
            self.begin_fill(
                job,
                &task,
                (0..).take(new.placements.len()).map(ReplicaId).collect(),
            )
            .await?;
        }
        let mut relation = "being restored from";
        if let Some(ends) = view_ends {
            self.make_view(new.id, ends).await?;
            relation = "a view of";
        }
        let message = format!(
            "Volume {} is {relation} backup {} in remote {}.",
            new.name, source.backup, job.remote
        );
        self.info("backup-restoring", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn insert_backup_job(
        &mut self,
        (id, remote): (Uuid, &str),
        task: &Task,
    ) -> ApplyResult<()> {
        let (volume, backups) = subjects(task);
        let first = backups.first().map_or_default(|(name, _)| name.clone());
        let (names, snapshots): (Vec<_>, Vec<_>) = backups
            .into_iter()
            .map(|(backup, snapshot)| (backup.name, snapshot.to_string()))
            .unzip();
        let values = (
            id,
            remote,
            Json(task),
            backup::kind_of(task).word(),
            volume,
            first.volume,
            names.join(","),
            snapshots.join(","),
            task.filled_volume(),
            task.run().map(|run| run.schedule_id),
            first.tenant,
            self.at,
        );
        self.run(INSERT_BACKUP_JOB, values).await
    }
}

/// The backups of a task with their snapshot IDs, and the ID of their volume.
pub(super) fn subjects(task: &Task) -> (Uuid, Vec<(BackupName, Uuid)>) {
    let of = |one: &Description| (one.volume_id, vec![(one.backup.clone(), one.snapshot_id)]);
    match task {
        Task::Backup(description) => of(description),
        Task::Restore { record, .. } | Task::Verify(record) => of(&record.description),
        Task::Import(import) => {
            let name = BackupName {
                volume: import.target_name.clone(),
                ..BackupName::default()
            };
            (import.target, vec![(name, Uuid::nil())])
        }
        Task::Overwrite(task) => of(&task.record.description),
        Task::Delete(deletion) => (deletion.volume_id, deletion.backups.clone()),
    }
}
