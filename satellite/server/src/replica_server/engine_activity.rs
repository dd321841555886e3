//! The recent requests of a replica's engine. They show whether a node without a satellite still uses the volume.
//!
//! A connection would not show that, because it stays open when its peer is frozen or has lost power.

use std::time::Duration;

use stor_replication::time::Time;
use stor_replication::wire::Kind;

/// An idle engine sends a keepalive every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Linux writes dirty pages back at this age, so a file system that is in use writes about this often.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a replica has received lately.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EngineActivity {
    /// No request.
    #[default]
    Silent,
    /// Requests, but no write.
    Running,
    /// Writes.
    Writing,
}

#[derive(Debug, Default)]
pub(super) struct ActivityTracker {
    pub(super) current: EngineActivity,
    running_until: Time,
    writing_until: Time,
    timer: Time,
}

impl ActivityTracker {
    /// Advances to `now`, at which a request may have arrived. Returns a new time at which it must be called.
    pub(super) fn advance(&mut self, now: Time, request: Option<Kind>) -> Option<Time> {
        if request.is_some() {
            self.running_until = now + SILENCE_TIMEOUT;
        }
        if matches!(request, Some(Kind::Write | Kind::Zero)) {
            self.writing_until = now + WRITE_TIMEOUT;
        }
        self.current = match (now < self.running_until, now < self.writing_until) {
            (false, _) => EngineActivity::Silent,
            (true, false) => EngineActivity::Running,
            (true, true) => EngineActivity::Writing,
        };
        (self.timer <= now && now < self.running_until).then(|| {
            self.timer = self.running_until;
            self.timer
        })
    }
}

#[cfg(test)]
mod tests {
    use super::EngineActivity::{Running, Silent, Writing};
    use super::*;

    #[test]
    fn activity_decays_with_one_timer_at_a_time() {
        let at = |seconds| Time(Duration::from_secs(seconds));
        let mut tracker = ActivityTracker::default();
        for (now, request, activity, timer) in [
            (1, None, Silent, None),
            (2, Some(Kind::Ping), Running, Some(7)),
            (3, Some(Kind::Write), Writing, None),
            (7, None, Writing, Some(8)),
            (8, None, Silent, None),
            (32, Some(Kind::Ping), Writing, Some(37)),
            (33, Some(Kind::Read), Running, None),
        ] {
            assert_eq!(tracker.advance(at(now), request), timer.map(at), "{now}");
            assert_eq!(tracker.current, activity, "{now}");
        }
    }
}
