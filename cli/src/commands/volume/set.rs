//! `storctl volume set`: changes the settings of a volume.

use clap::{ArgGroup, Args};
use stor_api::client::{Client, Error};
use stor_api::objects::{ChecksumState, Checksums, Limits, Plan, ReplicaCountChange, Volume, VolumeChange};
use stor_api::{calls, size};

use super::render::volume_and_replicas;
use super::replica_count;
use crate::ceiling::limits;
use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse;
use crate::wait::{self, GoalState};

/// Arguments of `volume set`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Number of replicas; adds replicas by the volume's placement rules, or removes the least useful ones
    #[arg(long, group = "change", value_name = "N", conflicts_with = "class", value_parser = clap::value_parser!(u8).range(1..=8))]
    replicas: Option<u8>,
    /// Minimum number of in-sync replicas; below it, I/O is suspended. Must not exceed --replicas, or else the
    /// number currently in sync
    #[arg(long, group = "change", value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    min_in_sync: Option<u8>,
    /// Maximum read and write requests per second; 0 means no limit
    #[arg(long, group = "change", value_name = "N")]
    iops: Option<u64>,
    /// Maximum bytes read and written per second, such as 200Mi; 0 means no limit
    #[arg(long, group = "change", value_name = "BYTES", value_parser = size::parse_rate)]
    bandwidth: Option<u64>,
    /// Set a property (label); `KEY=` removes it; repeatable
    #[arg(long, group = "change", value_name = "KEY=VALUE", value_parser = parse::property)]
    property: Vec<parse::PropertyList>,
    /// Class to apply, also after it was changed; its placement rules replace the volume's, and replicas that
    /// do not match are moved
    #[arg(long, group = "change", add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
    /// Refuse to delete the volume or roll it back, also with --force
    #[arg(long, group = "change")]
    protect: bool,
    /// Allow deletion and rollback again
    #[arg(long, group = "change", conflicts_with = "protect")]
    no_protect: bool,
    /// Confirm that the volume needs no backups, although its name had them; ends the health warning
    #[arg(long, group = "change")]
    accept_no_backups: bool,
    /// Turn checksums on or off; existing data is converted while the volume is in use
    #[arg(long, value_name = "on|off", group = "change")]
    checksums: Option<Checksums>,
    /// With --checksums on: wait until the conversion finishes; a large volume can take hours
    #[arg(long, requires = "checksums")]
    wait: bool,
    /// With --checksums off: proceed although damage is known, which clients may then read
    #[arg(long, requires = "checksums")]
    force: bool,
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let client = &context.client;
    let mut changes = Vec::new();
    if let (Some(min_in_sync), None) = (args.min_in_sync, args.replicas) {
        changes.push(VolumeChange {
            min_in_sync: Some(min_in_sync),
            ..VolumeChange::default()
        });
    }
    if args.iops.is_some() || args.bandwidth.is_some() {
        let current = client.volume(&args.name).await?.limits;
        let limits = Limits {
            iops: args.iops.or(current.iops),
            bytes_per_second: args.bandwidth.or(current.bytes_per_second),
        };
        changes.push(VolumeChange {
            limits: Some(limits),
            ..VolumeChange::default()
        });
    }
    if !args.property.is_empty() {
        changes.push(VolumeChange {
            properties: Some(parse::properties(args.property)?),
            ..VolumeChange::default()
        });
    }
    if args.class.is_some() {
        changes.push(VolumeChange {
            class: args.class,
            ..VolumeChange::default()
        });
    }
    let count = args.replicas.map(|replicas| ReplicaCountChange {
        replicas,
        min_in_sync: args.min_in_sync,
    });
    let protected = (args.protect || args.no_protect).then_some(args.protect);
    let name = args.name.as_str();
    let checksums = args
        .checksums
        .map(|setting| calls::set_checksums(name, setting, args.force));
    let protection = protected.map(|protected| calls::set_protected(name, protected));
    let no_backups = args.accept_no_backups.then(|| calls::accept_no_backups(name));
    let switches: Vec<_> = [checksums, protection, no_backups]
        .into_iter()
        .flatten()
        .collect();
    // Each change is a request of its own. None may be sent if a later one will be refused.
    if let ([change], None, []) = (changes.as_slice(), &count, switches.as_slice()) {
        context.send(calls::change_volume(name, change)).await?;
    } else if changes.is_empty() && count.is_none() {
        context.send_all(switches).await?;
    } else {
        let counts = count
            .iter()
            .map(|count| calls::set_replica_count(name, count).dry_run());
        let mut plan = context.plan_of(counts.collect()).await?;
        for change in &changes {
            plan.append(plan_change(client, name, change, args.min_in_sync).await?);
        }
        plan.append(
            context
                .plan_of(switches.iter().map(|call| call.clone().dry_run()).collect())
                .await?,
        );
        match &count {
            Some(count) => replica_count::set(context, name, count, &plan).await?,
            None => context.accept(&plan)?,
        }
        // Only the first request finds the state for which the plan was made.
        let mut confirmed = context.confirmation(&plan).filter(|_| count.is_none());
        for change in &changes {
            let call = calls::change_volume(name, change);
            client.send(call.confirmed(confirmed.take())).await?;
        }
        for call in switches {
            client.send(call).await?;
        }
    }
    let volume = if args.wait && !context.no_wait {
        wait_until_converted(context, name).await?
    } else {
        client.volume(name).await?
    };
    let checksums = args
        .checksums
        .map_or_else(String::new, |_| format!("checksums: {}\n", volume.checksums));
    context.out.object(&volume, |volume| {
        render_settings(volume)
            + &checksums
            + &count.map_or_else(String::new, |_| volume_and_replicas(volume))
    })
}

async fn wait_until_converted(context: &Context, name: &str) -> Result<Volume, Failure> {
    wait::until(context, &format!("checksums of volume {name}"), async || {
        let volume = context.client.volume(name).await?;
        Ok(if volume.checksums.state == ChecksumState::Converting {
            GoalState::Pending(volume.checksums.to_string(), None)
        } else {
            GoalState::Done(volume)
        })
    })
    .await
}

/// The plan of one change. `min_in_sync` is the minimum that the same command sets before it.
async fn plan_change(
    client: &Client,
    name: &str,
    change: &VolumeChange,
    min_in_sync: Option<u8>,
) -> Result<Plan, Failure> {
    let plan = client.send(calls::change_volume(name, change).dry_run()).await;
    if let Some((class, min)) = change.class.as_ref().zip(min_in_sync) {
        let replicas = client.class(class).await?.spec.replicas;
        if min > replicas {
            return Err(Failure::new(
                Exit::Usage,
                format!("min-in-sync {min} exceeds the replica count of class {class}"),
            )
            .help(format!("use at most --min-in-sync {replicas}")));
        }
        // The controller's last check compares the class with the present minimum.
        if matches!(&plan, Err(Error::Invalid(problem)) if problem.code() == "invalid") {
            let mut plan = Plan::new(vec![format!("change volume {name} to class {class}")], Vec::new());
            // The same count with that minimum has the same consequences.
            let count = ReplicaCountChange {
                replicas,
                min_in_sync: Some(min),
            };
            plan.consequences = client
                .send(calls::set_replica_count(name, &count).dry_run())
                .await?
                .consequences;
            return Ok(plan);
        }
    }
    Ok(plan?)
}

fn render_settings(volume: &Volume) -> String {
    let mut text = format!(
        "volume {}{} updated: min-in-sync {}, {}{}\n",
        volume.name,
        volume
            .class
            .as_ref()
            .map_or_else(String::new, |class| format!(" (class {class})")),
        volume.min_in_sync,
        limits(volume.limits).unwrap_or_else(|| "no rate limits".to_owned()),
        if volume.protected { ", protected" } else { "" }
    );
    let lowered = volume.effective_limits.filter(|actual| *actual != volume.limits);
    if let Some(actual) = lowered.and_then(limits) {
        text.extend(["an I/O ceiling applies: the volume gets ", actual.as_str(), "\n"]);
    }
    for (key, value) in &volume.properties {
        text.extend([key, "=", &*stor_input::text::printable(value), "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_conflicting_options_are_usage_errors() {
        let parse = |flags: &[&str]| {
            let command = SetArgs::augment_args(clap::Command::new("set"));
            let matches = command.try_get_matches_from([&["set", "db1"], flags].concat());
            matches.map(drop).map_err(|error| error.exit_code())
        };
        assert_eq!(parse(&[]), Err(2));
        assert_eq!(parse(&["--replicas=3", "--class=gold"]), Err(2));
        assert_eq!(parse(&["--replicas=3", "--min-in-sync=3"]), Ok(()));
    }
}
