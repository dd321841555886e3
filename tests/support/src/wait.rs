//! Polling helpers that wait for a condition. Their timeouts only end a test that hangs; no test uses them to
//! assert speed.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::bail;

/// Environment variable that is set inside a virtual machine. Its value multiplies every timeout.
pub const IN_VM_VAR: &str = "STOR_TESTS_IN_VM";

/// A timeout that is far longer than any step takes on a busy machine.
pub const LONG: Duration = Duration::from_secs(150);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval in a virtual machine, where each poll costs fifty times as much.
const VM_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval for a condition within the test's own process, which costs little.
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(5);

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

/// Polls often until `poll` returns a value. Panics after [`LONG`].
pub fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        match poll() {
            Some(found) => return found,
            None => assert!(
                start.elapsed() < scaled(LONG),
                "timed out waiting for: {description}"
            ),
        }
        thread::sleep(SHORT_POLL_INTERVAL);
    }
}

/// Like [`wait_for`], in a runtime. The `limit` also ends a poll that hangs.
pub async fn eventually<T>(
    limit: Duration,
    description: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> T {
    let polling = async {
        loop {
            let started = Instant::now();
            if let Some(found) = poll().await {
                return found;
            }
            // A costly poll must leave time for what it waits for.
            tokio::time::sleep((4 * started.elapsed()).clamp(SHORT_POLL_INTERVAL, POLL_INTERVAL)).await;
        }
    };
    let found = tokio::time::timeout(scaled(limit), polling).await;
    found.unwrap_or_else(|_| panic!("timed out waiting for: {description}"))
}

/// Waits until the log file contains `text` at least `times` times, and returns the log. A daemon writes its
/// log from a thread of its own, so a line can appear after the effect that it describes.
pub fn logged(log: &Path, text: &str, times: usize) -> anyhow::Result<String> {
    that(LONG, &format!("{} has {text:?}", log.display()), || {
        let log = fs::read_to_string(log).unwrap_or_default();
        let complete = log.matches(text).count() >= times;
        Ok(if complete { Ok(log) } else { Err(log) })
    })
}
