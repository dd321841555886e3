//! Retention by count and by calendar period in the schedule's time zone.
//!
//! The rules count only good snapshots, and only periods that have one. They do not use the current time, so
//! neither a series of failed runs nor a wrong clock makes a snapshot expire. A damaged snapshot takes no good
//! one's place. It does not expire early either, because it may be repaired. Backups follow the same rules.

use std::collections::BTreeSet;
use std::iter::successors;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use stor_catalogue::schedule::{Content, OwnedSnapshot, Retention, StoredScheduleSpec};
use stor_replication::ids::SnapshotId;

use super::Cron;

/// The number of runs at which [`history`] looks for the worst moment.
const SAMPLED_RUNS: usize = 64;
const DAY: u64 = 86_400;

/// Maps a date to the year and the number of its day, week or month.
type Period = fn(Date) -> (i16, i16);

/// The snapshots of one volume that no rule keeps. `series` is ordered newest first.
///
/// A run on request is often made just after a mistake. It therefore displaces no scheduled snapshot, and no earlier
/// requested one merely by being made on the same day.
pub fn expired(series: &[OwnedSnapshot], spec: &StoredScheduleSpec) -> Vec<SnapshotId> {
    let rules = spec.retention;
    let last = rules.last.max(rules.daily).max(rules.weekly).max(rules.monthly);
    let scheduled: Vec<_> = series.iter().filter(|one| !one.is_requested).cloned().collect();
    let of_scheduled = expired_by(rules, &scheduled, spec);
    let of_all = expired_by(Retention { last, ..rules }, series, spec);
    let is_expired =
        |one: &&OwnedSnapshot| if one.is_requested { &of_all } else { &of_scheduled }.contains(&one.id);
    series.iter().filter(is_expired).map(|one| one.id).collect()
}

fn expired_by(rules: Retention, series: &[OwnedSnapshot], spec: &StoredScheduleSpec) -> BTreeSet<SnapshotId> {
    // Only a newer release can have stored an unknown zone. Its periods are unknown too.
    let Ok(zone) = super::zone::of(spec) else {
        return BTreeSet::new();
    };
    let is_damaged = |one: &OwnedSnapshot| matches!(one.content, Content::Damaged(_));
    let counted = |with_damaged| {
        series
            .iter()
            .filter(move |one| one.content == Content::Good || with_damaged && is_damaged(one))
    };
    let [good, any] =
        [false, true].map(|with_damaged| kept(&counted(with_damaged).collect::<Vec<_>>(), rules, &zone));
    let is_expired = |one: &&OwnedSnapshot| {
        let kept = if is_damaged(one) { &any } else { &good };
        !kept.contains(&one.id) && one.successor(series).is_some()
    };
    series.iter().filter(is_expired).map(|one| one.id).collect()
}

/// The time that a schedule's snapshots span at their worst moment after `now`, in seconds. `* 2 * * *` with 30
/// snapshots spans half an hour, although it runs on every day.
pub fn history(spec: &StoredScheduleSpec, now: Timestamp) -> Option<u64> {
    let (cron, rules) = (Cron::of(spec).ok()?, spec.retention);
    let runs = successors(cron.next_after(now), |run| cron.next_after(*run));
    let runs: Vec<i64> = runs
        .take(usize::from(rules.last) + SAMPLED_RUNS)
        .map(Timestamp::as_second)
        .collect();
    let shortest = |count: u16| {
        let spans = runs.iter().zip(runs.iter().skip(count.into()));
        spans.map(|(first, last)| last.abs_diff(*first)).min()
    };
    let interval = shortest(1)?;
    let periods = [
        (rules.daily, DAY),
        (rules.weekly, 7 * DAY),
        (rules.monthly, 30 * DAY),
    ];
    let spans = periods.map(|(count, period)| u64::from(count) * period.max(interval));
    spans.into_iter().chain(shortest(rules.last)).max()
}

/// The snapshots that the rules keep if they count these, which are ordered newest first.
fn kept(counted: &[&OwnedSnapshot], retention: Retention, zone: &TimeZone) -> BTreeSet<SnapshotId> {
    let mut kept: BTreeSet<SnapshotId> = counted
        .iter()
        .take(retention.last.into())
        .map(|snapshot| snapshot.id)
        .collect();
    let rules: [(u16, Period); 3] = [
        (retention.daily, |date| (date.year(), date.day_of_year())),
        (retention.weekly, |date| {
            (date.iso_week_date().year(), date.iso_week_date().week().into())
        }),
        (retention.monthly, |date| (date.year(), date.month().into())),
    ];
    for (count, period) in rules {
        let mut seen = BTreeSet::new();
        let newest_of_period = counted.iter().filter(|snapshot| {
            let time = Timestamp::from_second(snapshot.planned).ok();
            seen.insert(time.map(|time| period(zone.to_datetime(time).date())))
        });
        kept.extend(newest_of_period.take(count.into()).map(|snapshot| snapshot.id));
    }
    kept
}

#[cfg(test)]
mod tests {
    use stor_catalogue::checksums::Loss;

    use super::*;
    use crate::samples::at;

    #[test]
    fn history_is_measured_at_its_shortest() {
        for (cron, last, daily, expected) in [
            ("0 2 * * *", 30, 0, 30 * DAY),
            ("* 2 * * *", 30, 0, 1800),
            ("* * * * *", 2, 7, 7 * DAY),
            ("0 2 * * 0", 0, 3, 21 * DAY),
        ] {
            let mut spec = StoredScheduleSpec {
                cron: cron.into(),
                ..StoredScheduleSpec::default()
            };
            (spec.retention.last, spec.retention.daily) = (last, daily);
            assert_eq!(history(&spec, Timestamp::UNIX_EPOCH), Some(expected), "{cron}");
        }
    }

    fn snapshot(planned: i64, content: Content) -> OwnedSnapshot {
        let id = SnapshotId(uuid::Uuid::from_u128(planned.unsigned_abs().into()));
        OwnedSnapshot {
            id,
            planned,
            content,
            is_requested: false,
        }
    }

    fn rules(last: u16, daily: u16, weekly: u16, monthly: u16) -> StoredScheduleSpec {
        let retention = Retention {
            last,
            daily,
            weekly,
            monthly,
        };
        StoredScheduleSpec {
            retention,
            ..StoredScheduleSpec::default()
        }
    }

    /// Runs twice a day until Tuesday 5 January 2027, prunes after each run, and returns what remains.
    fn remaining(retention: &StoredScheduleSpec) -> String {
        let mut series = Vec::new();
        for planned in
            (at("2026-09-01T02:00").as_second()..=at("2027-01-05T14:00").as_second()).step_by(12 * 3600)
        {
            series.insert(0, snapshot(planned, Content::Good));
            let expired = expired(&series, retention);
            series.retain(|snapshot| !expired.contains(&snapshot.id));
        }
        let label = |one: &OwnedSnapshot| {
            Timestamp::from_second(one.planned)
                .unwrap()
                .strftime("%m-%d/%H")
                .to_string()
        };
        series.iter().map(label).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_rule_keeps_the_newest_snapshot_of_its_periods() {
        for (retention, expected) in [
            (rules(3, 0, 0, 0), "01-05/14 01-05/02 01-04/14"),
            (rules(0, 3, 0, 0), "01-05/14 01-04/14 01-03/14"),
            // The week that spans the new year is one period.
            (rules(0, 0, 3, 0), "01-05/14 01-03/14 12-27/14"),
            (rules(0, 0, 0, 3), "01-05/14 12-31/14 11-30/14"),
            (rules(2, 2, 2, 2), "01-05/14 01-05/02 01-04/14 01-03/14 12-31/14"),
            (rules(0, 0, 0, 0), "01-05/14"),
        ] {
            assert_eq!(remaining(&retention), expected, "{retention:?}");
        }
    }

    #[test]
    fn a_run_on_request_displaces_no_scheduled_one() {
        let (night, day) = (at("2027-01-05T02:00").as_second(), 86_400);
        let requested = |planned| OwnedSnapshot {
            is_requested: true,
            ..snapshot(planned, Content::Good)
        };
        let mut series = vec![requested(night + 2), requested(night + 1)];
        series.extend([night, night - day].map(|planned| snapshot(planned, Content::Good)));
        for retention in [rules(2, 0, 0, 0), rules(0, 2, 0, 0)] {
            assert_eq!(expired(&series, &retention), [], "{retention:?}");
        }
        // Later runs displace both kinds.
        series.splice(
            ..0,
            [2, 1].map(|days| snapshot(night + days * day, Content::Good)),
        );
        assert_eq!(expired(&series, &rules(0, 2, 0, 0)).len(), 4);
    }

    #[test]
    fn days_end_at_local_midnight() {
        let mut spec = rules(0, 3, 0, 0);
        spec.time_zone = crate::schedule::time_zone("america/new_york").unwrap();
        assert_eq!(spec.time_zone.as_deref(), Some("America/New_York"));
        assert_eq!(remaining(&spec), "01-05/14 01-05/02 01-04/02");
        spec.time_zone = Some("Mars/Olympus".into());
        assert!(remaining(&spec).ends_with("09-01/14 09-01/02"));
    }

    #[test]
    fn only_good_snapshots_displace_data() {
        use Content::{Empty, Good, Pending, Uncertain};
        let lacks = |sectors: &[u64]| {
            Content::Damaged(Loss::listed(sectors.iter().copied().collect()).unwrap_or_default())
        };
        // One snapshot each year, newest first, with the positions of those that expire.
        for (contents, positions) in [
            (&[Pending, Good, Good][..], &[][..]),
            (&[Empty, Empty, Empty, Good, Good], &[1, 2]),
            (&[Empty, Uncertain, Good], &[]),
            (&[Good, Uncertain, Pending, Good, Good], &[1, 4]),
            (
                &[lacks(&[1]), lacks(&[1]), lacks(&[1]), Good, Good, Good],
                &[2, 5],
            ),
            // Only the oldest has sector 2, and an unknown loss may include any sector.
            (&[lacks(&[1, 2]), lacks(&[1, 2]), lacks(&[1])], &[]),
            (&[lacks(&[]), lacks(&[]), lacks(&[])], &[]),
            (&[Good, lacks(&[]), lacks(&[]), Good, Good], &[2, 4]),
        ] {
            let series: Vec<_> = (1..10)
                .rev()
                .zip(contents)
                .map(|(year, content)| snapshot(year * 366 * 86_400, content.clone()))
                .collect();
            let expected: Vec<_> = positions
                .iter()
                .map(|at: &usize| series.get(*at).unwrap().id)
                .collect();
            for retention in [rules(2, 0, 0, 0), rules(0, 2, 0, 0)] {
                assert_eq!(expired(&series, &retention), expected, "{contents:?}");
            }
        }
    }
}
