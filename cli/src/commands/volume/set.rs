//! `storctl volume set`: changes the settings of a volume.

use clap::Args;
use serde_json::Value;
use stor_api::calls;
use stor_api::objects::{ChecksumState, Volume};
use stor_client::settings::Kind;

use super::render::volume_and_replicas;
use super::replica_count;
use crate::ceiling::limits;
use crate::commands::completion;
use crate::commands::settings::{ChangedSettings, Object};
use crate::context::Context;
use crate::error::Failure;
use crate::parse;
use crate::wait::{self, GoalState};

impl Object for Volume {
    const KIND: Kind = Kind::Volume;
}

/// Arguments of `volume set`.
#[derive(Debug, Args)]
#[command(mut_arg("replicas", |replicas| replicas.conflicts_with("class")))]
pub(crate) struct SetArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    #[command(flatten)]
    settings: ChangedSettings<Volume>,
    /// Confirm that the volume needs no backups, although its name had them; ends the health warning
    #[arg(long, group = "change")]
    accept_no_backups: bool,
    /// With --checksums on: wait until the conversion finishes; a large volume can take hours
    #[arg(long, requires = "checksums")]
    wait: bool,
    /// With --checksums off: proceed although damage is known, which clients may then read
    #[arg(long, requires = "checksums")]
    force: bool,
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let (client, name) = (&context.client, args.name.as_str());
    let current = ChangedSettings::<Volume>::current(context, name).await?;
    let mut calls = Vec::new();
    for request in args.settings.requests(name, Some(&current)) {
        let is_forced = args.force && request.field == "checksums";
        calls.push(
            request
                .call()
                .optional("force", is_forced.then_some("true"))
                .returning(),
        );
    }
    calls.extend(args.accept_no_backups.then(|| calls::accept_no_backups(name)));
    let count = args.settings.get("replicas").and_then(Value::as_u64);
    match count {
        Some(count) => replica_count::set(context, name, (current.number("replicas"), count), calls).await?,
        None => drop(context.send_all(calls).await?),
    }
    let volume = if args.wait && !context.no_wait {
        wait_until_converted(context, name).await?
    } else {
        client.volume(name).await?
    };
    let checksums = args
        .settings
        .get("checksums")
        .map_or_default(|_| format!("checksums: {}\n", volume.checksums));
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

fn render_settings(volume: &Volume) -> String {
    let mut text = format!(
        "volume {}{} updated: min-in-sync {}, {}{}\n",
        volume.label(),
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
