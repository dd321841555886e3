//! The runs of schedules.
//!
//! A run starts only if its planned time is later than that of the previous run. Each batch names the cursor that
//! it continues from, and moves it in the transaction that requests its snapshots. A command from a deposed leader
//! therefore cannot repeat a run or a part of one. A rewind forgets a previous run that is dated in the future.

use stor_backup::Run;
use uuid::Uuid;

use super::{
    RewindSchedule, RunBatch, Schedule, ScheduleRun, StartScheduleRun, Target, group_too_large, object,
    wrong_state,
};
use crate::context::{Apply, ApplyError, ApplyResult};
use crate::db::{Json, query, statements};
use crate::objects::schedule;
use crate::objects::snapshot::{MAX_GROUP_SIZE, NewSnapshot};
use crate::objects::volume::Volume;
use crate::outcome::{Kind, Object, Outcome};

const SECONDS_PER_DAY: i64 = 86_400;

statements! {
    START_SCHEDULE_RUN = "UPDATE schedules SET run = ?, cursor = '' WHERE id = ?";
    REWIND_SCHEDULE = "UPDATE schedules SET run = NULL, replanned = ?, rewinds = rewinds + 1, \
        rewound_from = MAX(rewound_from, COALESCE(run ->> 'planned', 0)) WHERE id = ?";
    REWIND_FAILURES = "UPDATE schedule_failures SET planned = MIN(planned, ? - 1) WHERE schedule = ?";
    SET_SCHEDULE_CURSOR = "UPDATE schedules SET cursor = ? WHERE id = ?";
    /// Whether volume `?1` has a snapshot named `?2`, and whether it has an unfinished one of schedule `?3`.
    SCHEDULED_SNAPSHOT_CONFLICTS = "SELECT \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND name = ?2 AND phase <> 'deleting'), \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND schedule = ?3 AND phase IN ('creating', 'taken'))";
    OWN_SNAPSHOT = "UPDATE snapshots SET schedule = ?, planned = ?, prune_pending = 1 WHERE id = ?";
    /// Deletes the failures of volumes that run `?2` of schedule `?1` no longer covered.
    DELETE_UNCOVERED_FAILURES = "DELETE FROM schedule_failures WHERE schedule = ?1 AND planned < ?2 \
        AND volume_name NOT IN (SELECT volume_name FROM snapshots WHERE schedule = ?1 AND planned = ?2)";
}

impl Apply<'_> {
    pub(crate) async fn start_schedule_run(
        &mut self,
        start: &StartScheduleRun,
        is_requested: bool,
    ) -> ApplyResult {
        let (id, run) = (start.schedule, &start.run);
        let schedule = self.runnable_schedule(id).await?;
        let (name, previous) = (&schedule.name, schedule.run.as_ref());
        if is_requested {
            if schedule::is_running(self.conn, &schedule).await? {
                return Err(wrong_state(
                    name,
                    "is still running; retry when that run has ended",
                ));
            }
            if schedule::matches_nothing(self.conn, &schedule).await? {
                return Err(wrong_state(
                    name,
                    "matches no volume; change its target with storctl schedule set",
                ));
            }
        } else if schedule.spec.paused {
            return Err(wrong_state(name, "is paused"));
        }
        if previous.is_some_and(|previous| previous.planned >= run.planned) {
            return Err(wrong_state(name, "has already started this run or a later one"));
        }
        if schedule.cursor.is_some() {
            return Err(wrong_state(name, "has not finished its previous run"));
        }
        self.run(START_SCHEDULE_RUN, (Json(run), id)).await?;
        let object = object(name);
        if run.missed_since.is_some() {
            let message = format!("Schedule {name} missed at least one run. Only the latest run is made.");
            self.warn("schedule-missed", &object, &message).await?;
        }
        // A schedule that runs every minute would displace all other events within a week.
        let is_same_day =
            previous.is_some_and(|one| one.planned / SECONDS_PER_DAY == run.planned / SECONDS_PER_DAY);
        if is_same_day && !is_requested {
            return Ok(Outcome::Changed);
        }
        let message = format!(
            "Schedule {name} started to take the snapshots named {}.",
            run.snapshot_name
        );
        self.info("schedule-started", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn rewind_schedule(&mut self, args: &RewindSchedule) -> ApplyResult {
        let schedule = self.runnable_schedule(args.schedule).await?;
        let name = &schedule.name;
        if schedule.rewinds != args.expect || schedule::is_running(self.conn, &schedule).await? {
            return Err(wrong_state(name, "is at another point of its runs"));
        }
        self.run(REWIND_SCHEDULE, (self.at, schedule.id)).await?;
        self.run(REWIND_FAILURES, (args.now, schedule.id)).await?;
        let message =
            format!("Schedule {name} had a time in the future, and is planned from now; check the clocks.");
        self.warn("schedule-rewound", &object(name), &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn continue_schedule_run(&mut self, batch: &RunBatch) -> ApplyResult {
        let schedule = self.runnable_schedule(batch.schedule).await?;
        let is_next = |run: &&ScheduleRun| {
            run.planned == batch.planned && schedule.cursor.as_ref() == Some(&batch.after)
        };
        let Some(run) = schedule.run.as_ref().filter(is_next) else {
            return Err(wrong_state(&schedule.name, "is at another point of its runs"));
        };
        let id = schedule.id;
        let mut group = Vec::new();
        for (volume, snapshot) in &batch.volumes {
            // The schedule resumes with a promotion.
            if self.volume_named(volume).await?.is_some_and(|one| one.standby) {
                continue;
            }
            let new = NewSnapshot {
                id: *snapshot,
                volume: volume.clone(),
                name: run.snapshot_name.clone(),
            };
            if schedule.spec.group && !self.lacks_grant(&schedule, volume).await? {
                group.push(new);
            } else {
                self.run_or_record_failure(&schedule, run.planned, &[new]).await?;
            }
        }
        if schedule.spec.group && batch.volumes.len() > MAX_GROUP_SIZE {
            // The batch may lack further volumes, even if those with a grant would fit.
            self.fail_volumes(&schedule, run.planned, &group, group_too_large(&schedule.name))
                .await?;
        } else {
            self.run_or_record_failure(&schedule, run.planned, &group).await?;
        }
        let reached = batch.volumes.last().map_or(&batch.after, |(volume, _)| volume);
        self.run(SET_SCHEDULE_CURSOR, ((!batch.is_last).then_some(reached), id))
            .await?;
        if batch.is_last && schedule.spec.target != Target::Catalogue {
            self.run(DELETE_UNCOVERED_FAILURES, (id, run.planned)).await?;
        }
        Ok(Outcome::Changed)
    }

    async fn run_or_record_failure(
        &mut self,
        schedule: &Schedule,
        planned: i64,
        group: &[NewSnapshot],
    ) -> ApplyResult<()> {
        match Box::pin(self.run_for_group(schedule, planned, group)).await {
            Ok(()) => Ok(()),
            Err(error) => self.fail_volumes(schedule, planned, group, error).await,
        }
    }

    /// Records a rejection instead of returning it, so that the rest of the run continues.
    async fn fail_volumes(
        &mut self,
        schedule: &Schedule,
        planned: i64,
        group: &[NewSnapshot],
        error: ApplyError,
    ) -> ApplyResult<()> {
        let ApplyError::Rejected(rejected) = error else {
            return Err(error);
        };
        let (id, reason) = (schedule.id, rejected.to_string());
        for new in group {
            self.record_schedule_failure((id, &schedule.name), planned, &new.volume, &reason)
                .await?;
        }
        Ok(())
    }

    /// Requests the snapshots of one or more volumes at one instant, and their backups if the schedule has a
    /// remote. Each job gets the ID of its snapshot. A rejection has written nothing.
    async fn run_for_group(
        &mut self,
        schedule: &Schedule,
        planned: i64,
        group: &[NewSnapshot],
    ) -> ApplyResult<()> {
        let Some(first) = group.first() else { return Ok(()) };
        let run = Run {
            schedule_id: schedule.id,
            schedule: schedule.name.clone(),
            planned,
        };
        if let Some(remote) = &schedule.spec.remote {
            self.require_job_slot(remote).await?;
            if schedule.spec.target == Target::Catalogue {
                return self
                    .queue_catalogue_backup((first.id.0, remote), &first.name, run)
                    .await;
            }
        }
        let mut volumes = Vec::new();
        for new in group {
            volumes.push(self.require_ready_for_run(schedule, new).await?);
        }
        if schedule.spec.freeze {
            self.create_frozen_snapshots(first.id.0, group).await?;
        } else {
            self.create_snapshots(first.id.0, group).await?;
        }
        for (new, volume) in group.iter().zip(volumes) {
            self.run(OWN_SNAPSHOT, (schedule.id, planned, new.id)).await?;
            if let Some(remote) = &schedule.spec.remote {
                let full = self.is_full_due(schedule, volume).await?;
                self.queue_backup((new.id.0, remote), new.id, Some(run.clone()), full)
                    .await?;
            }
        }
        Ok(())
    }

    /// Whether a volume may not use the schedule's remote. It then fails alone, because a tenant could otherwise
    /// stop a group by setting a property.
    async fn lacks_grant(&mut self, schedule: &Schedule, volume: &str) -> ApplyResult<bool> {
        let Some(volume) = self.volume_named(volume).await? else {
            return Ok(false);
        };
        match self.require_grant(schedule, &volume).await {
            Ok(()) => Ok(false),
            Err(ApplyError::Rejected(_)) => Ok(true),
            Err(error @ ApplyError::Database(_)) => Err(error),
        }
    }

    async fn require_grant(&mut self, schedule: &Schedule, volume: &Volume) -> ApplyResult<()> {
        if !schedule.names(&volume.name, volume.spec.class.as_deref()) {
            self.require_joinable_schedule(&schedule.name, volume.spec.tenant.as_deref())
                .await?;
        }
        Ok(())
    }

    /// Checks that a volume can take part in a run, and returns its ID.
    async fn require_ready_for_run(&mut self, schedule: &Schedule, new: &NewSnapshot) -> ApplyResult<Uuid> {
        let volume = self.source_volume(new).await?;
        if schedule.spec.remote.is_some() {
            self.require_grant(schedule, &volume).await?;
            self.require_earlier_run_finished((volume.row.volume.0, &new.volume), schedule.id)
                .await?;
        }
        let values = (volume.row.volume, &new.name, schedule.id);
        let (is_name_used, is_busy): (bool, bool) =
            query(SCHEDULED_SNAPSHOT_CONFLICTS, values).one(self.conn).await?;
        if is_name_used || is_busy {
            let state = if is_name_used {
                format!(
                    "already has a snapshot named {} that the schedule did not create",
                    new.name
                )
            } else {
                "is still creating the snapshot of an earlier run".to_owned()
            };
            return Err(Object::new(Kind::Volume, &new.volume).wrong_state(state));
        }
        Ok(volume.row.volume.0)
    }
}
