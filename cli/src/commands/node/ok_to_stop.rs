//! `storctl node ok-to-stop`: the check before a planned reboot.

use stor_api::objects::StopCheck;

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse;
use crate::wait::{self, GoalState};

/// Maximum number of obstacles in a message. The JSON output has all.
const MAX_LISTED: usize = 10;

/// Arguments of `node ok-to-stop`.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// Name of the node or controller on the machine
    #[arg(add = completion::nodes(), value_parser = parse::existing)]
    name: String,
    /// Wait until the machine can be stopped, at most for --timeout
    #[arg(long)]
    wait: bool,
}

pub(super) async fn run(context: &Context, args: StopArgs) -> Result<(), Failure> {
    let name = &args.name;
    let operation = format!("the check of {name}");
    let waited = wait::until(context, &operation, || async {
        let check = context.client.ok_to_stop(name).await?;
        Ok(if check.ok || !args.wait {
            GoalState::Done(check)
        } else {
            GoalState::Pending(describe(&check), None)
        })
    });
    let check = waited.await.map_err(|failure| match failure.exit {
        Exit::TimedOut => failure.help(format!("do not stop {name} yet; use --timeout to wait longer")),
        _ => failure,
    })?;
    let Some(first) = check.obstacles.first() else {
        return context.out.object(&check, |_| format!("{name} can be stopped\n"));
    };
    context.out.object(&check, |_| String::new())?;
    Err(
        Failure::new(Exit::Conflict, format!("{name} cannot be stopped now"))
            .detail(describe(&check))
            .help(&first.remedy),
    )
}

fn describe(check: &StopCheck) -> String {
    let mut lines: Vec<String> = check
        .obstacles
        .iter()
        .take(MAX_LISTED)
        .map(|one| one.message.clone())
        .collect();
    if check.obstacles.len() > MAX_LISTED {
        lines.push(format!("and {} more", check.obstacles.len() - MAX_LISTED));
    }
    lines.join("\n")
}
