//! The leader's steps for a mirror, and the ends of the jobs that they start.

use stor_api::objects::Severity;
use stor_backup::job::Task;
use stor_backup::lineage::Marker;
use stor_backup::{Description, Record};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::{AdvanceMirrors, Mirror, MirrorStep, Point};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::feature_version::GRANTED_ACCESS;
use crate::objects::backup::{Job, JobResult};
use crate::objects::mirror;
use crate::objects::snapshot::{self, SnapshotPhase};
use crate::objects::tenant;
use crate::objects::volume::{self, Intent, RestoreState, Volume};
use crate::outcome::{Kind, Object, Outcome};

impl Apply<'_> {
    /// Gives the tenant of a standby the backups that its counterpart makes in the primary's cluster. After a failover,
    /// that is a tenant which had made none when the mirror was set up.
    async fn follow_tenant(&mut self, standby: &Volume, backup: &Description) -> ApplyResult<()> {
        if let (Some(name), Some(from)) = (&standby.spec.tenant, tenant::maker_of(backup))
            && backup.backup.tenant == standby.spec.tenant
            && self.feature_version >= GRANTED_ACCESS
            && let Some(own) = tenant::tenant(self.conn, name).await?
        {
            self.inherit_backups(own, &from).await?;
        }
        Ok(())
    }

    pub(crate) async fn advance_mirrors(&mut self, request: &AdvanceMirrors) -> ApplyResult {
        let mut checked = Vec::new();
        for (id, expect) in &request.mirrors {
            let volume = self.require_verified(*id).await?;
            let object = Object::new(Kind::Mirror, &volume.name);
            let Some(mirror) = mirror::of(self.conn, *id).await? else {
                return Err(object.not_found());
            };
            expect_revision(&object, Some(*expect), mirror.revision)?;
            self.check_step(&mirror, &volume, &request.step).await?;
            checked.push((mirror, volume));
        }
        for (mirror, volume) in checked {
            self.take_step(mirror, &volume, &request.step).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Checks what the mirror's revision does not cover.
    async fn check_step(&mut self, mirror: &Mirror, volume: &Volume, step: &MirrorStep) -> ApplyResult<()> {
        let is_current = match (step, &mirror.staged) {
            (MirrorStep::Announce(_), _) => {
                volume.ensure_may(Intent::AnnounceRole)?;
                volume.restore.is_none() || mirror.lineage.is_aside
            }
            (MirrorStep::Update(update), _) => {
                volume.ensure_may(Intent::UpdateStandby)?;
                self.check_overwrite(volume, update).await?;
                volume.restore.is_none() || update.base.is_none()
            }
            (MirrorStep::Commit, Some(staged)) => snapshot::snapshot(self.conn, staged.snapshot)
                .await?
                .is_some_and(|one| one.phase == SnapshotPhase::Ready),
            (MirrorStep::Commit, None) => false,
            (MirrorStep::RollBack(again), _) => {
                volume.restore.is_some() && volume.row.view.epoch == again.expect
            }
            (MirrorStep::Promote, staged) => volume.restore.is_none() && staged.is_none(),
            (
                MirrorStep::Observe(_) | MirrorStep::Withdraw(_) | MirrorStep::Fail(_) | MirrorStep::Recover,
                _,
            ) => true,
        };
        if is_current {
            Ok(())
        } else {
            Err(volume
                .object()
                .wrong_state("has changed since the step was planned"))
        }
    }

    async fn take_step(&mut self, mut mirror: Mirror, volume: &Volume, step: &MirrorStep) -> ApplyResult<()> {
        match step {
            MirrorStep::Observe(findings) => {
                if let (None, Some(conflict)) = (&mirror.findings.conflict, &findings.conflict) {
                    let message = format!("has diverged: {conflict}");
                    self.mirror_event(Severity::Warning, "mirror-conflict", &volume.name, &message)
                        .await?;
                }
                mirror.findings.clone_from(findings);
            }
            MirrorStep::Announce(id) => return self.announce(mirror, volume, *id).await,
            MirrorStep::Update(update) => {
                let state = RestoreState {
                    job: None,
                    has_written: volume.restore.is_some() || mirror.staged.is_some(),
                    previous: mirror
                        .applied
                        .as_ref()
                        .map(|point| (point.snapshot, point.name.clone())),
                };
                self.start_overwrite(volume, update, state).await?;
                mirror
                    .obsolete
                    .extend(mirror.staged.take().map(|point| point.snapshot));
                mirror.job = Some(update.id);
            }
            MirrorStep::Commit => {
                let staged = mirror.staged.take();
                if let Some(point) = &staged {
                    // A rejoin also gives up the changes that the volume has had as a primary.
                    let diverged = mirror.applied.as_ref();
                    let old = mirror.followed().or(diverged.map(|own| &own.record.description));
                    self.adopt_settings(volume, old, &point.record.description)
                        .await?;
                    mirror.source.clone_from(&point.record.description.backup.volume);
                    self.follow_tenant(volume, &point.record.description).await?;
                }
                mirror.set_applied(staged);
                mirror.error = None;
            }
            MirrorStep::RollBack(again) => {
                let snapshot = self.require_snapshot(again.snapshot).await?;
                self.roll_back_to(volume, again, &snapshot).await?;
            }
            MirrorStep::Promote => self.promote(&mut mirror, volume, None).await?,
            MirrorStep::Withdraw(reason) => {
                (mirror.wants_promotion, mirror.error) = (false, Some(reason.clone()));
            }
            MirrorStep::Fail(reason) => mirror.error = Some(reason.clone()),
            MirrorStep::Recover => mirror.error = None,
        }
        self.store_mirror(mirror).await
    }

    /// Queues the backup that carries the marker. A retry uses the same snapshot, because its record may exist. It
    /// takes a new one if a lost sector has kept that from being backed up, and the volume has been repaired since.
    async fn announce(&mut self, mut mirror: Mirror, volume: &Volume, id: Uuid) -> ApplyResult<()> {
        let may_be_repaired = mirror.handover().is_none() && volume.damage.lost.is_empty();
        if let Some(lost) = mirror.handover().cloned() {
            (mirror.lineage.marker, mirror.marker_group) = (lost.lineage.marker, lost.group);
            mirror.marker_snapshot = mirror.applied.take().map(|point| point.snapshot);
        }
        let mut source = mirror.marker_snapshot.unwrap_or(SnapshotId(id));
        if !snapshot::snapshot(self.conn, source)
            .await?
            .is_some_and(|one| one.is_live() && !(may_be_repaired && one.loss().is_some()))
        {
            let prefix = match mirror.lineage.marker {
                Some(Marker::Demoted { .. }) => "final",
                Some(Marker::Abandoned) => "diverged",
                Some(Marker::Promoted) | None => "promoted",
            };
            let new = self.stamped_snapshot(volume, prefix, id);
            self.insert_snapshot(id, &new, volume).await?;
            source = new.id;
            mirror.obsolete.extend(mirror.marker_snapshot.replace(source));
        }
        let remote = mirror.remote.clone();
        mirror.job = Some(id);
        self.store_mirror(mirror).await?;
        self.queue_backup((id, &remote), source, None, false).await
    }

    /// Records what the end of a job means for the mirror of its volume.
    pub(crate) async fn update_mirror(&mut self, job: &Job, result: &JobResult) -> ApplyResult<()> {
        let Some(description) = job.task.description() else {
            return Ok(());
        };
        let id = VolumeId(description.volume_id);
        let Some(mut mirror) = mirror::of(self.conn, id).await? else {
            return Ok(());
        };
        let volume = volume::volume(self.conn, id)
            .await?
            .ok_or(sqlx::Error::RowNotFound)?;
        let is_own = mirror.job.take_if(|own| *own == job.id).is_some();
        match &job.task {
            _ if is_own && result.error.is_some() => mirror.error.clone_from(&result.error),
            Task::Overwrite(task) if is_own => {
                // A quota must not stop a standby, which keeps at most two such snapshots.
                let new = self.stamped_snapshot(&volume, "mirror", job.id);
                self.insert_snapshot(job.id, &new, &volume).await?;
                self.mark_routine(new.id).await?;
                mirror.staged = Some(Point {
                    record: task.record.clone(),
                    snapshot: new.id,
                    name: new.name,
                    is_diverged: false,
                });
            }
            Task::Backup(_) if is_own => self.end_announcement(&mut mirror, &volume, description).await?,
            // The schedule's snapshot is the base of the next backup.
            Task::Backup(Description { run: Some(_), .. })
                if mirror.is_primary && result.error.is_none() && job.remote == mirror.remote =>
            {
                mirror.set_applied(mirror.applied.clone());
            }
            _ => return Ok(()),
        }
        self.store_mirror(mirror).await
    }

    async fn end_announcement(
        &mut self,
        mirror: &mut Mirror,
        volume: &Volume,
        description: &Description,
    ) -> ApplyResult<()> {
        let point = Point {
            record: Record {
                description: description.clone(),
                ..Record::default()
            },
            snapshot: SnapshotId(description.snapshot_id),
            name: description.backup.name.clone(),
            is_diverged: mirror.lineage.marker.take() == Some(Marker::Abandoned),
        };
        (mirror.marker_snapshot, mirror.marker_group, mirror.error) = (None, None, None);
        if mirror.is_primary {
            mirror.obsolete.push(point.snapshot);
            return Ok(());
        }
        if point.is_diverged {
            mirror.diverged = Some(point.name.clone());
        }
        mirror.since = self.index;
        // Content of unknown origin may be inconsistent, so no promotion continues from it.
        let is_aside = std::mem::take(&mut mirror.lineage.is_aside);
        mirror.set_applied((!is_aside).then_some(point));
        if is_aside {
            self.mark_written(volume).await?;
        }
        Ok(())
    }
}
