//! Volumes that serve while their first replicas fill from a backup or an NBD export.
//!
//! Such a volume may hold writes that exist nowhere else, so its job ends only when no replica needs the source any more, or
//! with the volume. Damaged data stays missing until the source is repaired, or a user gives it up and so makes the job fail.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stor_api::objects::Severity;
use stor_backup::job::{Import, Task};
use stor_replication::ids::{ReplicaId, VolumeId};
use uuid::Uuid;

use super::{Job, JobResult, NewJob};
use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::objects::backup;
use crate::objects::checksums::ChecksumPhase;
use crate::objects::scrub::StartScrub;
use crate::objects::volume::{self, Intent, NewVolume, Volume, VolumePhase};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_FILL = "UPDATE volumes SET fill = NULLIF(?, 'null'), revision = ? WHERE id = ?";
    SET_VIEW_ENDS = "UPDATE volumes SET view_ends = ? WHERE id = ?";
    DELETE_ENDED_FILLS = "DELETE FROM backup_jobs WHERE target = ? AND ended IS NOT NULL";
}

/// The state of a volume that fills. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fill {
    /// Its job.
    pub job: Uuid,
    /// The source, as in "backup db1@monday in remote offsite".
    pub source: String,
    /// The replicas that were not reported as full. Some may have been removed since.
    pub replicas: BTreeSet<ReplicaId>,
    /// What was found wrong with the source.
    pub damage: Option<String>,
    /// The replicas store the damaged data as lost.
    pub gives_up: bool,
    /// What the nodes of the other replicas have downloaded.
    pub downloaded_bytes: u64,
}

/// The subject of [`crate::Action::ImportExport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportImport {
    /// The URL of the NBD export.
    pub url: String,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The volume to create.
    pub new: NewVolume,
}

/// The subject of [`crate::Action::ResumeFill`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resumption {
    /// The task of the job that was lost.
    pub task: Task,
    /// The replicas that may lack data.
    pub replicas: BTreeSet<ReplicaId>,
}

/// The arguments of [`crate::Action::ReplicasFilled`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicasFilled {
    /// Volume ID.
    pub volume: VolumeId,
    /// The replicas that are full or gone, each with what its node has downloaded.
    pub replicas: Vec<(ReplicaId, u64)>,
    /// The rate of the scrub that lists the data that was given up.
    pub scrub_rate: u64,
}

impl Volume {
    /// Whether a replica still lacks data of the volume's source.
    pub fn is_filling(&self, replica: ReplicaId) -> bool {
        self.fill
            .as_ref()
            .is_some_and(|fill| fill.replicas.contains(&replica))
    }

    /// Whether it has nothing but what its source has: it is a view, or it fills and was never attached.
    pub fn only_shows_its_source(&self) -> bool {
        self.view_ends.is_some() || self.fill.is_some() && self.row.view.epoch.0 == 0 && !self.maybe_stale
    }
}

impl Apply<'_> {
    pub(crate) async fn import_export(&mut self, job: &NewJob<ExportImport>) -> ApplyResult {
        let ExportImport { url, size_bytes, new } = &job.subject;
        let existing = volume::volume_named(self.conn, &new.name).await?;
        if let Some(volume) = existing.filter(|volume| volume.phase != VolumePhase::Deleting) {
            let earlier = backup::restore_of(self.conn, volume.row.volume).await?;
            if earlier.is_some_and(|job| matches!(&job.task, Task::Import(import) if import.url == *url)) {
                return self.create_volume(new).await;
            }
            return Err(volume.object().exists(format!("it was not imported from {url}")));
        }
        self.require_job_slot(&job.remote).await?;
        self.create_volume(new).await?;
        self.set_unformatted(new.id, false).await?;
        let (target, target_name) = (new.id.0, new.name.clone());
        let task = Task::Import(Import {
            url: url.clone(),
            size_bytes: *size_bytes,
            target,
            target_name,
        });
        self.insert_backup_job((job.id, &job.remote), &task).await?;
        self.begin_fill(
            job,
            &task,
            (0..).take(new.placements.len()).map(ReplicaId).collect(),
        )
        .await?;
        let message = format!("Volume {} is being imported from an NBD export.", new.name);
        self.info(
            "volume-importing",
            &Object::new(Kind::Volume, &new.name),
            &message,
        )
        .await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn resume_fill(&mut self, job: &NewJob<Resumption>) -> ApplyResult {
        let Resumption { task, replicas } = &job.subject;
        let volume = self
            .require_volume(VolumeId(task.filled_volume().unwrap_or_default()))
            .await?;
        volume.ensure_may(Intent::Maintain)?;
        if volume.fill.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if let Some(source) = task.description() {
            self.require_remote(&job.remote).await?;
            self.require_own_backup(&source.backup)?;
        }
        self.run(DELETE_ENDED_FILLS, volume.row.volume).await?;
        self.insert_backup_job((job.id, &job.remote), task).await?;
        self.begin_fill(job, task, replicas.clone()).await?;
        self.touch_replica_nodes(&volume).await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn begin_fill<T>(
        &mut self,
        job: &NewJob<T>,
        task: &Task,
        replicas: BTreeSet<ReplicaId>,
    ) -> ApplyResult<()> {
        let source = match task.description() {
            Some(source) => format!("backup {} in remote {}", source.backup, job.remote),
            None => "an NBD export".to_owned(),
        };
        let fill = Fill {
            job: job.id,
            source,
            replicas,
            damage: None,
            gives_up: false,
            downloaded_bytes: 0,
        };
        self.store_fill(VolumeId(task.filled_volume().unwrap_or_default()), Some(&fill))
            .await
    }

    pub(super) async fn make_view(&mut self, volume: VolumeId, ends: &Time) -> ApplyResult<()> {
        self.run(SET_VIEW_ENDS, (ends, volume)).await
    }

    pub(super) async fn store_fill(&mut self, volume: VolumeId, fill: Option<&Fill>) -> ApplyResult<()> {
        self.run(SET_FILL, (Json(fill), self.index, volume)).await
    }

    pub(crate) async fn replicas_filled(&mut self, args: &ReplicasFilled) -> ApplyResult {
        let volume = self.require_verified(args.volume).await?;
        let Some(mut fill) = volume.fill.as_deref().cloned() else {
            return Ok(Outcome::Unchanged);
        };
        for (_, downloaded) in args
            .replicas
            .iter()
            .filter(|(replica, _)| fill.replicas.remove(replica))
        {
            fill.downloaded_bytes += downloaded;
        }
        self.store_fill(args.volume, Some(&fill).filter(|fill| !fill.replicas.is_empty()))
            .await?;
        self.touch_replica_nodes(&volume).await?;
        if let Some(job) = backup::job(self.conn, fill.job)
            .await?
            .filter(|_| fill.replicas.is_empty())
        {
            let kept = format!(
                "volume {} has all other data, and reads of the lost data fail",
                volume.name
            );
            let error = fill
                .damage
                .filter(|_| fill.gives_up)
                .map(|damage| format!("{damage}; {kept}"));
            let result = JobResult {
                error,
                downloaded_bytes: Some(fill.downloaded_bytes),
                ..JobResult::default()
            };
            self.record_job_end(&job, &result).await?;
            if fill.gives_up && volume.ensure_may(Intent::Scrub).is_ok() {
                self.start_scrub(&StartScrub::automatic(&volume.name, args.scrub_rate), false)
                    .await?;
            }
        }
        Ok(Outcome::Changed)
    }

    pub(super) async fn report_import(&mut self, name: &str, result: &JobResult) -> ApplyResult<()> {
        let object = Object::new(Kind::Volume, name);
        match &result.error {
            None => {
                self.info(
                    "volume-imported",
                    &object,
                    &format!("Volume {name} no longer needs its NBD export."),
                )
                .await
            }
            Some(error) => {
                self.warn(
                    "backup-job-failed",
                    &object,
                    &format!("Volume {name} could not be imported: {error}."),
                )
                .await
            }
        }
    }

    /// The volume that a job fills.
    pub(super) async fn filled_by(&mut self, job: &Job) -> ApplyResult<Option<Volume>> {
        let Some(id) = job.task.filled_volume() else {
            return Ok(None);
        };
        Ok(volume::volume(self.conn, VolumeId(id)).await?)
    }

    pub(super) async fn record_damage(
        &mut self,
        volume: &Volume,
        mut fill: Fill,
        reason: &str,
    ) -> ApplyResult<()> {
        fill.damage = Some(reason.to_owned());
        self.store_fill(volume.row.volume, Some(&fill)).await?;
        let message = format!("Volume {} lacks data, because {reason}.", volume.name);
        self.event(Severity::Error, "backup-job-failed", &volume.object(), &message)
            .await
    }

    /// Cancels the job of a volume that may hold new data. That can only give up what its source has lost.
    pub(super) async fn give_up_damage(&mut self, volume: &Volume, mut fill: Fill) -> ApplyResult {
        let name = &volume.name;
        if fill.damage.is_none() {
            let delete = if volume.is_hidden() {
                String::new()
            } else {
                format!("storctl volume delete {name}, and then ")
            };
            let state = format!(
                "has been attached and may hold new data, so its job ends only with it: {delete}storctl volume purge {name}"
            );
            return Err(volume.object().wrong_state(state));
        }
        if std::mem::replace(&mut fill.gives_up, true) {
            return Ok(Outcome::Unchanged);
        }
        self.store_fill(volume.row.volume, Some(&fill)).await?;
        let mut message = format!("Volume {name} gives up the data that its backup has lost.");
        if !volume.has_checksums() {
            self.store_checksums(volume.row.volume, Some(ChecksumPhase::Converting))
                .await?;
            message.push_str(" Its checksums were turned on, so that reads of that data fail.");
        }
        self.touch_replica_nodes(volume).await?;
        self.warn("backup-job-failed", &volume.object(), &message).await?;
        Ok(Outcome::Changed)
    }
}
