//! Exit detection for daemons that may be temporarily invisible in `/proc`.

use std::time::{Duration, Instant};

/// A daemon that is not found for this long has exited. A process is also not found during its exec, which
/// can take seconds if the binary is read from a busy disk.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(8);

/// Tracks how long a daemon has been missing, to decide whether it has exited.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// When the daemon was first found missing.
    missing_since: Option<Instant>,
}

impl Liveness {
    /// Records whether the daemon is present at `now`, and returns whether it has exited. The grace period
    /// starts at the first poll that misses the daemon, not at the last poll that found it.
    pub(super) fn has_exited(&mut self, is_present: bool, now: Instant) -> bool {
        if is_present {
            self.missing_since = None;
            return false;
        }
        now.duration_since(*self.missing_since.get_or_insert(now)) > EXIT_GRACE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_starts_when_the_daemon_is_first_missing() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut liveness = Liveness::default();
        assert!(!liveness.has_exited(true, at(0)));
        // A slow controller response delayed this poll, and the daemon is in the middle of an exec.
        assert!(!liveness.has_exited(false, at(30)));
        assert!(!liveness.has_exited(true, at(60)));
        assert!(!liveness.has_exited(false, at(61)));
        assert!(!liveness.has_exited(false, at(69)));
        assert!(liveness.has_exited(false, at(70)));
    }
}
