//! The most that an engine does for its node's clients in a second.
//!
//! What is let in is never held: it moves the moment at which the next may come, and until then clients' further requests stay
//! where they are, in their sockets or in the kernel. So a limit costs no memory, and flushes of what was written are as
//! fast as ever.

use std::time::Duration;

use stor_replication::time::Time;

use crate::engine_control::Limits;

/// So much of a second may be had at once: a client that rests does not lose its share, and one that doesn't is held in small
/// steps.
const AHEAD: Duration = Duration::from_millis(50);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Pace {
    limits: Limits,
    /// When all that was let in would be over at that pace: by requests, by bytes.
    due: [Time; 2],
}

impl Pace {
    /// From now on.
    pub(super) fn set(&mut self, limits: Limits) {
        if limits != self.limits {
            *self = Self {
                limits,
                due: [Time::default(); 2],
            };
        }
    }

    /// Whether there is any limit.
    pub(super) fn is_set(&self) -> bool {
        self.limits != Limits::default()
    }

    /// A request with so much data was let in.
    pub(super) fn note(&mut self, bytes: usize, now: Time) {
        let amounts = [(self.limits.requests, 1), (self.limits.bytes, bytes as u64)];
        for (due, (most, amount)) in self.due.iter_mut().zip(amounts) {
            if let Some(most) = most.filter(|most| *most > 0) {
                let takes = u128::from(amount) * Duration::from_secs(1).as_nanos() / u128::from(most);
                *due = (*due).max(now) + Duration::from_nanos(u64::try_from(takes).unwrap_or(u64::MAX));
            }
        }
    }

    /// When the next may come in; `None`: at once.
    pub(super) fn opens(&self, now: Time) -> Option<Time> {
        let last = self.due.iter().max().copied().unwrap_or_default();
        (last > now + AHEAD).then(|| Time(last.0.saturating_sub(AHEAD)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests let in during so many seconds, by a client that always has one.
    fn served(limits: Limits, bytes: usize, seconds: u64) -> u64 {
        let mut pace = Pace::default();
        pace.set(limits);
        let (mut now, mut count) = (Time(Duration::from_secs(1000)), 0);
        let end = now + Duration::from_secs(seconds);
        while now < end {
            if let Some(at) = pace.opens(now) {
                now = at.max(now + Duration::from_nanos(1));
            } else {
                pace.note(bytes, now);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn no_more_is_served_than_was_said_and_hardly_less() {
        let limits = |requests, bytes| Limits { requests, bytes };
        let by_requests = served(limits(Some(500), None), 1 << 20, 10);
        assert!((5000..=5050).contains(&by_requests), "{by_requests}");
        let by_bytes = served(limits(Some(500), Some(10 << 20)), 1 << 20, 10);
        assert!((100..=102).contains(&by_bytes), "{by_bytes}");
        // One that is larger than what there is for a second comes in, and is paid for.
        assert_eq!(served(limits(None, Some(1 << 20)), 4 << 20, 7), 2);
    }

    #[test]
    fn a_limit_that_is_taken_away_holds_nobody() {
        let mut pace = Pace::default();
        let now = Time(Duration::from_secs(5));
        pace.set(Limits {
            requests: Some(1),
            bytes: None,
        });
        pace.note(0, now);
        assert_eq!(pace.opens(now), Some(now + Duration::from_millis(950)));
        pace.set(Limits::default());
        assert!(pace.opens(now).is_none() && !pace.is_set());
    }
}
