//! Snapshot schedules: their creation, change and deletion, their failures, and pruning.

use sqlx::FromRow;
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::{ChangeSchedule, MAX_SCHEDULES, Schedule, StoredScheduleSpec, Target};
use crate::context::{Apply, ApplyError, ApplyResult, expect_revision};
use crate::db::{Json, query, statements, uuid};
use crate::feature_version::GRANTED_ACCESS;
use crate::objects::snapshot::MAX_GROUP_SIZE;
use crate::objects::volume;
use crate::objects::{class, protection, recovery, remote, schedule};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SCHEDULE = "SELECT id, name, spec, created, revision, COALESCE(run, 'null') AS run, cursor, replanned, \
        rewinds, rewound_from, unconfirmed, \
        (SELECT substr(id, -4) FROM cluster, mirrors WHERE remote = spec ->> 'remote' AND standby = 0) AS site FROM schedules \
        WHERE id = ?";
    INSERT_SCHEDULE = "INSERT INTO schedules (id, name, spec, created, revision) VALUES (?, ?, ?, ?, ?)";
    DELETE_SCHEDULE = "DELETE FROM schedules WHERE id = ?";
    DISOWN_SNAPSHOTS = "UPDATE snapshots SET schedule = NULL, planned = NULL, prune_pending = 0 WHERE schedule = ?";
    SNAPSHOT_OWNER = "SELECT o.id, o.name, s.planned, s.volume_name FROM snapshots s \
        JOIN schedules o ON o.id = s.schedule WHERE s.id = ?";
    END_PRUNE = "UPDATE snapshots SET prune_pending = 0 WHERE id = ? AND schedule = ? AND prune_pending = 1 \
        AND phase IN ('ready', 'failed')";
    SET_SCHEDULE_FAILURE = "INSERT INTO schedule_failures (schedule, volume_name, planned, reason) \
        VALUES (?, ?, ?, ?) ON CONFLICT (schedule, volume_name) \
        DO UPDATE SET planned = excluded.planned, reason = excluded.reason WHERE excluded.planned >= planned";
    /// A user's snapshot clears the volume's failures in all schedules without a remote. A scheduled one clears
    /// only that of its own schedule, unless a later run has failed.
    CLEAR_SCHEDULE_FAILURES = "DELETE FROM schedule_failures AS f \
        WHERE f.volume_name = (SELECT volume_name FROM snapshots WHERE id = ?1) \
        AND f.schedule NOT IN (SELECT id FROM schedules WHERE spec ->> 'remote' IS NOT NULL) \
        AND EXISTS (SELECT 1 FROM snapshots s WHERE s.id = ?1 AND s.clone IS NULL \
        AND (s.schedule IS NULL OR s.schedule = f.schedule AND s.planned >= f.planned))";
    DELETE_SCHEDULE_FAILURES = "DELETE FROM schedule_failures WHERE schedule = ?";
    CHANGE_SCHEDULE = "UPDATE schedules SET spec = ?, revision = ?, replanned = COALESCE(?, replanned) WHERE id = ?";
    CONFIRM_RETENTION = "UPDATE schedules SET unconfirmed = 0 WHERE id = ?";
    DELETE_COUNTS = "DELETE FROM schedule_counts WHERE schedule = ?";
}

impl Apply<'_> {
    pub(crate) async fn create_schedule(
        &mut self,
        id: Uuid,
        name: &str,
        spec: &StoredScheduleSpec,
    ) -> ApplyResult {
        let object = object(name);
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
            } else if existing.spec.retention != spec.retention {
                "it has other retention rules".to_owned()
            } else if existing.spec.paused && !spec.paused {
                "it is paused".to_owned()
            } else if existing.spec != *spec {
                "it has other settings".to_owned()
            } else {
                return Ok(Outcome::Unchanged);
            };
            return Err(object.exists(difference));
        }
        if all.len() >= MAX_SCHEDULES {
            let state = format!(
                "cannot be created: the cluster has the maximum of {MAX_SCHEDULES} schedules; cover several \
                 volumes with one schedule by class or property"
            );
            return Err(wrong_state(name, state));
        }
        self.require_target(&spec.target).await?;
        self.require_group_fits(name, spec).await?;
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
        self.insert_schedule(id, name, spec).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn insert_schedule(
        &mut self,
        id: Uuid,
        name: &str,
        spec: &StoredScheduleSpec,
    ) -> ApplyResult<()> {
        self.run(INSERT_SCHEDULE, (id, name, Json(spec), self.at, self.index))
            .await?;
        let message = format!("Schedule {name} was created and {}.", describe_times(spec));
        self.info("schedule-created", &object(name), &message).await
    }

    pub(crate) async fn change_schedule(&mut self, change: &ChangeSchedule) -> ApplyResult {
        let ChangeSchedule { name, spec, expect } = change;
        let object = object(name);
        let Some(schedule) = schedule::named(self.conn, name).await? else {
            return Err(object.not_found());
        };
        let old = &schedule.spec;
        if old == spec {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, Some(*expect), schedule.revision)?;
        // A first backup would delete all snapshots that retention has kept, and another remote would strand the backups.
        if old.remote != spec.remote
            || (old.target == Target::Catalogue) != (spec.target == Target::Catalogue)
        {
            let state =
                "cannot change its remote, or between volumes and the catalogue; create another schedule";
            return Err(wrong_state(name, state));
        }
        if old.target != spec.target {
            self.require_target(&spec.target).await?;
        }
        if old.target != spec.target || old.group != spec.group {
            self.require_group_fits(name, spec).await?;
        }
        if old.group != spec.group && schedule.cursor.is_some() {
            return Err(wrong_state(
                name,
                "is requesting the snapshots of a run; retry when they are taken",
            ));
        }
        // Past times of the new expression, and those of a pause, are neither due nor missed.
        let is_replanned = old.cron != spec.cron || old.time_zone != spec.time_zone || old.paused;
        let values = (
            Json(spec),
            self.index,
            is_replanned.then_some(self.at),
            schedule.id,
        );
        self.run(CHANGE_SCHEDULE, values).await?;
        // The new rules may keep what the old ones let expire.
        if old.retention != spec.retention || old.time_zone != spec.time_zone {
            self.drop_queued_prunes(schedule.id, None).await?;
        }
        let message = format!("Schedule {name} was changed and {}.", describe_times(spec));
        self.info("schedule-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn confirm_retention(&mut self, name: &str) -> ApplyResult {
        let found = schedule::named(self.conn, name).await?;
        let schedule = found.ok_or_else(|| object(name).not_found())?;
        if !schedule.is_unconfirmed {
            return Ok(Outcome::Unchanged);
        }
        self.run(CONFIRM_RETENTION, schedule.id).await?;
        let message = format!("The retention of schedule {name} was confirmed.");
        self.info("schedule-changed", &object(name), &message).await?;
        Ok(Outcome::Changed)
    }

    async fn require_group_fits(&mut self, name: &str, spec: &StoredScheduleSpec) -> ApplyResult<()> {
        let limit = MAX_GROUP_SIZE as u64 + 1;
        if spec.group
            && schedule::target_volumes(self.conn, (name, &spec.target), "", limit)
                .await?
                .len()
                > MAX_GROUP_SIZE
        {
            return Err(group_too_large(name));
        }
        Ok(())
    }

    async fn require_target(&mut self, target: &Target) -> ApplyResult<()> {
        let object = match target {
            Target::Volume(name) if self.volume_named(name).await?.is_none() => {
                Object::new(Kind::Volume, name)
            }
            Target::Class(name) if class::class(self.conn, name).await?.is_none() => {
                Object::new(Kind::Class, name)
            }
            Target::Volume(_) | Target::Class(_) | Target::Selector(_) | Target::Catalogue => return Ok(()),
        };
        Err(object.not_found())
    }

    /// Checks that a volume of `tenant` may join a schedule through its property. A volume must not appear to be
    /// protected by a schedule that does not exist, or reach a remote that its tenant may not use.
    pub(crate) async fn require_joinable_schedule(
        &mut self,
        name: &str,
        tenant: Option<&str>,
    ) -> ApplyResult<()> {
        let found = schedule::named(self.conn, name).await?;
        let schedule = found.filter(|one| one.spec.target != Target::Catalogue);
        let schedule = schedule.ok_or_else(|| object(name).not_found())?;
        // A tenant cannot list schedules, so it learns nothing of one that is not for it.
        let hides = self.tenant.is_some() && self.feature_version >= GRANTED_ACCESS;
        let owner = match &schedule.spec.target {
            Target::Volume(volume) if hides => volume::volume_named(self.conn, volume)
                .await?
                .and_then(|one| one.spec.tenant),
            _ => None,
        };
        if owner.is_some_and(|owner| !self.can_see(Some(&owner)))
            || self.is_reserved(self.tenant, name).await?
        {
            return Err(object(name).not_found());
        }
        let Some(remote) = &schedule.spec.remote else {
            return Ok(());
        };
        if remote::remote(self.conn, remote)
            .await?
            .is_some_and(|remote| remote.is_granted_to(tenant))
        {
            return Ok(());
        }
        if hides {
            return Err(object(name).not_found());
        }
        let tenant = tenant.unwrap_or_default();
        Err(wrong_state(
            name,
            format!("backs up to remote {remote}, which was not granted to tenant {tenant}"),
        ))
    }

    pub(crate) async fn delete_schedule(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = object(name);
        let Some(schedule) = schedule::named(self.conn, name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, schedule.revision)?;
        self.drop_queued_prunes(schedule.id, None).await?;
        for statement in [
            DISOWN_SNAPSHOTS,
            DELETE_SCHEDULE_FAILURES,
            DELETE_COUNTS,
            // The deletion is the user's word that these backups may end.
            protection::FORGET_NAMES_OF_SCHEDULE,
            DELETE_SCHEDULE,
        ] {
            self.run(statement, schedule.id).await?;
        }
        let message = format!("Schedule {name} was deleted. Its snapshots are kept.");
        self.info("schedule-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Loads a schedule that may create and delete snapshots now.
    pub(super) async fn runnable_schedule(&mut self, id: Uuid) -> ApplyResult<Schedule> {
        let found: Option<Schedule> = query(SCHEDULE, id).optional(self.conn).await?;
        let schedule = found.ok_or_else(|| object(&id.to_string()).not_found())?;
        if recovery::must_retain(self.conn).await? {
            return Err(wrong_state(
                &schedule.name,
                "is paused until the catalogue is verified",
            ));
        }
        Ok(schedule)
    }

    pub(crate) async fn record_schedule_failure(
        &mut self,
        (id, name): (Uuid, &str),
        planned: i64,
        volume: &str,
        reason: &str,
    ) -> ApplyResult<()> {
        self.run(SET_SCHEDULE_FAILURE, (id, volume, planned, reason))
            .await?;
        let message = format!("Schedule {name} failed for volume {volume}: {reason}.");
        self.warn("schedule-failed", &object(name), &message).await
    }

    /// Records the failure of a snapshot for the schedule that owns it, if there is one.
    pub(crate) async fn report_failure_to_schedule(
        &mut self,
        snapshot: SnapshotId,
        reason: &str,
    ) -> ApplyResult<()> {
        let Some(owner) = query(SNAPSHOT_OWNER, snapshot).optional_row(self.conn).await? else {
            return Ok(());
        };
        let (_, name, planned, volume) = <(String, String, i64, String)>::from_row(&owner)?;
        self.record_schedule_failure((uuid(&owner, "id")?, &name), planned, &volume, reason)
            .await
    }

    /// Clears the failures that a ready snapshot makes up for.
    pub(crate) async fn clear_schedule_failures(&mut self, snapshot: SnapshotId) -> ApplyResult<()> {
        self.run(CLEAR_SCHEDULE_FAILURES, snapshot).await
    }

    /// Deletes the expired snapshots in the series of `after`. The proposer's list may be out of date, so
    /// ownership and the existence of a newer snapshot are checked here.
    pub(crate) async fn prune_snapshots(
        &mut self,
        id: Uuid,
        after: SnapshotId,
        expired: &[SnapshotId],
    ) -> ApplyResult {
        self.runnable_schedule(id).await?;
        if query(END_PRUNE, (after, id)).execute(self.conn).await? == 0 {
            return Ok(Outcome::Unchanged);
        }
        let series = schedule::series_of(self.conn, after).await?;
        for snapshot in &series {
            if expired.contains(&snapshot.id) && snapshot.successor(&series).is_some() {
                // A snapshot that is in use is pruned after the next run.
                self.delete_snapshot_if_unused(snapshot.id).await?;
            }
        }
        Ok(Outcome::Changed)
    }
}

pub(super) fn object(name: &str) -> Object {
    Object::new(Kind::Schedule, name)
}

pub(super) fn wrong_state(name: &str, state: impl Into<String>) -> ApplyError {
    object(name).wrong_state(state)
}

fn describe_times(spec: &StoredScheduleSpec) -> String {
    if spec.paused {
        return "is paused".to_owned();
    }
    format!(
        "runs at {:?} ({})",
        spec.cron,
        spec.time_zone.as_deref().unwrap_or("UTC")
    )
}

pub(super) fn group_too_large(name: &str) -> ApplyError {
    let state = format!(
        "matches more than the {MAX_GROUP_SIZE} volumes that a group can have; select fewer volumes, or turn the \
         group off"
    );
    wrong_state(name, state)
}
