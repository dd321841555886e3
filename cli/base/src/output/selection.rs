//! Options that every `list` command has: filters, property selectors, `--sort-by` and `--no-headers`.
//!
//! They work on the JSON form of the objects, so a list command needs no code for them.

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use stor_api::objects::{MirrorState, NodeKind, NodeState, PoolState, ReplicaState, Severity, VolumeState};
use stor_input::duration;

/// A flag that keeps the objects whose field has one of the given values.
struct FieldFilter {
    noun: &'static str,
    flag: &'static str,
    /// The path to the field. An array on the way matches if one of its items does.
    field: &'static str,
    /// Converts an argument to the value of the field.
    parse: fn(&str) -> Result<String, String>,
    help: &'static str,
}

const fn filter(
    noun: &'static str,
    flag: &'static str,
    field: &'static str,
    parse: fn(&str) -> Result<String, String>,
    help: &'static str,
) -> FieldFilter {
    FieldFilter {
        noun,
        flag,
        field,
        parse,
        help,
    }
}

#[rustfmt::skip]
const FILTERS: [FieldFilter; 18] = [
    filter("volume", "state", "state", variant::<VolumeState>, "in this state, such as degraded"),
    filter("volume", "class", "class", text, "of this class"),
    filter("volume", "pool", "replicas.pool", text, "with a replica in this pool"),
    filter("node", "state", "state", variant::<NodeState>, "in this state, such as offline"),
    filter("node", "kind", "kind", variant::<NodeKind>, "of this kind: storage or diskless"),
    filter("pool", "node", "node", text, "on this node"),
    filter("pool", "state", "state", variant::<PoolState>, "in this state, such as failed"),
    filter("pool", "tag", "tags", text, "with this tag"),
    filter("replica", "state", "state", variant::<ReplicaState>, "in this state, such as syncing"),
    filter("replica", "pool", "pool", text, "in this pool"),
    filter("mirror", "state", "state", variant::<MirrorState>, "in this state, such as standby"),
    filter("mirror", "tenant", "tenant", text, "of this tenant"),
    filter("mirror", "group", "group", text, "that this schedule backs up"),
    filter("event", "volume", "object", |name| Ok(format!("volume/{name}")), "of this volume"),
    filter("event", "node", "object", |name| Ok(format!("node/{name}")), "of this node"),
    filter("event", "kind", "kind", text, "of this kind, such as replica-removed"),
    filter("event", "severity", "severity", variant::<Severity>, "of this severity: info, warning or error"),
    filter("audit", "who", "who", text, "of this actor, as the ACTOR column shows it"),
];

#[expect(clippy::unnecessary_wraps, reason = "has the signature of a parser")]
fn text(value: &str) -> Result<String, String> {
    Ok(value.trim().to_owned())
}

/// Accepts only the values of the enum `T`, so that a typing error is not an empty list.
fn variant<T: DeserializeOwned>(value: &str) -> Result<String, String> {
    let value = value.trim().to_ascii_lowercase().replace([' ', '_'], "-");
    serde_json::from_value::<T>(value.as_str().into())
        .map_err(|error| error.to_string().replace("variant", "value"))?;
    Ok(value)
}

/// One term of a property selector: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`.
#[derive(Clone, Debug)]
struct Requirement {
    key: String,
    /// `None` matches any value.
    value: Option<String>,
    negated: bool,
}

impl Requirement {
    fn parse(term: &str) -> Result<Self, String> {
        let term = term.trim();
        let (key, value, negated) = if let Some((key, value)) = term.split_once("!=") {
            (key, Some(value), true)
        } else if let Some((key, value)) = term.split_once("==").or_else(|| term.split_once('=')) {
            (key, Some(value), false)
        } else {
            (term.trim_start_matches('!'), None, term.starts_with('!'))
        };
        let key = key.trim().to_owned();
        stor_api::name::check_property_key(&key)
            .map_err(|error| format!("{error}; write KEY=VALUE, KEY!=VALUE, KEY or !KEY"))?;
        let value = value.map(|value| value.trim().to_owned());
        Ok(Self { key, value, negated })
    }

    fn matches(&self, object: &Value) -> bool {
        let actual = object
            .get("properties")
            .and_then(|all| all.get(&self.key)?.as_str());
        let has = actual.is_some_and(|actual| self.value.as_deref().is_none_or(|value| value == actual));
        has != self.negated
    }
}

/// Parses a time, or a duration before now. A time without an offset is in UTC, as in the tables.
fn since(text: &str) -> Result<Timestamp, String> {
    let text = text.trim();
    let ago = |duration| Timestamp::now().checked_sub(duration).ok();
    let utc = |time: jiff::civil::DateTime| jiff::tz::Offset::UTC.to_timestamp(time).ok();
    (duration::parse(text, duration::SECOND).ok().and_then(ago))
        .or_else(|| text.parse().ok())
        .or_else(|| text.parse().ok().and_then(utc))
        .ok_or_else(|| "write a duration such as 2h, or a time such as 2026-01-31T08:00".to_owned())
}

/// Which objects a list shows, in which order, and whether its table has a header.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    fields: Vec<(&'static str, Vec<String>)>,
    requirements: Vec<Requirement>,
    since: Option<Timestamp>,
    pub(super) sort_by: Vec<String>,
    pub(super) no_headers: bool,
}

impl Selection {
    /// Adds the options to the `list` command of `noun`.
    pub fn add_options(noun: &str, mut list: Command) -> Command {
        let option = |name: &'static str| Arg::new(name).long(name).help_heading("Options");
        let repeatable = |name| option(name).action(ArgAction::Append).value_delimiter(',');
        for filter in FILTERS.iter().filter(|filter| filter.noun == noun) {
            let arg = repeatable(filter.flag).value_name(filter.flag.to_uppercase());
            let help = format!("Show only entries {}", filter.help);
            list = list.arg(arg.value_parser(ValueParser::new(filter.parse)).help(help));
        }
        if matches!(noun, "volume" | "node" | "backup" | "mirror") {
            let help = "Select by property: KEY=VALUE, KEY!=VALUE, KEY or !KEY; all terms must match";
            let arg = repeatable("selector").short('l').value_name("SELECTOR");
            list = list.arg(arg.value_parser(Requirement::parse).help(help));
        }
        if matches!(noun, "event" | "audit") {
            let help = "Show only entries newer than a duration (2h) or a UTC time (2026-01-31T08:00)";
            list = list.arg(option("since").value_name("TIME").value_parser(since).help(help));
        }
        let help = "Sort by columns or JSON fields; a leading - reverses the order, as in state,-size";
        let sort_by = repeatable("sort-by").value_name("KEY").allow_hyphen_values(true);
        // A stream has no end, so it cannot be sorted.
        list = list.arg(
            sort_by
                .conflicts_with_all((noun == "event").then_some("follow"))
                .help(help),
        );
        list.arg(
            option("no-headers")
                .action(ArgAction::SetTrue)
                .help("Omit the header of the table"),
        )
    }

    /// Reads the options of the `list` command of `noun`.
    pub fn from_matches(noun: &str, list: &ArgMatches) -> Self {
        fn values<T: Clone + Send + Sync + 'static>(list: &ArgMatches, id: &str) -> Vec<T> {
            let values = list.try_get_many(id).ok().flatten();
            values.into_iter().flatten().cloned().collect()
        }
        let mut fields: Vec<(&str, Vec<String>)> = Vec::new();
        for filter in FILTERS.iter().filter(|filter| filter.noun == noun) {
            // `--volume` and `--node` of events name the same field, and either may match.
            match fields.iter_mut().find(|(field, _)| *field == filter.field) {
                Some((_, allowed)) => allowed.extend(values::<String>(list, filter.flag)),
                None => fields.push((filter.field, values(list, filter.flag))),
            }
        }
        fields.retain(|(_, allowed)| !allowed.is_empty());
        Self {
            fields,
            requirements: values(list, "selector"),
            since: values(list, "since").pop(),
            sort_by: values(list, "sort-by"),
            no_headers: list.get_flag("no-headers"),
        }
    }

    /// Whether any filter is set.
    pub(super) fn filters(&self) -> bool {
        !self.fields.is_empty() || !self.requirements.is_empty() || self.since.is_some()
    }

    /// Whether `item` passes all filters.
    pub fn matches(&self, item: &impl Serialize) -> bool {
        if !self.filters() {
            return true;
        }
        let object = serde_json::to_value(item).unwrap_or_default();
        let time = object
            .get("time")
            .and_then(|time| time.as_str()?.parse::<Timestamp>().ok());
        self.fields
            .iter()
            .all(|(field, allowed)| has_value(&object, field, allowed))
            && self.requirements.iter().all(|term| term.matches(&object))
            && self
                .since
                .is_none_or(|since| time.is_some_and(|time| time >= since))
    }
}

fn has_value(value: &Value, path: &str, allowed: &[String]) -> bool {
    let mut found = super::field::values(value, path).into_iter();
    found.any(|one| matches!(one, Value::String(text) if allowed.contains(text)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn selection(noun: &str, line: &str) -> Result<Selection, clap::Error> {
        let list = Selection::add_options(
            noun,
            Command::new("list")
                .arg(Arg::new("follow").long("follow"))
                .no_binary_name(true),
        );
        Ok(Selection::from_matches(
            noun,
            &list.try_get_matches_from(line.split(' '))?,
        ))
    }

    #[test]
    fn every_filter_must_match() {
        let volume = json!({"state": "degraded", "properties": {"app": "db"},
            "replicas": [{"pool": "a"}, {"pool": "b"}]});
        for (line, expected) in [
            ("-l app=db", true),
            ("-l app==db,!tier,app", true),
            ("-l tier!=gold", true),
            ("-l app!=db", false),
            ("-l app=db -l tier", false),
            ("--state healthy,Degraded --pool b", true),
            ("--state healthy --pool b", false),
            ("--class gold", false),
        ] {
            assert_eq!(
                selection("volume", line).unwrap().matches(&volume),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn events_are_selected_by_object_and_time() {
        let event = json!({"object": "volume/db1", "time": "2020-01-31T08:00:00.5Z"});
        for (line, expected) in [
            ("--volume db1 --node s1", true),
            ("--volume db", false),
            ("--since 2020-01-31", true),
            ("--since 2020-01-31T09:00+01:00", true),
            ("--since 2020-01-31T08:01", false),
            ("--since 2h", false),
        ] {
            assert_eq!(
                selection("event", line).unwrap().matches(&event),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_mistyped_state_lists_the_valid_ones() {
        let error = selection("volume", "--state degarded").unwrap_err().to_string();
        assert!(error.contains("`degraded`"), "{error}");
        assert!(selection("volume", "-l =db").is_err());
    }
}
