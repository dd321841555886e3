//! Snapshot schedules: their creation and deletion, their runs, and pruning.
//!
//! A run starts only if its planned time is later than that of the previous run. Each batch names the cursor that
//! it continues from, and moves it in the transaction that requests its snapshots. A command from a deposed leader
//! therefore cannot repeat a run or a part of one.

use stor_backup::Run;
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::{Apply, ApplyError, ApplyResult, Severity, expect_revision, json};
use crate::command::{NewSnapshot, RunBatch, ScheduleRun, StoredScheduleSpec, Target};
use crate::feature_version::{BACKUP_CHECKS, BACKUPS, SCHEDULES};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::schedule::{self, MAX_SCHEDULES, Schedule};
use crate::{backup, load, sql};

fn object(name: &str) -> Object {
    Object::new(Kind::Schedule, name)
}

fn wrong_state(name: &str, state: impl Into<String>) -> ApplyError {
    let (object, state) = (object(name), state.into());
    Rejected::State { object, state }.into()
}

impl Apply<'_> {
    pub(super) async fn create_schedule(
        &mut self,
        id: Uuid,
        name: &str,
        spec: &StoredScheduleSpec,
    ) -> ApplyResult {
        let object = object(name);
        self.require_feature_version(if spec.remote.is_some() { BACKUPS } else { SCHEDULES }, &object)?;
        let all = schedule::schedules(self.conn).await?;
        if let Some(existing) = all.iter().find(|schedule| schedule.name == name) {
            let difference = if existing.spec.cron != spec.cron {
                format!("its cron expression is {:?}", existing.spec.cron)
            } else if existing.spec.target != spec.target {
                "it covers other volumes".to_owned()
            } else if existing.spec.remote != spec.remote {
                "it has another remote".to_owned()
            } else if existing.spec.freeze != spec.freeze {
                format!("its setting freeze is {}", existing.spec.freeze)
            } else if existing.spec != *spec {
                "it has other retention rules".to_owned()
            } else {
                return Ok(Outcome::Unchanged);
            };
            return Err(Rejected::Exists { object, difference }.into());
        }
        if all.len() >= MAX_SCHEDULES {
            let state = format!(
                "cannot be created: the cluster has the maximum of {MAX_SCHEDULES} schedules; cover several \
                 volumes with one schedule by class or property"
            );
            return Err(wrong_state(name, state));
        }
        self.require_target(&spec.target).await?;
        if let Some(remote) = &spec.remote
            && self
                .require_remote(remote)
                .await?
                .spec
                .settings
                .passphrase
                .is_none()
            && spec.target == Target::Catalogue
        {
            let state = format!(
                "cannot back up the catalogue to remote {remote}: the catalogue holds credentials, so the remote \
                 needs a passphrase"
            );
            return Err(wrong_state(name, state));
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::INSERT_SCHEDULE)
            .bind(id.to_string())
            .bind(name)
            .bind(json(spec)?)
            .bind(self.at)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Schedule {name} was created and runs at {:?} (UTC).", spec.cron);
        self.event(Severity::Info, "schedule-created", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    async fn require_target(&mut self, target: &Target) -> ApplyResult<()> {
        let object = match target {
            Target::Volume(name) if self.volume_named(name).await?.is_none() => {
                Object::new(Kind::Volume, name)
            }
            Target::Class(name) if load::class(self.conn, name).await?.is_none() => {
                Object::new(Kind::Class, name)
            }
            Target::Volume(_) | Target::Class(_) | Target::Selector(_) | Target::Catalogue => return Ok(()),
        };
        Err(Rejected::NotFound { object }.into())
    }

    /// Checks that a volume of `tenant` may join a schedule through its property. A volume must not appear to be
    /// protected by a schedule that does not exist, or reach a remote that its tenant may not use.
    pub(super) async fn require_joinable_schedule(
        &mut self,
        name: &str,
        tenant: Option<&str>,
    ) -> ApplyResult<()> {
        let found = schedule::named(self.conn, name).await?;
        let schedule = found.filter(|one| one.spec.target != Target::Catalogue);
        let schedule = schedule.ok_or_else(|| Rejected::NotFound { object: object(name) })?;
        let Some(remote) = &schedule.spec.remote else {
            return Ok(());
        };
        if backup::remote(self.conn, remote)
            .await?
            .is_some_and(|remote| remote.is_granted_to(tenant))
        {
            return Ok(());
        }
        let tenant = tenant.unwrap_or_default();
        Err(wrong_state(
            name,
            format!("backs up to remote {remote}, which was not granted to tenant {tenant}"),
        ))
    }

    pub(super) async fn delete_schedule(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = object(name);
        let Some(schedule) = schedule::named(self.conn, name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        expect_revision(&object, expect, schedule.revision)?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        for statement in [
            sql::DISOWN_SNAPSHOTS,
            sql::DELETE_SCHEDULE_FAILURES,
            sql::DELETE_SCHEDULE,
        ] {
            sqlx::query(statement)
                .bind(schedule.id.to_string())
                .execute(&mut *self.conn)
                .await?;
        }
        let message = format!("Schedule {name} was deleted. Its snapshots are kept.");
        self.event(Severity::Info, "schedule-deleted", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// Loads a schedule that may create and delete snapshots now.
    async fn runnable_schedule(&mut self, id: Uuid) -> ApplyResult<Schedule> {
        let query = sqlx::query_as(sql::SCHEDULE).bind(id.to_string());
        let found: Option<Schedule> = query.fetch_optional(&mut *self.conn).await?;
        let schedule = found.ok_or_else(|| Rejected::NotFound {
            object: object(&id.to_string()),
        })?;
        if load::must_retain(self.conn).await? {
            return Err(wrong_state(
                &schedule.name,
                "is paused until the catalogue is verified",
            ));
        }
        Ok(schedule)
    }

    pub(super) async fn start_schedule_run(&mut self, id: Uuid, run: &ScheduleRun) -> ApplyResult {
        let Schedule {
            name,
            run: previous,
            cursor,
            ..
        } = self.runnable_schedule(id).await?;
        if previous.is_some_and(|previous| previous.planned >= run.planned) {
            return Err(wrong_state(&name, "has already started this run or a later one"));
        }
        if cursor.is_some() {
            return Err(wrong_state(&name, "has not finished its previous run"));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::START_SCHEDULE_RUN)
            .bind(json(run)?)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        let object = object(&name);
        if run.missed_since.is_some() {
            let message = format!("Schedule {name} missed at least one run. Only the latest run is made.");
            self.event(Severity::Warning, "schedule-missed", &object, &message)
                .await?;
        }
        let message = format!(
            "Schedule {name} started to take the snapshots named {}.",
            run.snapshot_name
        );
        self.event(Severity::Info, "schedule-started", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn continue_schedule_run(&mut self, batch: &RunBatch) -> ApplyResult {
        let schedule = self.runnable_schedule(batch.schedule).await?;
        let is_next = |run: &&ScheduleRun| {
            run.planned == batch.planned && schedule.cursor.as_ref() == Some(&batch.after)
        };
        let Some(run) = schedule.run.as_ref().filter(is_next) else {
            return Err(wrong_state(&schedule.name, "is at another point of its runs"));
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let id = schedule.id.to_string();
        for (volume, snapshot) in &batch.volumes {
            let new = NewSnapshot {
                id: *snapshot,
                volume: volume.clone(),
                name: run.snapshot_name.clone(),
            };
            match self.run_for_volume(&schedule, run.planned, new).await {
                Ok(()) => {}
                // One volume must not keep the others from getting their snapshots.
                Err(ApplyError::Rejected(rejected)) => {
                    let reason = rejected.to_string();
                    self.record_schedule_failure((&id, &schedule.name), run.planned, volume, &reason)
                        .await?;
                }
                Err(error @ ApplyError::Database(_)) => return Err(error),
            }
        }
        let reached = batch.volumes.last().map_or(&batch.after, |(volume, _)| volume);
        sqlx::query(sql::SET_SCHEDULE_CURSOR)
            .bind((!batch.is_last).then_some(reached))
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        if batch.is_last && schedule.spec.target != Target::Catalogue {
            sqlx::query(sql::DELETE_UNCOVERED_FAILURES)
                .bind(&id)
                .bind(run.planned)
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    /// Requests the snapshot of one volume, and its backup if the schedule has a remote. The job gets the ID of
    /// the snapshot. A rejection has written nothing.
    async fn run_for_volume(
        &mut self,
        schedule: &Schedule,
        planned: i64,
        new: NewSnapshot,
    ) -> ApplyResult<()> {
        let Some(remote) = &schedule.spec.remote else {
            return self.create_scheduled_snapshot(schedule, planned, new).await;
        };
        let run = Run {
            schedule_id: schedule.id,
            schedule: schedule.name.clone(),
            planned,
        };
        let snapshot = new.id;
        self.require_job_slot(remote).await?;
        if schedule.spec.target == Target::Catalogue {
            return self
                .queue_catalogue_backup((snapshot.0, remote), &new.name, run)
                .await;
        }
        let volume = self.source_volume(&new).await?;
        let is_targeted = match &schedule.spec.target {
            Target::Volume(name) => *name == volume.name,
            Target::Class(class) => volume.spec.class.as_ref() == Some(class),
            // A tenant sets the properties of its volumes, so a match is no decision of an operator.
            Target::Selector(_) if self.feature_version >= BACKUP_CHECKS => false,
            Target::Selector(terms) => terms
                .iter()
                .all(|(key, value)| volume.properties.get(key) == Some(value)),
            Target::Catalogue => false,
        };
        if !is_targeted {
            self.require_joinable_schedule(&schedule.name, volume.spec.tenant.as_deref())
                .await?;
        }
        let volume = volume.row.volume;
        self.require_earlier_run_finished((volume.0, &new.volume), schedule.id)
            .await?;
        self.create_scheduled_snapshot(schedule, planned, new).await?;
        self.queue_backup((snapshot.0, remote), snapshot, Some(run), false)
            .await
    }

    /// Requests one snapshot and records the schedule as its owner. A rejection has written nothing.
    async fn create_scheduled_snapshot(
        &mut self,
        schedule: &Schedule,
        planned: i64,
        new: NewSnapshot,
    ) -> ApplyResult<()> {
        let volume = self.source_volume(&new).await?;
        let (is_name_used, is_busy): (bool, bool) = sqlx::query_as(sql::SCHEDULED_SNAPSHOT_CONFLICTS)
            .bind(volume.row.volume.to_string())
            .bind(&new.name)
            .bind(schedule.id.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        if is_name_used || is_busy {
            let state = if is_name_used {
                format!(
                    "already has a snapshot named {} that the schedule did not create",
                    new.name
                )
            } else {
                "is still creating the snapshot of an earlier run".to_owned()
            };
            let object = Object::new(Kind::Volume, &new.volume);
            return Err(Rejected::State { object, state }.into());
        }
        let id = new.id;
        if schedule.spec.freeze {
            self.create_frozen_snapshots(id.0, &[new]).await?;
        } else {
            self.create_snapshots(id.0, &[new]).await?;
        }
        sqlx::query(sql::OWN_SNAPSHOT)
            .bind(schedule.id.to_string())
            .bind(planned)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    pub(super) async fn record_schedule_failure(
        &mut self,
        (id, name): (&str, &str),
        planned: i64,
        volume: &str,
        reason: &str,
    ) -> ApplyResult<()> {
        sqlx::query(sql::SET_SCHEDULE_FAILURE)
            .bind(id)
            .bind(volume)
            .bind(planned)
            .bind(reason)
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Schedule {name} failed for volume {volume}: {reason}.");
        self.event(Severity::Warning, "schedule-failed", &object(name), &message)
            .await
    }

    /// Records the failure of a snapshot for the schedule that owns it, if there is one.
    pub(super) async fn report_failure_to_schedule(
        &mut self,
        snapshot: SnapshotId,
        reason: &str,
    ) -> ApplyResult<()> {
        let query = sqlx::query_as(sql::SNAPSHOT_OWNER).bind(snapshot.to_string());
        let owner: Option<(String, String, i64, String)> = query.fetch_optional(&mut *self.conn).await?;
        let Some((id, name, planned, volume)) = owner else {
            return Ok(());
        };
        self.record_schedule_failure((&id, &name), planned, &volume, reason)
            .await
    }

    /// Clears the failures that a ready snapshot makes up for.
    pub(super) async fn clear_schedule_failures(&mut self, snapshot: SnapshotId) -> ApplyResult<()> {
        sqlx::query(sql::CLEAR_SCHEDULE_FAILURES)
            .bind(snapshot.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Deletes the expired snapshots in the series of `after`. The proposer's list may be out of date, so
    /// ownership and the existence of a newer snapshot are checked here.
    pub(super) async fn prune_snapshots(
        &mut self,
        id: Uuid,
        after: SnapshotId,
        expired: &[SnapshotId],
    ) -> ApplyResult {
        self.runnable_schedule(id).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let query = sqlx::query(sql::END_PRUNE)
            .bind(after.to_string())
            .bind(id.to_string());
        if query.execute(&mut *self.conn).await?.rows_affected() == 0 {
            return Ok(Outcome::Unchanged);
        }
        let series = schedule::series_of(self.conn, after).await?;
        for snapshot in &series {
            if expired.contains(&snapshot.id) && snapshot.is_superseded(&series) {
                // A snapshot that is in use is pruned after the next run.
                self.delete_snapshot_if_unused(snapshot.id).await?;
            }
        }
        Ok(Outcome::Changed)
    }
}
