//! Limits on the share of time that the leader spends on work that usually finds nothing to do.

use std::time::{Duration, Instant};

/// Such work is repeated after this many times its duration, which gives it 5 % of a core.
const INTERVAL_FACTOR: u32 = 20;
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// For this long after a change of the catalogue, a report may complete an operation that a client waits for.
const ACTIVE_PERIOD: Duration = Duration::from_secs(3);

/// The time from the start of a scan that took `duration` to the start of the next.
pub(super) fn scan_interval(duration: Duration) -> Duration {
    (duration * INTERVAL_FACTOR).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)
}

/// The timer of a scan that shares a loop with other work.
#[derive(Debug, Default)]
pub(super) struct ScanTimer {
    next: Option<Instant>,
}

impl ScanTimer {
    /// Returns the current time if a scan is due.
    pub(super) fn start(&self) -> Option<Instant> {
        Some(Instant::now()).filter(|now| self.next.is_none_or(|next| *now >= next))
    }

    pub(super) fn finish(&mut self, start: Instant) {
        self.next = Some(start + scan_interval(start.elapsed()));
    }
}

/// Decides how soon a report may start the next pass. With many nodes, reports arrive without a pause.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The last applied log entry, and when a pass first saw it.
    applied: Option<(u64, Instant)>,
}

impl Pacing {
    /// The delay after a pass from `start` to `end` that began with entry `applied`.
    pub(super) fn report_delay(&mut self, applied: u64, start: Instant, end: Instant) -> Duration {
        self.applied.take_if(|(index, _)| *index != applied);
        let (_, since) = *self.applied.get_or_insert((applied, start));
        if end.duration_since(since) < ACTIVE_PERIOD {
            Duration::ZERO
        } else {
            end.duration_since(start) * INTERVAL_FACTOR
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_delayed_only_while_the_catalogue_is_unchanged() {
        let (mut pacing, zero, pass) = (Pacing::default(), Instant::now(), Duration::from_millis(10));
        let delays = [(7, 0), (7, 2), (7, 3), (8, 4)].map(|(applied, second)| {
            let start = zero + Duration::from_secs(second);
            pacing.report_delay(applied, start, start + pass).as_millis()
        });
        assert_eq!(delays, [0, 0, 200, 0]);
    }
}
