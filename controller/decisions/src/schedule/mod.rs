//! The rules of snapshot schedules: when a run is due, and which snapshots have expired. All functions are pure,
//! and the caller supplies the time.

mod cron;
mod retention;

use jiff::Timestamp;
use stor_catalogue::command::ScheduleRun;
use stor_catalogue::schedule::Schedule;

pub use cron::{Cron, InvalidCron};
pub use retention::expired;

/// Maximum length of a schedule's name. The name of each of its snapshots adds `-YYYYMMDD-HHMM`.
pub const MAX_NAME: usize = stor_api::name::MAX_NAME - "-YYYYMMDD-HHMM".len();

/// The planned time of the first run that has not started. It is in the past while that run is due.
pub fn next_run(schedule: &Schedule) -> Option<Timestamp> {
    let since = match &schedule.run {
        Some(run) => Timestamp::from_second(run.planned).ok()?,
        None => schedule.created.parse().ok()?,
    };
    Cron::parse(&schedule.spec.cron).ok()?.next_after(since)
}

/// The run to start at `now`. If several are due, it is the latest. A run that has volumes left is finished
/// first, because the volumes at the end of the list would otherwise never get a snapshot.
pub fn due_run(schedule: &Schedule, now: Timestamp) -> Option<ScheduleRun> {
    let first = next_run(schedule).filter(|first| *first <= now && schedule.cursor.is_none())?;
    let latest = Cron::parse(&schedule.spec.cron).ok()?.latest_until(now)?;
    Some(ScheduleRun {
        planned: latest.as_second(),
        snapshot_name: format!("{}-{}", schedule.name, latest.strftime("%Y%m%d-%H%M")),
        missed_since: (first < latest).then(|| first.as_second()),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use stor_catalogue::command::{Retention, StoredScheduleSpec, Target};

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
                freeze: false,
            },
            created: "2026-03-01T12:00:00.250Z".into(),
            revision: 1,
            run: None,
            cursor: None,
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
