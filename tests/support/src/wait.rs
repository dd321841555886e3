//! Waiting for a condition by polling. Deadlines are there to end a test that hangs; no test says how
//! fast something has to be.

use std::env;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;

/// The variable that is set inside a virtual machine. Its value multiplies every deadline.
pub const INSIDE: &str = "STOR_TESTS_IN_VM";

/// Far above what anything takes on a busy machine.
pub const LONG: Duration = Duration::from_secs(150);

const PAUSE: Duration = Duration::from_millis(50);
/// The same in a virtual machine, where every look costs fifty times as much.
const PAUSE_THERE: Duration = Duration::from_millis(500);

/// A deadline as it is on this machine: in an emulated one everything may take several times as long.
pub fn here(limit: Duration) -> Duration {
    let times = env::var(INSIDE).ok().and_then(|times| times.parse().ok());
    limit * times.unwrap_or(1)
}

/// Looks until `look` says yes. An error of `look` ends it.
pub fn until(
    limit: Duration,
    what: &str,
    mut look: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    that(limit, what, || {
        Ok(if look()? {
            Ok(())
        } else {
            Err(String::from("not yet"))
        })
    })
}

/// Looks until `look` has something; what it says meanwhile (the inner error) is told when it never has.
pub fn that<T>(
    limit: Duration,
    what: &str,
    mut look: impl FnMut() -> anyhow::Result<Result<T, String>>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    let pause = if env::var_os(INSIDE).is_some() {
        PAUSE_THERE
    } else {
        PAUSE
    };
    let limit = here(limit);
    loop {
        let last = match look()? {
            Ok(found) => return Ok(found),
            Err(last) => last,
        };
        if start.elapsed() > limit {
            bail!("waited {limit:?} in vain until {what}; last seen: {last}");
        }
        thread::sleep(pause);
    }
}
