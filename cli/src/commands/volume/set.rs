//! `storctl volume set`

use clap::Args;
use stor_api::client::Wish;
use stor_api::objects::{Limits, Volume, VolumeChange};
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Of `volume set`.
#[derive(Debug, Args)]
#[group(id = "change", required = true, multiple = true, args = ["min_in_sync", "iops", "bandwidth", "property", "class"])]
pub(crate) struct SetArgs {
    /// Its name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// I/O waits rather than go on with fewer copies in sync; not more than are in sync now
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    min_in_sync: Option<u8>,
    /// Requests of clients that are served in a second; 0: no limit
    #[arg(long, value_name = "N")]
    iops: Option<u64>,
    /// Bytes of clients that are read and written in a second, as in 200Mi; 0: no limit
    #[arg(long, value_name = "BYTES", value_parser = size::parse_rate)]
    bandwidth: Option<u64>,
    /// Something to know it by; `KEY=` removes the property; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::property)]
    property: Vec<parse::PropertyList>,
    /// Class that it follows from now on, and nothing else that it was made with; replicas that do not fit move
    #[arg(long, add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let client = &context.client;
    let mut changes = Vec::new();
    if let Some(least) = args.min_in_sync {
        changes.push(VolumeChange {
            min_in_sync: Some(least),
            ..VolumeChange::default()
        });
    }
    if args.iops.is_some() || args.bandwidth.is_some() {
        let now = client.volume(&args.name).await?.limits;
        let limits = Limits {
            iops: args.iops.or(now.iops),
            bytes_per_second: args.bandwidth.or(now.bytes_per_second),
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
    let mut volume = None;
    for change in &changes {
        let wish = Wish::ChangeVolume {
            name: &args.name,
            change,
        };
        if !context.planned(&wish).await? {
            volume = Some(client.change_volume(&args.name, change).await?);
        }
    }
    match volume {
        Some(volume) => context.out.object(&volume, said),
        // Only what would be done was asked for.
        None => Ok(()),
    }
}

fn said(volume: &Volume) -> String {
    let mut text = format!(
        "volume {}{} is written with at least {} in sync, {}\n",
        volume.name,
        volume
            .class
            .as_ref()
            .map_or_else(String::new, |class| format!(" of class {class}")),
        volume.min_in_sync,
        limits(volume.limits).unwrap_or_else(|| "without limits".to_owned())
    );
    for (key, value) in &volume.properties {
        text.extend([key, "=", value, "\n"]);
    }
    text
}

/// Limits in words, if there are any.
pub(super) fn limits(limits: Limits) -> Option<String> {
    let requests = limits.iops.map(|most| format!("{most} requests"));
    let bytes = limits.bytes_per_second.map(size::format);
    let most: Vec<String> = requests.into_iter().chain(bytes).collect();
    (!most.is_empty()).then(|| format!("at most {} a second", most.join(" and ")))
}
