//! Watchdog that aborts the process when an input takes too long and prints that input. An external test
//! timeout could not identify the input.
//!
//! It measures the CPU time of the process instead of wall-clock time, so a busy machine does not make an
//! input look slow. It would not detect an input that blocks without using the CPU, but no entry blocks.

use std::io::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use stor_host::lock;

/// How often the watchdog checks the running input.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The input that is being processed.
struct Running {
    entry: &'static str,
    input: Vec<u8>,
    /// CPU time of the process when the input started.
    started: Duration,
}

/// Enforces a CPU time limit on one input at a time.
pub(crate) struct Watchdog {
    running: Arc<Mutex<Option<Running>>>,
}

impl Watchdog {
    /// Starts the watchdog thread. Each input may use at most `limit` of CPU time.
    pub(crate) fn new(limit: Duration) -> Self {
        let running = Arc::new(Mutex::new(None));
        let watched = Arc::clone(&running);
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                abort_if_over_limit(lock(&watched).as_ref(), limit);
            }
        });
        Self { running }
    }

    /// Records the start of an input.
    pub(crate) fn begin(&self, entry: &'static str, input: &[u8]) {
        *lock(&self.running) = Some(Running {
            entry,
            input: input.to_vec(),
            started: cpu_time(),
        });
    }

    /// Records that the current input has finished.
    pub(crate) fn end(&self) {
        *lock(&self.running) = None;
    }
}

/// Allocates only when it aborts the process, because the test counts all allocations while an input runs.
fn abort_if_over_limit(running: Option<&Running>, limit: Duration) {
    let Some(running) = running else { return };
    let elapsed = cpu_time().saturating_sub(running.started);
    if elapsed <= limit {
        return;
    }
    // Do not use `eprintln`: the test harness captures its output until the test finishes, which never
    // happens here.
    let written = writeln!(
        std::io::stderr(),
        "{}: still running after {elapsed:?} of CPU time (limit {limit:?}) on input {}",
        running.entry,
        hex::encode(&running.input)
    );
    drop(written);
    std::process::abort();
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap()
}
