//! `storctl volume scrub`: starts, cancels or acknowledges a scrub.

use std::time::{Duration, Instant};

use stor_api::client::Client;
use stor_api::objects::{ChecksumState, ChecksumStatus, Scrub, ScrubSpec, ScrubState, Volume};
use stor_api::{calls, size};

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::{self, GoalState};

/// How long `--wait` waits without any progress for damage to disappear after the scrub.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// Arguments of `volume scrub`.
#[derive(Debug, clap::Args)]
pub(crate) struct ScrubArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Wait until the scrub finishes; a large volume can take hours. Fails if damage remains, or if only
    /// one good copy of an extent was left
    #[arg(long, conflicts_with_all = ["cancel", "acknowledge"])]
    wait: bool,
    /// Only report mismatches, do not repair them
    #[arg(long, conflicts_with_all = ["cancel", "acknowledge"])]
    check: bool,
    /// Treat this node's replica as correct where replicas differ and there is no majority; without this
    /// option, such mismatches are not repaired
    #[arg(long, value_name = "NODE", add = completion::nodes(), value_parser = parse::existing, conflicts_with_all = ["cancel", "acknowledge", "check"])]
    prefer: Option<String>,
    /// Keep the content of sectors that are damaged on every replica, so that reads return it instead of failing;
    /// with --prefer, the content on that node
    #[arg(long, conflicts_with_all = ["cancel", "acknowledge", "check"])]
    accept: bool,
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
        let volume = context.send(calls::acknowledge_scrub(name)).await?;
        return context.out.object(&volume, |_| {
            format!("scrub findings for volume {name} acknowledged\n")
        });
    }
    if args.cancel {
        let volume = context.send(calls::cancel_scrub(name)).await?;
        return context.out.object(&volume, render_status);
    }
    let spec = ScrubSpec {
        check_only: args.check,
        prefer: args.prefer,
        bytes_per_second: args.rate,
    };
    let call = if args.accept {
        calls::accept_lost_sectors(name, &spec)
    } else {
        calls::scrub(name, &spec)
    };
    let request = context.prepare(call).await?;
    if args.accept || spec.prefer.is_some() {
        let accept = if args.accept { " --accept" } else { "" };
        let prefer = spec
            .prefer
            .map_or_else(String::new, |node| format!(" --prefer {node}"));
        request
            .confirm(&format!("storctl volume scrub {name}{accept}{prefer}"))
            .await?;
    }
    let started = request.send().await?;
    if !args.wait || context.no_wait {
        return context.out.object(&started, render_status);
    }
    let run = started.scrub.as_ref().map_or(0, |scrub| scrub.run);
    let operation = format!("scrub of volume {name}");
    let mut last_change = (started.checksums, Instant::now());
    let volume = wait::until(context, &operation, async || {
        poll_scrub(client, name, run, &mut last_change).await
    })
    .await?;
    context.out.object(&volume, render_status)?;
    match &volume.scrub {
        Some(scrub) if scrub.run == run && scrub.state == ScrubState::Complete => {
            verdict(name, scrub, &volume.checksums)
        }
        _ => Err(Failure::failed(format!("{operation} did not complete"))),
    }
}

/// The exit status of a complete scrub. It does not depend on checksums: damage that neither a majority nor the
/// operator has decided is a failure, even if it is repaired.
fn verdict(name: &str, scrub: &Scrub, checksums: &ChecksumStatus) -> Result<(), Failure> {
    let (title, help) = if !checksums.lost_offsets.is_empty() {
        (
            format!("volume {name} has sectors that are damaged on every replica"),
            format!("run `storctl volume describe {name}` to see where, and what to do"),
        )
    } else if scrub.remaining > 0 {
        let remedy = if scrub.check_only && checksums.state == ChecksumState::On {
            format!("to repair them, run `storctl volume scrub {name}`")
        } else {
            format!(
                "if you know which node has the correct data, run `storctl volume scrub {name} --prefer NODE`"
            )
        };
        (
            format!(
                "the replicas of volume {name} still differ in {}",
                format_extents(scrub.remaining)
            ),
            format!("run `storctl event list` to see where; {remedy}"),
        )
    } else if let Some(node) = checksums.damaged_replicas.first() {
        (
            format!("the replica of volume {name} on node {node} is still damaged"),
            format!("scrub again, or move it: `storctl replica move {name} --from {node}`"),
        )
    } else if let Some(first) = checksums.damaged_snapshots.first() {
        (
            format!("snapshot {name}@{first} is still damaged"),
            "it is repaired once an online node has a good copy; if none can have one, delete the snapshot"
                .to_owned(),
        )
    } else if checksums.repaired_from_last_copy > 0 && scrub.prefer.is_none() {
        (
            format!(
                "volume {name} is repaired, but had only one good copy of {}",
                format_extents(checksums.repaired_from_last_copy)
            ),
            "no data was lost; find the failing disk with `storctl pool list`".to_owned(),
        )
    } else {
        return Ok(());
    };
    Err(Failure::failed(title).help(help))
}

fn format_extents(count: u32) -> String {
    match count {
        1 => "1 extent".to_owned(),
        count => format!("{count} extents"),
    }
}

fn render_status(volume: &Volume) -> String {
    match &volume.scrub {
        None => format!("volume {} has never been scrubbed\n", volume.label()),
        Some(scrub) => format!(
            "scrub of volume {}: {}\n",
            volume.label(),
            summary(scrub, &volume.checksums)
        ),
    }
}

/// Summarizes a scrub in one line.
pub(super) fn summary(scrub: &Scrub, checksums: &ChecksumStatus) -> String {
    let compared = size::format(scrub.compared_bytes);
    let mut text = match scrub.state {
        ScrubState::Running => format!("running, {compared} compared ({:.0} %)", scrub.percent),
        ScrubState::Complete => format!("complete, {compared} compared"),
        ScrubState::TooMuch => format!("aborted after {compared}: too many mismatches"),
        ScrubState::Cancelled => format!("cancelled after {compared}"),
        ScrubState::Overdue => format!("timed out after comparing {compared}"),
    };
    text.push_str(&findings(scrub, checksums.state));
    let snapshots = [
        (checksums.snapshots_pending, "to verify"),
        (checksums.damaged_snapshots.len() as u64, "damaged"),
        (checksums.snapshots_repaired.into(), "repaired"),
        (checksums.snapshots_unverified.into(), "not fully verified"),
    ];
    for (count, label) in snapshots.into_iter().filter(|(count, _)| *count > 0) {
        let plural = if count == 1 { "" } else { "s" };
        text.extend([format!("; {count} snapshot replica{plural} {label}")]);
    }
    if !scrub.reason.is_empty() {
        text.push_str("; waiting: ");
        text.push_str(&scrub.reason);
    }
    text
}

fn findings(scrub: &Scrub, checksums: ChecksumState) -> String {
    if scrub.found == 0 {
        return match scrub.state {
            ScrubState::Complete => "; all replicas are identical".to_owned(),
            _ => "; no mismatches so far".to_owned(),
        };
    }
    let fault = if checksums == ChecksumState::On {
        "damage"
    } else {
        "mismatches"
    };
    let mut text = format!("; {fault} in {}", format_extents(scrub.found));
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

/// Whether listed damage is about to disappear. Snapshots are repaired on their own, and the nodes report a scrub's
/// repairs later than its end. Until then, the controller refuses what needs a good replica.
fn awaits_repair(scrub: &Scrub, checksums: &ChecksumStatus) -> bool {
    let is_damaged = !checksums.damaged_replicas.is_empty() || !checksums.lost_offsets.is_empty();
    !checksums.damaged_snapshots.is_empty() || is_damaged && scrub.remaining == 0
}

async fn poll_scrub(
    client: &Client,
    name: &str,
    run: u64,
    last_change: &mut (ChecksumStatus, Instant),
) -> Result<GoalState<Volume>, Failure> {
    let volume = client.volume(name).await?;
    let checksums = &volume.checksums;
    if last_change.0 != *checksums {
        *last_change = (checksums.clone(), Instant::now());
    }
    let is_patient = last_change.1.elapsed() < REPAIR_TIMEOUT;
    Ok(match volume.scrub.as_ref().filter(|scrub| scrub.run == run) {
        Some(scrub) if scrub.state == ScrubState::Running => {
            GoalState::Pending(summary(scrub, checksums), Some(scrub.percent))
        }
        Some(scrub)
            if scrub.state == ScrubState::Complete
                && (checksums.snapshots_pending > 0 || is_patient && awaits_repair(scrub, checksums)) =>
        {
            GoalState::Pending(summary(scrub, checksums), None)
        }
        _ => GoalState::Done(volume),
    })
}
