//! Cron expressions of five fields, evaluated in a time zone.
//!
//! `croner` finds the matching clock readings, and this module maps them to instants. A reading that a change of
//! the clocks skips runs at that change, and a repeated one runs the first time. Where the expression also matches
//! an hour earlier and an hour later, it follows the clock instead, and so keeps its interval.

use std::cmp::Ordering;

use croner::errors::CronError;
use croner::parser::{CronParser, Seconds, Year};
use croner::{CivilDate, CivilDateTime, CivilTime, CronDateTime, Resolution, Weekday};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use stor_catalogue::schedule::StoredScheduleSpec;
use stor_input::text::printable;
use thiserror::Error;

/// Maximum length of an expression in bytes. A list of all 60 minutes fits.
const MAX_LENGTH: usize = 256;

/// Why a cron expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid cron expression: {0}")]
pub struct InvalidCron(String);

/// A parsed cron expression.
#[derive(Clone, Debug)]
pub struct Cron {
    pattern: croner::Cron,
    zone: TimeZone,
}

impl Cron {
    /// Parses `MINUTE HOUR DAY MONTH WEEKDAY`, or a shorthand such as `@daily`, in UTC.
    pub fn parse(text: &str) -> Result<Self, InvalidCron> {
        if text.len() > MAX_LENGTH || !text.is_ascii() {
            return Err(InvalidCron(format!(
                "expected at most {MAX_LENGTH} ASCII characters"
            )));
        }
        let fields = text.split_whitespace().count();
        if fields != 5 && !text.trim_start().starts_with('@') {
            return Err(InvalidCron(format!(
                "expected 5 fields, but {text:?} has {fields}"
            )));
        }
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let invalid = |error: CronError| InvalidCron(format!("{text:?}: {}", printable(&error.to_string())));
        let pattern = parser.parse(text).map_err(invalid)?;
        Ok(Self {
            pattern,
            zone: TimeZone::UTC,
        })
    }

    /// The times of a schedule, in its time zone.
    pub fn of(spec: &StoredScheduleSpec) -> Result<Self, InvalidCron> {
        let zone = super::zone::of(spec).map_err(|error| InvalidCron(error.to_string()))?;
        Ok(Self {
            zone,
            ..Self::parse(&spec.cron)?
        })
    }

    /// The first matching time after `time`. `None` for a date that does not exist, such as 30 February.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let offset_at = |second| Some(i64::from(self.zone.to_offset(instant(second)?).seconds()));
        let mut from = time.as_second() + 1;
        loop {
            let (before, offset) = (offset_at(from - 1)?, offset_at(from)?);
            if before < offset {
                let skipped = self.first_reading(from + before)?;
                if skipped < from + offset && !self.is_hourly_around(skipped) {
                    return instant(from);
                }
            }
            let reading = self.first_reading(from + offset)?;
            let found = instant(reading - offset)?;
            let change = self
                .zone
                .following(instant(from)?)
                .next()
                .map(|change| change.timestamp());
            if let Some(change) = change.filter(|change| *change <= found) {
                from = change.as_second();
                continue;
            }
            let first = self
                .zone
                .to_ambiguous_timestamp(self.zone.to_datetime(found))
                .earlier()
                .ok()?;
            if first == found || self.is_hourly_around(reading) {
                return Some(found);
            }
            from = found.as_second() + 1;
        }
    }

    /// The last matching time that is not after `time`. It bisects [`Self::next_after`], so the two always agree.
    pub fn latest_until(&self, time: Timestamp) -> Option<Timestamp> {
        let (mut low, mut high, mut latest) = (0, time.as_second(), None);
        while low < high {
            let middle = i64::midpoint(low, high);
            match self.next_after(instant(middle)?).filter(|next| *next <= time) {
                Some(next) => (low, latest) = (next.as_second(), Some(next)),
                None => high = middle,
            }
        }
        latest
    }

    /// The first matching clock reading at or after `from`. A reading is in Unix seconds, as if the zone were UTC.
    fn first_reading(&self, from: i64) -> Option<i64> {
        let found = self.pattern.find_next_occurrence(&Utc(instant(from)?), true);
        Some(found.ok()?.0.as_second())
    }

    fn is_hourly_around(&self, reading: i64) -> bool {
        [reading - 3600, reading + 3600]
            .into_iter()
            .all(|other| self.first_reading(other) == Some(other))
    }
}

fn instant(second: i64) -> Option<Timestamp> {
    Timestamp::from_second(second).ok()
}

/// A whole second in UTC. The `jiff` feature of `croner` is for another major version of `jiff`.
#[derive(Clone, Copy)]
struct Utc(Timestamp);

impl Utc {
    fn from_civil(civil: CivilDateTime) -> Option<Self> {
        let part = |value: u32| i8::try_from(value).ok();
        let date = jiff::civil::Date::new(
            civil.year().try_into().ok()?,
            part(civil.month())?,
            part(civil.day())?,
        );
        let time = jiff::civil::Time::new(
            part(civil.hour())?,
            part(civil.minute())?,
            part(civil.second())?,
            0,
        );
        Offset::UTC
            .to_timestamp(date.ok()?.to_datetime(time.ok()?))
            .ok()
            .map(Self)
    }
}

impl CronDateTime for Utc {
    fn to_civil(&self) -> CivilDateTime {
        let time = Offset::UTC.to_datetime(self.0);
        let part = |value: i8| u32::from(value.unsigned_abs());
        CivilDateTime::new(
            CivilDate::from_parts_unchecked(time.year().into(), part(time.month()), part(time.day())),
            CivilTime::from_parts_unchecked(part(time.hour()), part(time.minute()), part(time.second())),
        )
    }

    fn civil_weekday(&self) -> Weekday {
        let days = Offset::UTC.to_datetime(self.0).weekday().to_sunday_zero_offset();
        Weekday::from_days_from_sunday(days.unsigned_abs().into())
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        Self::from_civil(civil)
            .map(Resolution::Single)
            .ok_or(CronError::InvalidDate)
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        Timestamp::from_second(self.0.as_second().checked_add(seconds)?)
            .ok()
            .map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::samples::at;

    #[test]
    fn finds_the_times_around_an_instant() {
        // A Wednesday.
        let now = at("2026-12-30T10:20:30.5");
        for (text, latest, next) in [
            ("* * * * *", "2026-12-30T10:20", "2026-12-30T10:21"),
            ("*/15 9-17 * * *", "2026-12-30T10:15", "2026-12-30T10:30"),
            ("0 2 * * 7", "2026-12-27T02:00", "2027-01-03T02:00"),
            ("0 2 * * mon,fri", "2026-12-28T02:00", "2027-01-01T02:00"),
            ("0 0 29 2 *", "2024-02-29T00:00", "2028-02-29T00:00"),
            // With both a day and a weekday, either may match.
            ("0 0 31 * 1", "2026-12-28T00:00", "2026-12-31T00:00"),
            ("@daily", "2026-12-30T00:00", "2026-12-31T00:00"),
        ] {
            let cron = Cron::parse(text).unwrap();
            assert_eq!(
                (cron.latest_until(now), cron.next_after(now)),
                (Some(at(latest)), Some(at(next))),
                "{text}"
            );
        }
        assert_eq!(Cron::parse("0 0 30 2 *").unwrap().next_after(now), None);
    }

    fn zoned(cron: &str, zone: &str) -> Result<Cron, InvalidCron> {
        Cron::of(&StoredScheduleSpec {
            cron: cron.into(),
            time_zone: Some(zone.into()),
            ..StoredScheduleSpec::default()
        })
    }

    #[test]
    fn clock_changes_neither_drop_nor_repeat_a_run() {
        // At 01:00 UTC, Vienna skips or repeats the hour from 02:00.
        let spring = ("Europe/Vienna", "2026-03-29T00:10");
        let autumn = ("Europe/Vienna", "2026-10-24T23:50");
        let half_hour = ("Australia/Lord_Howe", "2026-10-03T00:00");
        let midnight = ("America/Santiago", "2026-09-05T00:00");
        for ((zone, start), text, expected) in [
            (spring, "30 2 * * *", "29/01:00 30/00:30"),
            (spring, "*/20 2 * * *", "29/01:00 30/00:00"),
            (spring, "0 2,3 * * *", "29/01:00 30/00:00"),
            (spring, "30 * * * *", "29/00:30 29/01:30 29/02:30"),
            (autumn, "30 2 * * *", "25/00:30 26/01:30"),
            (autumn, "0 */2 * * *", "25/00:00 25/03:00"),
            (
                autumn,
                "*/30 0-6 * * *",
                "25/00:00 25/00:30 25/01:00 25/01:30 25/02:00",
            ),
            (half_hour, "15 2 * * *", "03/15:30 04/15:15"),
            (midnight, "@daily", "05/04:00 06/04:00 07/03:00"),
        ] {
            let (cron, mut now) = (zoned(text, zone).unwrap(), at(start));
            for expected in expected.split(' ') {
                now = cron.next_after(now).unwrap();
                assert_eq!(now.strftime("%d/%H:%M").to_string(), expected, "{text} {start}");
                assert_eq!(cron.latest_until(now), Some(now));
            }
        }
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        for text in [
            "",
            "0 2 * *",
            "0 0 2 * * *",
            "60 * * * *",
            "*/0 * * * *",
            "0 2 * * é",
            "@reboot",
            "@ * * * * *",
        ] {
            assert!(Cron::parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(3370), ..ProptestConfig::default() })]

        #[test]
        fn any_input_is_rejected_or_searches_agree(
            text in r"((\*|[1-7]|[1-3]-[4-7]|\*/[1-9]) ){5}|(\* ){2}([0-9*/,#LW?+-]{1,4} ){3}|\PC{0,40}",
            second in 1_700_000_000..2_000_000_000_i64,
            zone in "UTC|Europe/Vienna|Australia/Lord_Howe|America/Santiago",
        ) {
            let now = Timestamp::from_second(second).unwrap();
            if let Ok(cron) = zoned(&text, &zone) && let Some(next) = cron.next_after(now) {
                let latest = cron.latest_until(now).unwrap();
                prop_assert!(latest <= now && now < next && next.as_second() % 60 == 0);
                prop_assert_eq!(cron.next_after(latest), Some(next));
                prop_assert_eq!(cron.latest_until(next), Some(next));
            }
        }
    }
}
