//! Waiting for asynchronous operations: polls the cluster until the operation completes or the command times
//! out, with a spinner on a terminal.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use stor_api::client::Error;

use crate::context::Context;
use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::output::{Format, note};

pub mod snapshot;
pub mod volume;

/// Initial poll interval, which grows up to [`MAX_POLL_INTERVAL`]. It is short because a create or attach
/// takes only tens of milliseconds.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the controllers may be unavailable before a wait ends. It covers an election or a reboot.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(10);

/// The growing pause between two polls.
#[derive(Debug, Default)]
pub struct Backoff(Duration);

impl Backoff {
    fn next_interval(&mut self) -> Duration {
        self.0 = (self.0 * 3 / 2).clamp(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL);
        self.0
    }

    pub async fn sleep(&mut self) {
        tokio::time::sleep(self.next_interval()).await;
    }
}

/// The result of one poll.
#[derive(Debug)]
pub enum PollResult<T> {
    /// The operation is complete.
    Done(T),
    /// The operation is in progress: a status message and, if known, the percentage completed (0 to 100).
    Pending(String, Option<f64>),
}

/// Calls `poll` until the operation completes, fails or times out. `operation` names it in messages, such as
/// "creation of volume db1".
pub async fn until<T>(
    context: &Context,
    operation: &str,
    mut poll: impl AsyncFnMut() -> Result<PollResult<T>, Failure>,
) -> Result<T, Failure> {
    let mut display = ProgressDisplay::new(context, operation);
    let mut backoff = Backoff::default();
    loop {
        let status = match poll().await {
            Ok(PollResult::Done(value)) => {
                display.clear();
                return Ok(value);
            }
            Ok(PollResult::Pending(status, percent)) => {
                display.update(&status, percent);
                status
            }
            Err(failure) => {
                display.clear();
                return Err(failure);
            }
        };
        let remaining = context.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            display.clear();
            let waited = seconds(context.timeout);
            return Err(Failure::new(
                Exit::TimedOut,
                format!("timed out after {waited} waiting for {operation}"),
            )
            .detail(status)
            .help(
                "the operation continues in the background; check its progress with `storctl status`, \
                     or use --timeout to wait longer",
            ));
        }
        tokio::time::sleep(backoff.next_interval().min(remaining)).await;
    }
}

/// Repeats a read while the controllers are unavailable, and passes each cause to `report`.
pub async fn through_outage<T>(
    mut report: impl FnMut(&str),
    read: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Failure> {
    let started = Instant::now();
    loop {
        match read().await.map_err(Failure::from) {
            Err(failure)
                if matches!(failure.exit, Exit::Unreachable | Exit::TimedOut)
                    && started.elapsed() < OUTAGE_TIMEOUT =>
            {
                report(&failure.title);
            }
            result => return result,
        }
        tokio::time::sleep(MAX_POLL_INTERVAL).await;
    }
}

/// Progress output: a spinner on a terminal, otherwise plain lines.
struct ProgressDisplay {
    bar: Option<ProgressBar>,
    plain: bool,
    operation: String,
    last: String,
    since: Instant,
}

/// Operations that finish within this time print no progress lines.
const PROGRESS_DELAY: Duration = Duration::from_millis(700);

impl ProgressDisplay {
    fn new(context: &Context, operation: &str) -> Self {
        let human_readable = context.out.format == Format::Table;
        let terminal = std::io::stderr().is_terminal();
        Self {
            bar: (human_readable && terminal).then(spinner),
            plain: human_readable && !terminal,
            operation: operation.to_owned(),
            last: String::new(),
            since: Instant::now(),
        }
    }

    fn update(&mut self, status: &str, percent: Option<f64>) {
        let percent = percent.map_or_default(|p| format!(" {p:.0} %"));
        if let Some(bar) = &self.bar {
            bar.set_message(format!("{}: {status}{percent}", self.operation));
        } else if self.plain && self.last != status && self.since.elapsed() > PROGRESS_DELAY {
            note(&format!("{}: {status}", self.operation));
            status.clone_into(&mut self.last);
        }
    }

    fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner:.cyan} {msg} ({elapsed})") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_read_is_repeated_while_no_controller_is_reachable() {
        let (attempts, mut reports) = (Cell::new(0), 0);
        let read = async || match attempts.replace(attempts.get() + 1) {
            0 => Err(Error::Unreachable { tried: Vec::new() }),
            attempt => Ok(attempt),
        };
        assert_eq!(through_outage(|_| reports += 1, read).await.unwrap(), 1);
        assert_eq!(reports, 1);
    }
}
