//! Whether a daemon that is not seen has ended.

use std::time::{Duration, Instant};

/// A daemon that is not seen for this long has ended. One that is just becoming our program is not seen either, which
/// takes seconds where the program has to be read from a busy disk.
const GONE: Duration = Duration::from_secs(8);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sight {
    /// Since when it is not seen.
    missing: Option<Instant>,
}

impl Sight {
    /// Takes in that it is there now, or is not; whether it has ended. What nobody looked at in between says nothing.
    pub(super) fn has_ended(&mut self, is_there: bool, now: Instant) -> bool {
        if is_there {
            self.missing = None;
            return false;
        }
        now.duration_since(*self.missing.get_or_insert(now)) > GONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_has_ended_when_it_is_missed_for_long_and_not_when_nobody_looked() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut sight = Sight::default();
        assert!(!sight.has_ended(true, at(0)));
        // A controller took its time to answer meanwhile; the daemon is just becoming our program.
        assert!(!sight.has_ended(false, at(30)));
        assert!(!sight.has_ended(true, at(60)));
        assert!(!sight.has_ended(false, at(61)));
        assert!(!sight.has_ended(false, at(69)));
        assert!(sight.has_ended(false, at(70)));
    }
}
