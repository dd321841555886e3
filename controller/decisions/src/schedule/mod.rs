//! The rules of snapshot schedules: when a run is due, and which snapshots have expired. All functions are pure,
//! and the caller supplies the time.

mod cron;
mod retention;
mod zone;

use jiff::{SignedDuration, Timestamp};
use stor_catalogue::Time;
pub use stor_catalogue::schedule::MAX_NAME;
use stor_catalogue::schedule::{RewindSchedule, Schedule, ScheduleRun, StoredScheduleSpec, is_requested};
use stor_input::duration::age;

pub use cron::{Cron, InvalidCron};
pub use retention::{expired, history};
pub use zone::{UnknownTimeZone, time_zone};

/// How long a run that is due waits for a requested one. A longer delay would count as a missed run.
const MAX_WAIT_FOR_REQUESTED_RUN: SignedDuration = SignedDuration::from_mins(4);

/// The time after which the next run is planned.
fn planned_since(schedule: &Schedule) -> Option<Timestamp> {
    let replanned = schedule.replanned.as_ref().and_then(Time::timestamp);
    match &schedule.run {
        Some(run) => Timestamp::from_second(run.planned).ok().max(replanned),
        None => replanned.or_else(|| schedule.created.timestamp()),
    }
}

/// The planned time of the first run that has not started. It is in the past while that run is due.
pub fn next_run(schedule: &Schedule) -> Option<Timestamp> {
    if schedule.spec.paused {
        return None;
    }
    Cron::of(&schedule.spec)
        .ok()?
        .next_after(planned_since(schedule)?)
}

/// The command that plans a schedule from `now`, if a wrong clock has left it with a time in the future.
pub fn rewind(schedule: &Schedule, now: Timestamp) -> Option<RewindSchedule> {
    age(planned_since(schedule)?, now)
        .is_none()
        .then_some(RewindSchedule {
            schedule: schedule.id,
            expect: schedule.rewinds,
            now: now.as_second(),
        })
}

/// The run to start at `now`. If several are due, it is the latest. A run that has volumes left is finished
/// first, because the volumes at the end of the list would otherwise never get a snapshot.
pub fn due_run(schedule: &Schedule, now: Timestamp) -> Option<ScheduleRun> {
    let first = next_run(schedule).filter(|first| *first <= now && schedule.cursor.is_none())?;
    let latest = Cron::of(&schedule.spec).ok()?.latest_until(now)?;
    Some(ScheduleRun {
        planned: latest.as_second(),
        snapshot_name: planned_name(schedule, latest),
        missed_since: (first < latest).then(|| first.as_second()),
    })
}

/// The number of runs in the 30 days from the run at `first`. Verifying one of so many backups is as often as a scrub.
pub fn runs_in_a_month(spec: &StoredScheduleSpec, first: Timestamp) -> u16 {
    let Ok(cron) = Cron::of(spec) else { return 1 };
    let runs = std::iter::successors(Some(first), |run| cron.next_after(*run));
    let in_month = runs.take_while(|run| run.duration_since(first) < SignedDuration::from_hours(30 * 24));
    in_month.count().try_into().unwrap_or(u16::MAX)
}

/// What precedes the time in a name. Neither two primaries of a volume nor two runs at a repeated time must give their
/// backups the same names.
fn prefix(schedule: &Schedule, time: Timestamp) -> String {
    let site = schedule.site.as_ref().map(|site| format!("-{site}"));
    let repetition = (time.as_second() <= schedule.rewound_from).then(|| format!("-r{}", schedule.rewinds));
    let suffix: String = site.into_iter().chain(repetition).collect();
    format!("{:.1$}{suffix}", schedule.name, MAX_NAME - suffix.len())
}

/// Names use UTC, because a local time can repeat.
fn planned_name(schedule: &Schedule, time: Timestamp) -> String {
    format!("{}-{}", prefix(schedule, time), time.strftime("%Y%m%d-%H%M"))
}

/// The run that a user requests at `now`. Its name has seconds, so it differs from that of every other run.
pub fn requested_run(schedule: &Schedule, now: Timestamp) -> ScheduleRun {
    let earliest = schedule
        .run
        .as_ref()
        .and_then(|run| Timestamp::from_second(run.planned + 1).ok());
    let time = now.max(earliest.unwrap_or(now));
    // The longest names leave no room for the century.
    let format = if prefix(schedule, time).len() + 2 > MAX_NAME {
        "%y%m%d-%H%M%S"
    } else {
        "%Y%m%d-%H%M%S"
    };
    ScheduleRun {
        planned: time.as_second(),
        snapshot_name: format!("{}-{}", prefix(schedule, time), time.strftime(format)),
        missed_since: None,
    }
}

/// Whether the run that is due lets the previous one finish first. A request shortly before the planned time would
/// otherwise make it fail.
pub fn yields_to_previous_run(schedule: &Schedule, now: Timestamp) -> bool {
    let previous = schedule.run.as_ref();
    previous.is_some_and(|run| is_requested(&run.snapshot_name))
        && next_run(schedule).is_some_and(|due| now.duration_since(due) < MAX_WAIT_FOR_REQUESTED_RUN)
}

#[cfg(test)]
pub(crate) mod tests {
    use stor_catalogue::schedule::{Retention, Target};

    use super::*;
    use crate::samples::at;

    /// A schedule for 02:00 that was created at noon on 1 March 2026.
    pub(crate) fn nightly() -> Schedule {
        Schedule {
            id: uuid::Uuid::nil(),
            name: "nightly".into(),
            spec: StoredScheduleSpec {
                cron: "0 2 * * *".into(),
                target: Target::Volume("v1".into()),
                retention: Retention::default(),
                remote: None,
                ..StoredScheduleSpec::default()
            },
            created: "2026-03-01T12:00:00.250Z".into(),
            revision: 1,
            ..Schedule::default()
        }
    }

    #[test]
    fn run_is_due_once_from_its_planned_time() {
        let mut schedule = nightly();
        assert_eq!(due_run(&schedule, at("2026-03-02T01:59:59.9")), None);
        schedule.run = due_run(&schedule, at("2026-03-02T02:00:00.4"));
        let expected = ScheduleRun {
            planned: at("2026-03-02T02:00").as_second(),
            snapshot_name: "nightly-20260302-0200".into(),
            missed_since: None,
        };
        assert_eq!(schedule.run, Some(expected));
        // The clock of a new leader may be behind.
        for now in ["2026-03-02T02:00:00", "2026-03-03T01:59:59", "2026-03-01T03:00"] {
            assert_eq!(due_run(&schedule, at(now)), None, "{now}");
        }
    }

    #[test]
    fn a_month_has_at_least_one_run() {
        let runs = ["0 2 * * *", "0 * * * *", "0 2 1 7 *"].map(|cron| {
            let spec = StoredScheduleSpec {
                cron: cron.into(),
                ..nightly().spec
            };
            runs_in_a_month(&spec, at("2026-07-01T02:00"))
        });
        assert_eq!(runs, [30, 720, 1]);
    }

    #[test]
    fn requested_runs_have_distinct_names_that_fit() {
        let (mut schedule, now) = (nightly(), at("2026-03-02T01:59:10.5"));
        for expected in ["nightly-20260302-015910", "nightly-20260302-015911"] {
            let run = requested_run(&schedule, now);
            assert_eq!(run.snapshot_name, expected);
            schedule.run = Some(run);
        }
        assert_eq!(next_run(&schedule), Some(at("2026-03-02T02:00")));
        assert!(yields_to_previous_run(&schedule, at("2026-03-02T02:03")));
        assert!(!yields_to_previous_run(&schedule, at("2026-03-02T02:04")));
        schedule.name = "n".repeat(MAX_NAME);
        assert_eq!(
            requested_run(&schedule, now).snapshot_name.len(),
            stor_api::name::MAX_NAME
        );
    }

    #[test]
    fn time_in_the_future_is_rewound_and_its_name_is_not_repeated() {
        let (mut schedule, now) = (nightly(), at("2026-03-02T12:00"));
        assert_eq!(rewind(&schedule, now), None);
        assert!(rewind(&schedule, at("2026-02-01T00:00")).is_some());
        let future = due_run(&schedule, at("2026-03-03T02:00")).unwrap();
        schedule.run = Some(future.clone());
        assert!(rewind(&schedule, now).is_some());
        (schedule.run, schedule.replanned) = (None, Some(now.into()));
        (schedule.rewinds, schedule.rewound_from) = (1, future.planned);
        let name = |time| due_run(&schedule, at(time)).unwrap().snapshot_name;
        assert_eq!(name("2026-03-03T02:00"), "nightly-r1-20260303-0200");
        assert_eq!(name("2026-03-04T02:00"), "nightly-20260304-0200");
    }

    #[test]
    fn only_the_latest_missed_run_is_made() {
        let mut schedule = nightly();
        let run = due_run(&schedule, at("2027-06-09T01:00")).unwrap();
        assert_eq!(run.snapshot_name, "nightly-20270608-0200");
        assert_eq!(run.missed_since, Some(at("2026-03-02T02:00").as_second()));
        (schedule.run, schedule.cursor) = (Some(run), Some("v1".into()));
        assert_eq!(due_run(&schedule, at("2027-06-09T02:00")), None);
        schedule.cursor = None;
        assert_eq!(
            due_run(&schedule, at("2027-06-09T02:00")).unwrap().missed_since,
            None
        );
    }
}
