//! What a webhook reports, and when it retries.
//!
//! A message holds the differences between the failing checks and those already reported. Changes therefore merge
//! while a receiver is down, and no queue grows.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stor_api::objects::{Check, Severity, WebhookDelivery};
use stor_catalogue::webhook::Reported;

/// A check with more objects lists none, so that a resync of 1,000 volumes is not reported volume by volume.
const MAX_OBJECTS: usize = 20;
/// With the default delay, the attempts span about an hour.
const MAX_ATTEMPTS: u32 = 15;
/// The longest pause between attempts, as a multiple of the delay.
const MAX_BACKOFF: u32 = 10;
/// A single failure is left to the first retry.
const MIN_FAILURES: u32 = 2;

/// Whether a receiver counts as failing after this attempt.
pub fn is_failing(last: &WebhookDelivery) -> bool {
    last.failures >= MIN_FAILURES
}

/// A difference for the checks with one code.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The code.
    pub code: String,
    /// `appeared`, `changed` or `cleared`.
    pub state: &'static str,
    /// The current severity and objects, or the last ones of a cleared check.
    pub subject: Reported,
}

/// The leader's timers for one webhook.
#[derive(Debug, Default)]
pub struct Timers {
    /// Since when each code has differed from its report.
    differing: BTreeMap<String, Instant>,
    failures: u32,
    retry_at: Option<Instant>,
}

/// Groups the checks of at least `min_severity` by code.
pub fn failing(checks: &[Check], min_severity: Severity) -> BTreeMap<String, Reported> {
    let mut all = BTreeMap::new();
    for check in checks.iter().filter(|check| check.severity >= min_severity) {
        let entry = all.entry(check.code.clone()).or_insert_with(|| Reported {
            severity: check.severity,
            objects: [].into(),
        });
        entry.severity = entry.severity.max(check.severity);
        entry.objects.extend(check.objects.iter().cloned());
    }
    for entry in all.values_mut().filter(|entry| entry.objects.len() > MAX_OBJECTS) {
        entry.objects.clear();
    }
    all
}

impl Timers {
    /// Returns the differences that have lasted for `delay`, and applies them to `reported`.
    pub fn changes(
        &mut self,
        reported: &mut BTreeMap<String, Reported>,
        failing: &BTreeMap<String, Reported>,
        now: Instant,
        delay: Duration,
    ) -> Vec<Change> {
        for code in reported.keys().chain(failing.keys()) {
            self.differing.entry(code.clone()).or_insert(now);
        }
        let mut changes = Vec::new();
        self.differing.retain(|code, since| {
            let (state, subject) = match (reported.get(code), failing.get(code)) {
                (None, Some(new)) => ("appeared", new.clone()),
                (Some(old), Some(new)) if old != new => ("changed", new.clone()),
                (Some(old), None) => ("cleared", old.clone()),
                _ => return false,
            };
            if now < *since + delay {
                return true;
            }
            match failing.get(code) {
                Some(new) => reported.insert(code.clone(), new.clone()),
                None => reported.remove(code),
            };
            changes.push(Change {
                code: code.clone(),
                state,
                subject,
            });
            false
        });
        changes
    }

    /// Whether the pending message may be sent.
    pub fn may_send(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| now >= at)
    }

    /// Records an attempt. Returns whether it was the last one for its message.
    pub fn attempted(&mut self, delivered: bool, now: Instant, delay: Duration) -> bool {
        if delivered || self.failures + 1 >= MAX_ATTEMPTS {
            (self.failures, self.retry_at) = (0, None);
            return true;
        }
        // Nothing watches the checks until the retry, so no difference is known to have lasted.
        self.differing.clear();
        self.retry_at = Some(now + delay * MAX_BACKOFF.min(1 << self.failures));
        self.failures += 1;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(30);

    fn offline(nodes: usize) -> Vec<Check> {
        let check = |n| Check {
            code: "NODE_OFFLINE".into(),
            severity: Severity::Warning,
            message: String::new(),
            objects: vec![format!("node/s{n}")],
            remedy: String::new(),
        };
        (0..nodes).map(check).collect()
    }

    #[test]
    fn only_lasting_differences_are_reported() {
        let (mut timers, mut reported, mut now) = (Timers::default(), BTreeMap::new(), Instant::now());
        // The number of offline nodes in each round, and the report.
        let flapping = [(1, ""), (0, ""), (1, ""), (1, "appeared"), (0, ""), (1, "")];
        let many = [
            (50, ""),
            (60, "changed"),
            (40, ""),
            (30, ""),
            (0, ""),
            (0, "cleared"),
        ];
        for (round, (nodes, expected)) in flapping.into_iter().chain(many).enumerate() {
            now += DELAY;
            let failing = failing(&offline(nodes), Severity::Warning);
            let changes = timers.changes(&mut reported, &failing, now, DELAY);
            let states: String = changes.iter().map(|change| change.state).collect();
            assert_eq!(states, expected, "round {round}");
        }
        assert!(reported.is_empty() && timers.differing.is_empty());
        assert!(failing(&offline(1), Severity::Error).is_empty());
    }

    #[test]
    fn change_in_a_dropped_message_is_reported_again() {
        let (mut timers, mut outbox) = (Timers::default(), stor_catalogue::webhook::Outbox::default());
        for nodes in [1, 0] {
            let failing = failing(&offline(nodes), Severity::Warning);
            for (expected, is_delivered) in [(1, false), (1, true), (0, true)] {
                let changes = timers.changes(&mut outbox.reported, &failing, Instant::now(), Duration::ZERO);
                assert_eq!(changes.len(), expected);
                outbox = outbox.finished(is_delivered);
            }
        }
    }

    #[test]
    fn retries_back_off_and_end() {
        let (mut timers, start) = (Timers::default(), Instant::now());
        let (mut now, mut attempts) = (start, 1);
        while !timers.attempted(false, now, DELAY) {
            attempts += 1;
            while !timers.may_send(now) {
                now += DELAY;
            }
        }
        assert_eq!((attempts, (now - start).as_secs() / 60), (15, 57));
        assert!(timers.may_send(now));
    }
}
