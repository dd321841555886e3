//! Formatting of durations and times in messages.

use std::time::Duration;

/// Formats a duration as milliseconds or seconds.
pub fn seconds(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{} ms", time.as_millis())
    } else if time.subsec_millis() == 0 {
        format!("{} s", time.as_secs())
    } else {
        format!("{:.1} s", time.as_secs_f64())
    }
}

/// Formats an RFC 3339 timestamp without fractional seconds.
pub fn short_time(time: &str) -> String {
    match time.parse::<jiff::Timestamp>() {
        Ok(time) => time.strftime("%Y-%m-%d %H:%M:%SZ").to_string(),
        Err(_) => time.to_owned(),
    }
}

/// Formats the age of an RFC 3339 timestamp, as in `3 s ago`.
pub fn age(time: &str, now: jiff::Timestamp) -> Option<String> {
    let then = time.parse::<jiff::Timestamp>().ok()?;
    Some(match stor_input::duration::age(then, now) {
        None => "unknown age".to_owned(),
        Some(0) => "now".to_owned(),
        Some(seconds) => format!("{} ago", rounded(seconds)),
    })
}

/// Formats a number of seconds in one unit, as in `3 h`.
pub fn rounded(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a timestamp with its age, as in `2026-01-01 00:00:00Z (3 s ago)`.
pub fn ago(time: &str, now: jiff::Timestamp) -> String {
    age(time, now).map_or_else(|| time.to_owned(), |age| format!("{} ({age})", short_time(time)))
}
