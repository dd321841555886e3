//! Durations such as `30s`, `1m30s`, `1.5h`, `5 min` and `1d`.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Timestamp};

use crate::InvalidValue;

/// A unit for [`parse`] and [`parse_count`].
pub const SECOND: Duration = Duration::from_secs(1);
/// A unit for [`parse`] and [`parse_count`].
pub const MINUTE: Duration = Duration::from_mins(1);
/// A unit for [`parse`] and [`parse_count`]. A day is always 24 hours.
pub const DAY: Duration = Duration::from_hours(24);

/// How far two clocks may differ before a time counts as being in the future.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_mins(5);

/// The seconds since `time`. A time in the future came from a wrong clock, so its age is unknown.
pub fn age(time: Timestamp, now: Timestamp) -> Option<u64> {
    let seconds = now.as_second() - time.as_second();
    let is_near = seconds.unsigned_abs() <= MAX_CLOCK_SKEW.as_secs();
    u64::try_from(seconds).ok().or(is_near.then_some(0))
}

/// Parses a duration. A number without a unit counts in `unit`. Letter case is ignored, except that the unit `M` is
/// refused: it means a month in systemd and in many backup tools.
pub fn parse(text: &str, unit: Duration) -> Result<Duration, InvalidValue> {
    let lower = text.trim().to_ascii_lowercase();
    // ISO 8601 tells the two apart by their position.
    if !lower.starts_with('p') && text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(InvalidValue::new(
            text,
            "could mean minutes or months; write m for minutes, or days such as 30d",
        ));
    }
    let invalid = || InvalidValue::new(text, "is not a duration; examples: 500ms, 30s, 1m30s, 1.5h, 7d");
    let scaled = |number: &str, unit: Duration| {
        let number: f64 = number.trim_end().parse().ok()?;
        Duration::try_from_secs_f64(number * unit.as_secs_f64()).ok()
    };
    let is_number = |text: &str| {
        text.trim_end()
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.')
    };
    if is_number(&lower) {
        return scaled(&lower, unit).ok_or_else(invalid);
    }
    // jiff accepts fractions only of hours and smaller units.
    if let Some(days) = lower.strip_suffix('d').filter(|days| is_number(days)) {
        return scaled(days, DAY).ok_or_else(invalid);
    }
    let span: Span = lower.parse().map_err(|_| invalid())?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours());
    Duration::try_from(signed.map_err(|_| invalid())?).map_err(|_| invalid())
}

/// Parses a duration for a setting that is stored as a whole number of `unit`, named `units` in errors.
pub fn parse_count<T: TryFrom<u128>>(text: &str, unit: Duration, units: &str) -> Result<T, InvalidValue> {
    let too_long = |_| InvalidValue::new(text, "is too long a duration");
    if let Ok(count) = text.trim().parse::<u128>() {
        return T::try_from(count).map_err(too_long);
    }
    let nanos = parse(text, unit)?.as_nanos();
    if !nanos.is_multiple_of(unit.as_nanos()) {
        return Err(InvalidValue::new(
            text,
            format!("is not a whole number of {units}"),
        ));
    }
    T::try_from(nanos / unit.as_nanos()).map_err(too_long)
}

/// Parses a setting in seconds: `90` or `1m30s`.
pub fn seconds(text: &str) -> Result<u64, InvalidValue> {
    parse_count(text, SECOND, "seconds")
}

/// Parses a setting that is stored in milliseconds: `500ms` or `1.5s`. A number without a unit is in seconds.
pub fn milliseconds(text: &str) -> Result<u32, InvalidValue> {
    let nanos = parse(text, SECOND)?.as_nanos();
    if !nanos.is_multiple_of(1_000_000) {
        return Err(InvalidValue::new(text, "is not a whole number of milliseconds"));
    }
    u32::try_from(nanos / 1_000_000).map_err(|_| InvalidValue::new(text, "is too long a duration"))
}

/// Parses a setting in minutes: `60` or `1h`.
pub fn minutes(text: &str) -> Result<u64, InvalidValue> {
    parse_count(text, MINUTE, "minutes")
}

/// Parses a setting in days: `14` or `2w`.
pub fn days<T: TryFrom<u128>>(text: &str) -> Result<T, InvalidValue> {
    parse_count(text, DAY, "days")
}

/// The longest time for which a deleted volume is kept, in seconds.
pub const MAX_KEEP_DELETED: u64 = 3650 * DAY.as_secs();

/// Parses the time for which a deleted volume is kept, in seconds. `0`, `off` and an empty text keep none. Any other
/// number needs a unit, or a week that was meant by `7` would end after seconds.
pub fn keep_deleted(text: &str) -> Result<u64, InvalidValue> {
    let trimmed = text.trim();
    if ["", "0", "off"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(trimmed))
    {
        return Ok(0);
    }
    if trimmed.parse::<f64>().is_ok() {
        return Err(InvalidValue::new(text, "needs a unit; examples: 12h, 7d"));
    }
    match seconds(text)? {
        time @ 0..=MAX_KEEP_DELETED => Ok(time),
        _ => Err(InvalidValue::new(text, "is longer than 3650 days")),
    }
}

/// Seconds in the largest unit that needs no rounding.
pub fn exact(seconds: u64) -> String {
    let mut units = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter();
    let unit = units.find(|(length, _)| seconds > 0 && seconds.is_multiple_of(*length));
    let (length, unit) = unit.unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn time_in_the_future_has_no_age() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let ages = [990, 1000, 1300, 1301].map(|time| age(at(time), at(1000)));
        assert_eq!(ages, [Some(10), Some(0), Some(0), None]);
    }

    #[test]
    fn common_spellings_are_accepted() {
        for (text, millis) in [
            ("30", 30_000),
            ("1.5", 1500),
            ("0", 0),
            ("500ms", 500),
            ("5m", 300_000),
            ("5MIN", 300_000),
            ("PT5M", 300_000),
            ("5min", 300_000),
            (" 5 minutes ", 300_000),
            ("1m30s", 90_000),
            ("1m 30s", 90_000),
            ("1.5m", 90_000),
            ("1d", 86_400_000),
            ("1.5d", 129_600_000),
            ("1w", 604_800_000),
            ("PT1H", 3_600_000),
        ] {
            assert_eq!(parse(text, SECOND), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn negative_and_calendar_durations_are_rejected() {
        for text in [
            "", ".", "s", "d", "-1s", "1h ago", "1mo", "1M", "1h 5 M", "P1M", "1y", "soon", "1e400",
        ] {
            assert!(parse(text, SECOND).is_err(), "{text}");
        }
    }

    #[test]
    fn a_count_is_never_rounded() {
        assert_eq!(minutes("60"), Ok(60));
        assert_eq!(minutes("1h"), Ok(60));
        assert_eq!(minutes("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(days::<u16>("2w"), Ok(14));
        let error = minutes("30s").unwrap_err().to_string();
        assert_eq!(error, "\"30s\" is not a whole number of minutes");
        assert!(days::<u16>("70000").is_err());
        assert_eq!(
            ["2", "1.1", "700ms"].map(milliseconds),
            [Ok(2000), Ok(1100), Ok(700)]
        );
        assert!(milliseconds("1500us").is_err() && milliseconds("50d").is_err());
    }

    #[test]
    fn the_time_in_the_trash_needs_a_unit() {
        assert_eq!(
            ["7d", " 1 Week", "OFF", "0"].map(keep_deleted),
            [604_800, 604_800, 0, 0].map(Ok)
        );
        for (text, reason) in [
            ("7", "needs a unit"),
            ("1.5", "needs a unit"),
            ("4000d", "is longer"),
        ] {
            assert!(
                keep_deleted(text).unwrap_err().to_string().contains(reason),
                "{text}"
            );
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn an_exact_time_parses_to_itself(count in 0_u64..3650, unit in prop::sample::select(&[1, 60, 86_400][..])) {
            prop_assert_eq!(keep_deleted(&exact(count * unit)), Ok(count * unit));
        }

        #[test]
        fn parts_add_up(h in 0_u64..1000, m in 0_u64..1000, s in 0_u64..1000) {
            prop_assert_eq!(seconds(&format!("{h}h{m}m{s}s")), Ok(h * 3600 + m * 60 + s));
        }
    }
}
