//! Time for the state machines. The driver passes it in; they never read a clock.

use std::ops::Add;
use std::time::Duration;

/// A reading of `CLOCK_BOOTTIME`. This clock keeps running while the machine is suspended, so suspending the
/// holder of a lease does not extend the lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Time(pub Duration);

impl Time {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, length: Duration) -> Self {
        Self(self.0.saturating_add(length))
    }
}

/// Duration of the read lease that each response of a replica grants (R6). The replica counts it from the
/// arrival of the request. One second keeps a forced takeover fast, and costs at most one extra round trip
/// per second on a volume that is only read.
pub const LEASE: Duration = Duration::from_secs(1);

/// Margin for clock drift. The engine counts a lease from the time it sent the request and subtracts this
/// value. A tenth of the lease is far more than any working clock drifts.
pub const LEASE_MARGIN: Duration = Duration::from_millis(100);
