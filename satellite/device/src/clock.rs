//! A monotonic clock that keeps running during suspend, and the ID of the current boot.

use std::io;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot, including suspend. It is monotonic and comparable between processes of the
/// same boot.
pub fn boottime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    // The conversions cannot fail: the clock starts at zero and its nanoseconds are below 10^9.
    Duration::new(
        u64::try_from(now.tv_sec).unwrap_or(0),
        u32::try_from(now.tv_nsec).unwrap_or(0),
    )
}

/// Returns the ID of the current boot. A [`boottime`] value is meaningful only within one boot.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boottime_is_monotonic() {
        let first = boottime();
        let second = boottime();
        assert!(first > Duration::ZERO && second >= first);
    }

    #[test]
    fn boot_id_is_stable() {
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
        assert_eq!(boot_id().unwrap().len(), 36);
    }
}
