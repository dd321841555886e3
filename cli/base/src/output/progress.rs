//! Progress of an operation on standard error: a bar on a terminal, otherwise occasional lines.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use stor_api::objects::{BackupJob, Pace};
use stor_api::size;
use stor_input::text::printable;

use crate::output::{Format, note};

/// Minimum time before the first line and between two lines.
const MIN_LINE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a line is printed although the status is the same.
const MAX_LINE_INTERVAL: Duration = Duration::from_secs(30);

/// The display of one operation. The bar is removed when it is dropped.
#[derive(Debug)]
pub struct Progress {
    operation: String,
    display: Display,
    /// Shown after the amount.
    pub pace: Option<Pace>,
}

#[derive(Debug)]
enum Display {
    Bar(ProgressBar),
    Lines {
        shown: String,
        at: Instant,
    },
    /// With JSON or YAML output, standard error carries only the error document.
    Hidden,
}

impl Progress {
    /// The display of a transfer.
    pub fn new(format: Format, operation: &str) -> Self {
        Self::styled(format, operation, "{spinner:.cyan} [{bar:20}] {elapsed} {msg}")
    }

    /// The display of a wait whose length is unknown.
    pub fn spinner(format: Format, operation: &str) -> Self {
        Self::styled(format, operation, "{spinner:.cyan} {msg} ({elapsed})")
    }

    fn styled(format: Format, operation: &str, template: &str) -> Self {
        let display = if format != Format::Table {
            Display::Hidden
        } else if std::io::stderr().is_terminal() {
            let style = ProgressStyle::with_template(template);
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
            let bar = ProgressBar::new(1).with_style(style.progress_chars("=> "));
            bar.enable_steady_tick(Duration::from_millis(100));
            Display::Bar(bar)
        } else {
            Display::Lines {
                shown: String::new(),
                at: Instant::now(),
            }
        };
        let operation = operation.to_owned();
        Self {
            operation,
            display,
            pace: None,
        }
    }

    /// Shows the combined progress of `jobs`.
    pub fn update_jobs(&mut self, jobs: &[BackupJob], status: &str) {
        let done = jobs.iter().map(|job| job.done_bytes).sum();
        self.update(done, jobs.iter().map(|job| job.total_bytes).sum(), status);
    }

    /// `total` is 0 while it is unknown.
    pub fn update(&mut self, done: u64, total: u64, status: &str) {
        if let Display::Bar(bar) = &self.display {
            bar.set_length(total.max(1));
            bar.set_position(done.min(total));
        }
        let amount = (total > 0).then(|| format!(", {} of {}", size::format(done), size::format(total)));
        let pace = self.pace.map_or_default(|pace| format!(", {pace}"));
        self.show(status, &(amount.unwrap_or_default() + &pace));
    }

    /// Shows what the operation does. A change of the `amount` alone is rarely worth a line.
    pub fn show(&mut self, status: &str, amount: &str) {
        let line = printable(&format!("{}: {status}{amount}", self.operation)).into_owned();
        match &mut self.display {
            Display::Bar(bar) => bar.set_message(line),
            Display::Lines { shown, at } => {
                let interval = if shown == status {
                    MAX_LINE_INTERVAL
                } else {
                    MIN_LINE_INTERVAL
                };
                if at.elapsed() >= interval {
                    note(&line);
                    (*shown, *at) = (status.to_owned(), Instant::now());
                }
            }
            Display::Hidden => {}
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Display::Bar(bar) = &self.display {
            bar.finish_and_clear();
        }
    }
}
