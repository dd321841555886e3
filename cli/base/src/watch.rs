//! `--watch`: repeats a command that only reads, and shows its output whenever it changes.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, Command};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::{Format, note, print, stderr};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// The id of the flag.
pub const FLAG: &str = "watch";

/// Adds the flag to a command.
pub fn add_option(command: Command) -> Command {
    let help = "Refresh the output every 2 seconds until Ctrl-C";
    let flag = Arg::new(FLAG).long(FLAG).short('w').action(ArgAction::SetTrue);
    command.arg(flag.help(help).help_heading("Options"))
}

/// Whether each result replaces the previous one on the screen.
pub fn redraws(context: &Context) -> bool {
    std::io::stdout().is_terminal() && context.out.format == Format::Table
}

/// Runs `command` until it fails. It keeps running while the cluster is unreachable, and says so.
pub async fn run(
    context: &Context,
    command: impl AsyncFn(&Context) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let redraws = redraws(context);
    let mut shown = None;
    loop {
        let mut round = context.clone();
        round.deadline = Instant::now() + context.timeout;
        round.out = context.out.captured();
        let current = match command(&round).await {
            Ok(()) => Ok(round.out.take_captured().concat()),
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::TimedOut) => Err(failure.title),
            Err(failure) => return Err(failure),
        };
        if shown.as_ref() != Some(&current) {
            match &current {
                Ok(text) if redraws => {
                    // `print` removes all escape codes if colours are disabled.
                    std::io::stdout().write_all(CLEAR_SCREEN.as_bytes())?;
                    print(text)?;
                }
                Ok(text) if context.out.format == Format::Yaml => print(&format!("---\n{text}"))?,
                Ok(text) => print(text)?,
                Err(title) => note(&format!(
                    "warning: {title}; the output above is out of date; retrying"
                )),
            }
            // Only a signal may end this command, so its lines cannot wait for the end.
            stderr::flush(context.out.format, None);
            shown = Some(current);
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}
