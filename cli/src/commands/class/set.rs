//! `storctl class set`: changes the settings of a class.

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Args};
use stor_api::calls;
use stor_api::name::TransportKind;
use stor_api::objects::{Checksums, ClassChange, Locality};

use crate::ceiling::CeilingArgs;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `class set`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    /// Class name
    #[arg(add = completion::classes(), value_parser = parse::existing)]
    name: String,
    /// Number of replicas for each volume
    #[arg(long, group = "change", value_parser = clap::value_parser!(u8).range(1..=8))]
    replicas: Option<u8>,
    /// Pool to allocate replicas from; '' for any
    #[arg(long, group = "change", add = completion::pools())]
    pool: Option<String>,
    /// Tag that the pool must have; repeatable; replaces all tags
    #[arg(long, group = "change", value_delimiter = ',', value_parser = |text: &str| or_empty(text, parse::tag))]
    tag: Vec<String>,
    /// Remove all tags
    #[arg(long, group = "change", conflicts_with = "tag")]
    no_tags: bool,
    /// How nodes access the volumes: ublk, nbd or fuse (block device), or socket (NBD on a unix socket); '' for
    /// the best available on the node
    #[arg(long, group = "change", hide_possible_values = true, value_parser = PossibleValuesParser::new(TransportKind::NAMES.into_iter().chain([""])))]
    transport: Option<String>,
    /// Node property, such as zone, that must differ between replicas; '' for none
    #[arg(long, group = "change", value_name = "PROPERTY", value_parser = |text: &str| or_empty(text, parse::property_key))]
    spread: Option<String>,
    /// Node property that must be the same for all replicas; '' for none
    #[arg(long, group = "change", value_name = "PROPERTY", value_parser = |text: &str| or_empty(text, parse::property_key))]
    together: Option<String>,
    /// Days between automatic scrubs; 0 disables them; '' for the cluster setting
    #[arg(long, group = "change", value_name = "DAYS", value_parser = scrub_days)]
    scrub_days: Option<ScrubDays>,
    /// Logical sector size of new volumes: 512 or 4096
    #[arg(long, group = "change", value_name = "BYTES", value_parser = stor_api::size::parse_sector)]
    sector_size: Option<u32>,
    /// Whether new volumes have checksums
    #[arg(long, value_name = "on|off", group = "change")]
    checksums: Option<Checksums>,
    /// Whether a replica moves to the node that uses the volume
    #[arg(long, value_name = "best-effort|off", group = "change")]
    locality: Option<Locality>,
    /// Eject a replica that responds to nothing for this long: 500ms to 30s; '' for the default
    #[arg(long, group = "change", value_name = "DURATION", value_parser = timeout)]
    silence_timeout: Option<Timeout>,
    /// Eject a replica that makes no progress for this long: 6s to 2m, and at least twice the silence timeout; ''
    /// for the default
    #[arg(long, group = "change", value_name = "DURATION", value_parser = timeout)]
    request_timeout: Option<Timeout>,
    /// Keep deleted volumes and their snapshots in the trash for this time, such as 7d; 0 deletes them at once; ''
    /// for the default, which is 7d while their pools have room
    #[arg(long, group = "change", value_name = "DURATION", value_parser = keep_deleted)]
    keep_deleted: Option<KeepDeleted>,
    #[command(flatten)]
    ceiling: CeilingArgs,
}

/// A timeout in milliseconds. `None` selects the default.
#[derive(Clone, Copy, Debug)]
struct Timeout(Option<u32>);

fn timeout(text: &str) -> Result<Timeout, String> {
    let millis = (!text.trim().is_empty()).then(|| stor_input::duration::milliseconds(text));
    millis.transpose().map(Timeout).map_err(|error| error.to_string())
}

/// The value of `--scrub-days`. `None` selects the cluster setting.
#[derive(Clone, Copy, Debug)]
struct ScrubDays(Option<u16>);

fn scrub_days(text: &str) -> Result<ScrubDays, String> {
    let days = (!text.trim().is_empty()).then(|| stor_input::duration::days(text));
    days.transpose().map(ScrubDays).map_err(|error| error.to_string())
}

/// The value of `--keep-deleted`. `None` selects the default trash.
#[derive(Clone, Copy, Debug)]
struct KeepDeleted(Option<u64>);

fn keep_deleted(text: &str) -> Result<KeepDeleted, String> {
    let seconds = (!text.trim().is_empty()).then(|| stor_input::duration::keep_deleted(text));
    seconds
        .transpose()
        .map(KeepDeleted)
        .map_err(|error| error.to_string())
}

/// Parses `text` unless it is empty, which clears the setting.
fn or_empty(text: &str, parse: fn(&str) -> Result<String, String>) -> Result<String, String> {
    if text.trim().is_empty() {
        Ok(String::new())
    } else {
        parse(text)
    }
}

impl SetArgs {
    fn change(&self) -> ClassChange {
        let tags = self.tag.iter().filter(|tag| !tag.is_empty()).cloned();
        ClassChange {
            replicas: self.replicas,
            pool: self.pool.clone(),
            tags: (self.no_tags || !self.tag.is_empty()).then(|| tags.collect()),
            transport: self.transport.clone(),
            spread: self.spread.clone(),
            together: self.together.clone(),
            scrub_days: self.scrub_days.map(|days| days.0),
            sector_size: self.sector_size,
            checksums: self.checksums,
            locality: self.locality,
            keep_deleted_seconds: self.keep_deleted.map(|time| time.0),
            silence_timeout_ms: self.silence_timeout.map(|timeout| timeout.0),
            request_timeout_ms: self.request_timeout.map(|timeout| timeout.0),
        }
    }
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let (name, change) = (&args.name, args.change());
    let before = context.client.class(name).await?;
    let ceiling = args.ceiling.applied_to(before.ceiling);
    let mut requests = Vec::new();
    if change != ClassChange::default() {
        requests.push(calls::change_class(name, &change));
    }
    requests.extend(ceiling.map(|ceiling| calls::set_class_ceiling(name, &ceiling)));
    let Some(class) = context.send_all(requests).await? else {
        return Ok(());
    };
    let result = if class.spec == before.spec && class.ceiling == before.ceiling {
        "unchanged"
    } else {
        "updated"
    };
    context.out.object(&class, |_| format!("class {name} {result}\n"))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn parse(flags: &[&str]) -> Result<ClassChange, clap::Error> {
        let command = SetArgs::augment_args(clap::Command::new("set"));
        let matches = command.try_get_matches_from([&["set", "gold"], flags].concat())?;
        Ok(SetArgs::from_arg_matches(&matches)?.change())
    }

    #[test]
    fn only_given_settings_are_sent_and_empty_values_clear_them() {
        let json = |flags: &[&str]| serde_json::to_string(&parse(flags).unwrap()).unwrap();
        assert_eq!(
            json(&["--replicas=3", "--tag=a,b"]),
            r#"{"replicas":3,"tags":["a","b"]}"#
        );
        assert_eq!(json(&["--no-tags"]), json(&["--tag="]));
        assert_eq!(
            json(&[
                "--pool=",
                "--no-tags",
                "--transport=",
                "--spread=",
                "--scrub-days="
            ]),
            r#"{"pool":"","tags":[],"transport":"","spread":"","scrub_days":null}"#
        );
        assert_eq!(
            json(&["--silence-timeout=2.5s", "--request-timeout="]),
            r#"{"silence_timeout_ms":2500,"request_timeout_ms":null}"#
        );
        assert_eq!(parse(&[]).unwrap_err().exit_code(), 2);
    }
}
