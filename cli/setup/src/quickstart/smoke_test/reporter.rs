//! Progress output of the smoke test: one line per step for table output, or one document at the end for JSON
//! and YAML.

use std::future::Future;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::output::table::{Tone, paint};
use crate::output::{Format, Output, print};

/// Width of the step name column.
const NAME_WIDTH: usize = 42;
/// Width of the duration column.
const TIME_WIDTH: usize = 8;

/// Runs the steps of the smoke test and reports their results.
#[derive(Debug)]
pub(crate) struct Reporter {
    out: Output,
    begin: Instant,
    steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Step {
    name: String,
    passed: bool,
    milliseconds: u128,
    result: String,
}

#[derive(Serialize)]
struct Report<'a> {
    passed: bool,
    steps: &'a [Step],
}

impl Reporter {
    pub(crate) fn new(out: Output, dir: &Path) -> Result<Self, Failure> {
        if out.format == Format::Table {
            print(&format!(
                "Running the smoke test on the cluster in {}\n\n",
                dir.display()
            ))?;
            print(&format!(
                "{:>3}  {:<NAME_WIDTH$} {:>TIME_WIDTH$}  RESULT\n",
                "", "STEP", "TIME"
            ))?;
        }
        Ok(Self {
            out,
            begin: Instant::now(),
            steps: Vec::new(),
        })
    }

    /// Runs a step with the timeout `limit` and reports its result.
    pub(crate) async fn step<T>(
        &mut self,
        name: &str,
        limit: Duration,
        work: impl Future<Output = Result<(T, String), Failure>>,
    ) -> Result<T, Failure> {
        let begin = Instant::now();
        let outcome = tokio::time::timeout(limit, Box::pin(work))
            .await
            .unwrap_or_else(|_| {
                Err(Failure::new(
                    Exit::TimedOut,
                    format!("timed out after {}", seconds(limit)),
                ))
            });
        let (value, result) = match outcome {
            Ok((value, result)) => (Ok(value), result),
            Err(failure) => {
                let short = failure.title.clone();
                (Err(failure.with_context(name)), short)
            }
        };
        let took = begin.elapsed();
        let step = Step {
            name: name.to_owned(),
            passed: value.is_ok(),
            milliseconds: took.as_millis(),
            result,
        };
        if self.out.format == Format::Table {
            print(&line(self.steps.len() + 1, &step))?;
        }
        self.steps.push(step);
        value
    }

    /// Prints the final summary.
    pub(crate) fn end(&self, passed: bool) -> Result<(), Failure> {
        let report = Report {
            passed,
            steps: &self.steps,
        };
        self.out.object(&report, |report| {
            let took = seconds(self.begin.elapsed());
            let count = report.steps.iter().filter(|s| s.passed).count();
            if passed {
                format!(
                    "\n{} in {took}\n",
                    paint(Tone::Good, &format!("all {count} steps passed"))
                )
            } else {
                format!(
                    "\n{} after {took}\n",
                    paint(Tone::Bad, &format!("failed at step {}", count + 1))
                )
            }
        })
    }
}

fn line(number: usize, step: &Step) -> String {
    let time = seconds(Duration::from_millis(
        u64::try_from(step.milliseconds).unwrap_or(u64::MAX),
    ));
    let result = if step.passed {
        step.result.clone()
    } else {
        paint(Tone::Bad, &format!("FAILED: {}", step.result))
    };
    format!(
        "{number:>3}  {:<NAME_WIDTH$} {time:>TIME_WIDTH$}  {result}\n",
        step.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent() -> Reporter {
        Reporter {
            out: Output::new(Format::Json),
            begin: Instant::now(),
            steps: Vec::new(),
        }
    }

    #[tokio::test]
    async fn failed_step_is_recorded_and_named_in_the_error() {
        let mut reporter = silent();
        let value = reporter
            .step("create", Duration::from_mins(1), async {
                Ok((7, "seven".to_owned()))
            })
            .await;
        assert_eq!(value.unwrap(), 7);
        let failed = reporter
            .step("fill", Duration::from_mins(1), async {
                Err::<((), String), _>(Failure::failed("full"))
            })
            .await;
        assert_eq!(failed.unwrap_err().title, "fill: full");
        assert_eq!(
            reporter.steps.iter().map(|s| s.passed).collect::<Vec<_>>(),
            [true, false]
        );
    }

    #[tokio::test]
    async fn hung_step_times_out() {
        let mut reporter = silent();
        let hung = reporter
            .step(
                "hang",
                Duration::from_millis(20),
                std::future::pending::<Result<((), String), Failure>>(),
            )
            .await;
        assert_eq!(hung.unwrap_err().exit, Exit::TimedOut);
    }

    #[test]
    fn report_lines_are_aligned() {
        let step = |name: &str, passed, milliseconds| Step {
            name: name.into(),
            passed,
            milliseconds,
            result: "figures".into(),
        };
        let text = line(1, &step("create", true, 84)) + &line(2, &step("a longer name", false, 61_500));
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
