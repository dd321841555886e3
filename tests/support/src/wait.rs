//! Polling helpers that wait for a condition. Their timeouts only end a test that hangs; no test uses them to
//! assert speed.

use std::env;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;

/// Environment variable that is set inside a virtual machine. Its value multiplies every timeout.
pub const IN_VM_VAR: &str = "STOR_TESTS_IN_VM";

/// A timeout that is far longer than any step takes on a busy machine.
pub const LONG: Duration = Duration::from_secs(150);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval in a virtual machine, where each poll costs fifty times as much.
const VM_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Scales a timeout for this machine. In an emulated machine, everything may take several times as long.
pub fn scaled(limit: Duration) -> Duration {
    let factor = env::var(IN_VM_VAR).ok().and_then(|factor| factor.parse().ok());
    limit * factor.unwrap_or(1)
}

/// Polls until `poll` returns `true`. An error from `poll` ends the wait.
pub fn until(
    limit: Duration,
    description: &str,
    mut poll: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    that(limit, description, || {
        Ok(if poll()? {
            Ok(())
        } else {
            Err(String::from("not yet"))
        })
    })
}

/// Polls until `poll` returns a value. Its inner error means "not yet" and is included in the timeout error.
pub fn that<T>(
    limit: Duration,
    description: &str,
    mut poll: impl FnMut() -> anyhow::Result<Result<T, String>>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    let interval = if env::var_os(IN_VM_VAR).is_some() {
        VM_POLL_INTERVAL
    } else {
        POLL_INTERVAL
    };
    let limit = scaled(limit);
    loop {
        let last = match poll()? {
            Ok(found) => return Ok(found),
            Err(last) => last,
        };
        if start.elapsed() > limit {
            bail!("timed out after {limit:?} waiting until {description}; last result: {last}");
        }
        thread::sleep(interval);
    }
}
