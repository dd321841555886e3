//! The API object of a snapshot schedule, and the health checks for failed, missed and empty runs.

use jiff::{SignedDuration, Timestamp};
use stor_api::objects::{Check, Schedule, ScheduleFailure, ScheduleState, Severity};
use stor_catalogue::schedule as row;
use stor_catalogue::schedule::{Target, VolumeFailure};

use super::check::check;
use crate::schedule::next_run;

/// How late a run may start before it counts as missed. It covers an election and a difference between clocks.
const MAX_START_DELAY: SignedDuration = SignedDuration::from_mins(5);

fn time(second: i64) -> String {
    Timestamp::from_second(second).map_or_else(|_| second.to_string(), |time| time.to_string())
}

/// Builds the API object, without the counts of volumes and snapshots.
pub fn schedule(row: &row::Schedule, failures: &[VolumeFailure], now: Timestamp) -> Schedule {
    let mut schedule = Schedule {
        name: row.name.clone(),
        cron: row.spec.cron.clone(),
        ..Schedule::default()
    };
    match &row.spec.target {
        Target::Volume(name) => schedule.target.volume = Some(name.clone()),
        Target::Class(name) => schedule.target.class = Some(name.clone()),
        Target::Selector(properties) => schedule.target.selector.clone_from(properties),
        Target::Catalogue => schedule.target.catalogue = true,
    }
    schedule.remote.clone_from(&row.spec.remote);
    schedule.freeze = row.spec.freeze;
    schedule.time_zone.clone_from(&row.spec.time_zone);
    (schedule.group, schedule.paused) = (row.spec.group, row.spec.paused);
    (schedule.verify_every, schedule.full_every) = (row.spec.verify_every, row.spec.full_every);
    let retention = row.spec.retention;
    (schedule.keep, schedule.keep_daily) = (retention.last, retention.daily);
    (schedule.keep_weekly, schedule.keep_monthly) = (retention.weekly, retention.monthly);
    let next = next_run(row);
    schedule.last_run = row.run.as_ref().map(|run| time(run.planned));
    schedule.next_run = next.map(|next| next.to_string());
    schedule.missed = missed(row, next, now);
    schedule.failed_volumes = failures.first().map_or(0, |failure| failure.total);
    schedule.failures = failures
        .iter()
        .map(|one| ScheduleFailure::new(one.volume_name.clone(), time(one.planned), one.reason.clone()))
        .collect();
    schedule.state = if !failures.is_empty() {
        ScheduleState::Failed
    } else if schedule.missed.is_some() {
        ScheduleState::Missed
    } else if row.cursor.is_some() {
        ScheduleState::Running
    } else if row.spec.paused {
        ScheduleState::Paused
    } else {
        ScheduleState::Ready
    };
    schedule.created = row.created.to_string();
    schedule.revision = row.revision;
    schedule.retention_unconfirmed = row.is_unconfirmed;
    schedule
}

/// Describes the runs that were skipped or are overdue.
fn missed(row: &row::Schedule, next: Option<Timestamp>, now: Timestamp) -> Option<String> {
    if row.spec.paused {
        return None;
    }
    let Some(next) = next else {
        return Some("its cron expression gives no further run".to_owned());
    };
    if now.duration_since(next) > MAX_START_DELAY {
        return Some(format!("the run planned for {next} has not started"));
    }
    let run = row.run.as_ref()?;
    let planned = time(run.planned);
    if run.planned.saturating_sub(now.as_second()) > MAX_START_DELAY.as_secs() {
        return Some(format!(
            "its last run is dated {planned}, which is in the future, and no run starts before that time"
        ));
    }
    let since = time(run.missed_since?);
    Some(format!(
        "the runs from {since} until before {planned} were skipped"
    ))
}

/// The check for a volume whose name has had scheduled backups, and has none now.
pub(super) fn backups_ended(name: &String) -> Check {
    check(
        "BACKUPS_ENDED",
        Severity::Warning,
        format!("volume {name} had scheduled backups under this name, but no schedule backs it up now"),
        format!("volume/{name}"),
        &format!(
            "add it to a schedule: storctl volume set {name} --property stor/schedule=SCHEDULE; if it needs no \
             backups: storctl volume set {name} --accept-no-backups"
        ),
    )
}

/// Returns the checks for all schedules.
pub(super) fn checks(schedules: &[Schedule]) -> Vec<Check> {
    let mut checks = Vec::new();
    for schedule in schedules {
        let name = &schedule.name;
        let mut warn = |code, message, remedy: &str| {
            checks.push(check(
                code,
                Severity::Warning,
                message,
                format!("schedule/{name}"),
                remedy,
            ));
        };
        if let Some(ScheduleFailure {
            volume,
            claim,
            reason,
            ..
        }) = schedule.failures.first()
        {
            let label = stor_api::kubernetes::label(volume, claim.as_deref());
            let others = match schedule.failed_volumes.saturating_sub(1) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let (failed, now) = match &schedule.remote {
                Some(_) if schedule.target.catalogue => ("back up the catalogue".to_owned(), String::new()),
                Some(remote) => (
                    format!("back up volume {label}"),
                    format!(" or make the backup now: storctl backup create {volume} --remote {remote}"),
                ),
                None => (
                    format!("take a snapshot of volume {label}"),
                    format!(" or take the snapshot now: storctl snapshot create {volume}"),
                ),
            };
            warn(
                "SCHEDULE_FAILED",
                format!("schedule {name} could not {failed}{others}: {reason}"),
                &format!(
                    "fix the causes that storctl schedule describe {name} lists, then wait for the next run{now}"
                ),
            );
        }
        if schedule.retention_unconfirmed {
            warn(
                "RETENTION_UNCONFIRMED",
                format!(
                    "schedule {name} prunes nothing, because its retention comes from a restored catalogue"
                ),
                &format!(
                    "check its rules with storctl schedule describe {name}, then give the count that you want \
                     now, which was {} at the time of the backup: storctl schedule set {name} --keep COUNT",
                    schedule.keep
                ),
            );
        }
        if schedule.state == ScheduleState::Empty {
            warn(
                "SCHEDULE_EMPTY",
                format!("schedule {name} matches no volume ({})", schedule.target),
                &format!("correct its target with storctl schedule set {name}, or pause or delete it"),
            );
        }
        if let Some(missed) = &schedule.missed {
            warn(
                "SCHEDULE_MISSED",
                format!("schedule {name} missed a run: {missed}"),
                "check that the controllers are running with correct clocks, that no catalogue recovery is \
                 pending, and that a run ends before the next is due; the next punctual run clears this warning",
            );
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::at;
    use crate::schedule::due_run;
    use crate::schedule::tests::nightly;

    fn codes(row: &row::Schedule, failures: &[VolumeFailure], now: &str) -> String {
        let checks = checks(&[schedule(row, failures, at(now))]);
        checks.into_iter().map(|check| check.code).collect()
    }

    #[test]
    fn missed_run_is_reported_until_a_punctual_one() {
        let mut row = nightly();
        assert_eq!(codes(&row, &[], "2026-03-02T02:04"), "");
        assert_eq!(codes(&row, &[], "2026-03-02T02:06"), "SCHEDULE_MISSED");
        row.run = due_run(&row, at("2026-03-04T09:00"));
        assert_eq!(codes(&row, &[], "2026-03-04T09:00"), "SCHEDULE_MISSED");
        row.run = due_run(&row, at("2026-03-05T02:00"));
        assert_eq!(codes(&row, &[], "2026-03-05T02:00"), "");
        assert_eq!(
            codes(&row, &[], "2026-02-01T00:00"),
            "SCHEDULE_MISSED",
            "the clock went back"
        );
    }

    #[test]
    fn pause_misses_no_run() {
        let mut row = nightly();
        row.spec.paused = true;
        assert_eq!(codes(&row, &[], "2026-04-01T12:00"), "");
        (row.spec.paused, row.replanned) = (false, Some("2026-04-01T12:00:00Z".into()));
        assert_eq!(codes(&row, &[], "2026-04-02T01:00"), "");
        assert_eq!(codes(&row, &[], "2026-04-02T03:00"), "SCHEDULE_MISSED");
    }

    #[test]
    fn empty_schedule_is_reported() {
        let mut empty = schedule(&nightly(), &[], at("2026-03-01T13:00"));
        empty.state = ScheduleState::Empty;
        assert_eq!(
            checks(&[empty])[0].message,
            "schedule nightly matches no volume (volume v1)"
        );
    }

    #[test]
    fn failed_volume_is_reported() {
        let failure = VolumeFailure {
            volume_name: "v1".into(),
            planned: 0,
            reason: "timed out".into(),
            total: 1,
        };
        assert_eq!(
            codes(&nightly(), &[failure], "2026-03-01T13:00"),
            "SCHEDULE_FAILED"
        );
    }
}
