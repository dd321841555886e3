//! Adaptive polling: how long a reactor looks for completions before it sleeps.
//!
//! A sleep and its wake-up take about as long as a fast disk or network needs to answer. Polling saves that time,
//! but pays only if an event arrives within the window. As in KVM's halt polling, short waits therefore grow the
//! window and long ones shrink it.

use std::time::{Duration, Instant};

/// The window opens at this level. A single request causes fewer short waits, so a light load never polls.
const FIRST_LEVEL: u32 = 12;
/// The window doubles with each level, and has its maximum from this one.
const FULL_LEVEL: u32 = 14;
/// The levels above [`FULL_LEVEL`] let a steady load keep its window through an occasional long wait.
const TOP_LEVEL: u32 = 32;
const LEVELS_PER_LONG_WAIT: u32 = 6;

/// With more requests in flight, their work hides the time to wake up. Polling then gains nothing, and takes a core
/// from the processes that serve them.
const MAX_DEPTH: usize = 4;

/// A poll that takes this long has yielded to a task that used its whole time slice.
const DISPLACED: Duration = Duration::from_millis(1);
/// An event lets a sleeping thread preempt such a task, but not a polling one. Polling then pauses for this
/// multiple of the lost time.
const PAUSE_FACTOR: u32 = 30;
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Polling {
    /// The largest window. Zero turns polling off.
    pub(super) max: Duration,
    /// The number of requests in flight.
    pub(super) depth: usize,
    level: u32,
    paused_until: Option<Instant>,
}

impl Polling {
    pub(super) fn is_off(&self) -> bool {
        self.max.is_zero() || self.depth > MAX_DEPTH
    }

    pub(super) fn window(&self, now: Instant) -> Duration {
        if self.level < FIRST_LEVEL || self.paused_until.is_some_and(|until| now < until) {
            return Duration::ZERO;
        }
        self.max / (1 << FULL_LEVEL.saturating_sub(self.level))
    }

    /// Records how long the reactor had nothing to do, whether it polled or slept.
    pub(super) fn waited(&mut self, time: Duration) {
        self.level = if time <= self.max {
            (self.level + 1).min(TOP_LEVEL)
        } else {
            self.level.saturating_sub(LEVELS_PER_LONG_WAIT)
        };
    }

    /// Records that one poll, which offers the CPU to other tasks, lasted from `start` to `end`.
    pub(super) fn polled(&mut self, start: Instant, end: Instant) {
        let lost = end - start;
        if lost >= DISPLACED {
            self.paused_until = Some(end + (lost * PAUSE_FACTOR).min(MAX_PAUSE));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_micros(200);
    const SHORT: Duration = Duration::from_micros(50);
    const LONG: Duration = Duration::from_millis(5);

    fn after(waits: &[Duration]) -> Polling {
        let mut polling = Polling {
            max: MAX,
            ..Polling::default()
        };
        for wait in waits {
            polling.waited(*wait);
        }
        polling
    }

    #[test]
    fn window_follows_the_load() {
        let (mut polling, now) = (after(&[SHORT; 1000]), Instant::now());
        polling.waited(LONG);
        assert_eq!(polling.window(now), MAX);
        (0..3).for_each(|_| polling.waited(LONG));
        assert_eq!(polling.window(now), Duration::ZERO);
    }

    #[test]
    fn deep_queue_never_polls() {
        let is_off = |depth| {
            Polling {
                depth,
                ..after(&[SHORT; 1000])
            }
            .is_off()
        };
        assert_eq!(
            [0, 1, MAX_DEPTH, MAX_DEPTH + 1].map(is_off),
            [false, false, false, true]
        );
    }

    #[test]
    fn occasional_requests_never_poll() {
        let (mut polling, now) = (after(&[]), Instant::now());
        for wait in [LONG, SHORT, SHORT, SHORT, SHORT].repeat(100) {
            polling.waited(wait);
            assert_eq!(polling.window(now), Duration::ZERO);
        }
    }

    #[test]
    fn polling_pauses_while_the_cpu_is_contended() {
        let (mut polling, now) = (after(&[SHORT; 100]), Instant::now());
        polling.polled(now, now + SHORT);
        assert_eq!(polling.window(now + SHORT), MAX);
        polling.polled(now, now + LONG);
        assert_eq!(polling.window(now + 10 * LONG), Duration::ZERO);
        assert_eq!(polling.window(now + LONG + MAX_PAUSE), MAX);
    }
}
