//! `storctl volume set`: changes the settings of a volume.

use clap::Args;
use stor_api::client::Wish;
use stor_api::objects::{Limits, Volume, VolumeChange};
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `volume set`.
#[derive(Debug, Args)]
#[group(id = "change", required = true, multiple = true, args = ["min_in_sync", "iops", "bandwidth", "property", "class"])]
pub(crate) struct SetArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing)]
    name: String,
    /// Minimum number of in-sync replicas; below it, I/O is suspended. Must not exceed the number currently
    /// in sync
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    min_in_sync: Option<u8>,
    /// Maximum read and write requests per second; 0 means no limit
    #[arg(long, value_name = "N")]
    iops: Option<u64>,
    /// Maximum bytes read and written per second, such as 200Mi; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = size::parse_rate)]
    bandwidth: Option<u64>,
    /// Set a property (label); `KEY=` removes it; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::property)]
    property: Vec<parse::PropertyList>,
    /// New class; its placement rules replace those given at creation, and replicas that do not match are
    /// moved
    #[arg(long, add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let client = &context.client;
    let mut changes = Vec::new();
    if let Some(min_in_sync) = args.min_in_sync {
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
    let mut volume = None;
    for change in &changes {
        let request = Wish::ChangeVolume {
            name: &args.name,
            change,
        };
        if !context.handle_dry_run(&request).await? {
            volume = Some(client.change_volume(&args.name, change).await?);
        }
    }
    match volume {
        Some(volume) => context.out.object(&volume, render_settings),
        // Dry run: the plan has already been printed.
        None => Ok(()),
    }
}

fn render_settings(volume: &Volume) -> String {
    let mut text = format!(
        "volume {}{} updated: min-in-sync {}, {}\n",
        volume.name,
        volume
            .class
            .as_ref()
            .map_or_else(String::new, |class| format!(" (class {class})")),
        volume.min_in_sync,
        limits(volume.limits).unwrap_or_else(|| "no rate limits".to_owned())
    );
    for (key, value) in &volume.properties {
        text.extend([key, "=", value, "\n"]);
    }
    text
}

/// Formats the rate limits, or returns `None` if no limit is set.
pub(super) fn limits(limits: Limits) -> Option<String> {
    let requests = limits.iops.map(|max| format!("{max} requests"));
    let bytes = limits.bytes_per_second.map(size::format);
    let max: Vec<String> = requests.into_iter().chain(bytes).collect();
    (!max.is_empty()).then(|| format!("at most {} per second", max.join(" and ")))
}
