//! `storctl volume scrub`: starts, cancels or acknowledges a scrub.

use stor_api::client::{Client, Wish};
use stor_api::objects::{Scrub, ScrubSpec, ScrubState, Volume};
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::{self, PollResult};

/// Arguments of `volume scrub`.
#[derive(Debug, clap::Args)]
pub(crate) struct ScrubArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Wait until the scrub finishes; a large volume can take hours
    #[arg(long, conflicts_with_all = ["cancel", "acknowledge"])]
    wait: bool,
    /// Only report mismatches, do not repair them
    #[arg(long, conflicts_with_all = ["cancel", "acknowledge"])]
    check: bool,
    /// Treat this node's replica as correct where replicas differ and there is no majority; without this
    /// option, such mismatches are not repaired
    #[arg(long, value_name = "NODE", add = completion::nodes(), value_parser = parse::existing, conflicts_with_all = ["cancel", "acknowledge", "check"])]
    prefer: Option<String>,
    /// Maximum read rate per replica in bytes per second, such as 100Mi; reduced to a quarter while client
    /// I/O is pending [default: the cluster setting, 32Mi]
    #[arg(long, value_name = "SIZE", value_parser = stor_api::size::parse_rate, conflicts_with_all = ["cancel", "acknowledge"])]
    rate: Option<u64>,
    /// Cancel the running scrub; repairs already made are kept
    #[arg(long, conflicts_with = "acknowledge")]
    cancel: bool,
    /// Acknowledge the scrub findings, which clears their health check
    #[arg(long)]
    acknowledge: bool,
}

pub(super) async fn scrub(context: &Context, args: ScrubArgs) -> Result<(), Failure> {
    let (client, name) = (&context.client, args.name.as_str());
    if args.acknowledge {
        let request = Wish::AcknowledgeScrub { volume: name };
        if context.handle_dry_run(&request).await? {
            return Ok(());
        }
        let volume = client.acknowledge_scrub(name).await?;
        return context.out.object(&volume, |_| {
            format!("scrub findings for volume {name} acknowledged\n")
        });
    }
    if args.cancel {
        if context
            .handle_dry_run(&Wish::CancelScrub { volume: name })
            .await?
        {
            return Ok(());
        }
        let volume = client.cancel_scrub(name).await?;
        return context.out.object(&volume, render_status);
    }
    let spec = ScrubSpec {
        check_only: args.check,
        prefer: args.prefer,
        bytes_per_second: args.rate,
    };
    let request = Wish::Scrub {
        volume: name,
        spec: &spec,
    };
    if context.handle_dry_run(&request).await? {
        return Ok(());
    }
    let started = client.scrub(name, &spec).await?;
    if !args.wait || context.no_wait {
        return context.out.object(&started, render_status);
    }
    let run = started.scrub.map_or(0, |scrub| scrub.run);
    let operation = format!("scrub of volume {name}");
    let volume = wait::until(context, &operation, || poll_scrub(client, name, run)).await?;
    context.out.object(&volume, render_status)?;
    match volume.scrub.filter(|scrub| scrub.run == run) {
        Some(scrub) if scrub.state == ScrubState::Complete && scrub.remaining == 0 => Ok(()),
        Some(scrub) if scrub.state == ScrubState::Complete => Err(Failure::failed(format!(
            "the replicas of volume {name} still differ in {}",
            format_extents(scrub.remaining)
        ))
        .help(format!(
            "run `storctl event list` to see where; if you know which node has the correct data, run \
             `storctl volume scrub {name} --prefer NODE`"
        ))),
        _ => Err(Failure::failed(format!("{operation} did not complete"))),
    }
}

fn format_extents(count: u32) -> String {
    match count {
        1 => "1 extent".to_owned(),
        count => format!("{count} extents"),
    }
}

fn render_status(volume: &Volume) -> String {
    match &volume.scrub {
        None => format!("volume {} has never been scrubbed\n", volume.name),
        Some(scrub) => format!("scrub of volume {}: {}\n", volume.name, summary(scrub)),
    }
}

/// Summarizes a scrub in one line.
pub(super) fn summary(scrub: &Scrub) -> String {
    let compared = size::format(scrub.compared_bytes);
    let mut text = match scrub.state {
        ScrubState::Running => format!("running, {compared} compared ({:.0} %)", scrub.percent),
        ScrubState::Complete => format!("complete, {compared} compared"),
        ScrubState::TooMuch => format!("aborted after {compared}: too many mismatches"),
        ScrubState::Cancelled => format!("cancelled after {compared}"),
        ScrubState::Overdue => format!("timed out after comparing {compared}"),
    };
    text.push_str(&findings(scrub));
    if !scrub.reason.is_empty() {
        text.push_str("; waiting: ");
        text.push_str(&scrub.reason);
    }
    text
}

fn findings(scrub: &Scrub) -> String {
    if scrub.found == 0 {
        return match scrub.state {
            ScrubState::Complete => "; all replicas are identical".to_owned(),
            _ => "; no mismatches so far".to_owned(),
        };
    }
    let mut text = format!("; mismatches in {}", format_extents(scrub.found));
    let parts = [
        (scrub.mended, "repaired"),
        (scrub.remaining, "not repaired"),
        (scrub.chosen, "resolved without a majority"),
    ];
    for (count, label) in parts.into_iter().filter(|(count, _)| *count > 0) {
        text.extend([format!(", {count} {label}")]);
    }
    text
}

async fn poll_scrub(client: &Client, name: &str, run: u64) -> Result<PollResult<Volume>, Failure> {
    let volume = client.volume(name).await?;
    Ok(match &volume.scrub {
        Some(scrub) if scrub.run == run && scrub.state == ScrubState::Running => {
            PollResult::Pending(summary(scrub), Some(scrub.percent))
        }
        _ => PollResult::Done(volume),
    })
}
