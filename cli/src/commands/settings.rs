//! The options of `create` and `set` that come from the table of an object's settings.

use std::marker::PhantomData;

use clap::builder::{PossibleValuesParser, TypedValueParser as _, ValueParser};
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use stor_api::calls::Call;
use stor_api::size::MIN_PLAUSIBLE_BANDWIDTH;
use stor_client::settings::{Change, Kind, Omitted, Request, Rule, Setting, Type, Values};

use super::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse::{self, PropertyList};

/// A kind of object whose options follow its table.
pub(crate) trait Object {
    const KIND: Kind;
    /// The settings that the command offers, if not all that have a flag.
    const ONLY: &[&str] = &[];
}

/// The options of `create`.
pub(crate) type NewSettings<T> = Settings<T, true>;
/// The options of `set`, of which one is required. An empty value restores the default.
pub(crate) type ChangedSettings<T> = Settings<T, false>;

/// The settings that the command line gives.
#[derive(Debug)]
pub(crate) struct Settings<T, const IS_NEW: bool> {
    given: Vec<(&'static Setting, Value)>,
    object: PhantomData<T>,
}

impl<T: Object, const IS_NEW: bool> Settings<T, IS_NEW> {
    fn offered() -> impl Iterator<Item = &'static Setting> {
        // A refusal of a later request would leave a new object behind.
        let excluded = if IS_NEW { Rule::Later } else { Rule::Fixed };
        let all = T::KIND.settings().iter();
        let all = all.filter(|setting| T::ONLY.is_empty() || T::ONLY.contains(&setting.name));
        all.filter(move |setting| !setting.flag.is_empty() && setting.rule != excluded)
    }

    /// The flag that restores the default of an existing object without a value.
    fn reset_flag(setting: &Setting) -> Option<String> {
        match setting.ty {
            _ if IS_NEW => None,
            Type::Flag => Some(format!("no-{}", long(setting.flag))),
            _ => setting.reset_flag.map(|flag| long(flag).to_owned()),
        }
    }

    /// The value that the command line gives a setting.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        let found = self.given.iter().find(|(setting, _)| setting.name == name);
        found.map(|(_, value)| value)
    }

    /// A setting for which the command line gives another value than `present` has.
    pub(crate) fn other_than(&self, present: &Values) -> Option<&'static str> {
        let differs = |(setting, value): &&(&Setting, Value)| match (value, present.get(setting.name)) {
            (Value::Array(given), Value::Array(items)) => given.iter().any(|one| !items.contains(one)),
            (given, present) => given != present,
        };
        self.given.iter().find(differs).map(|(setting, _)| setting.name)
    }

    /// The requests that give the object `name` these settings.
    pub(crate) fn requests(&self, name: &str, current: Option<&Values>) -> Vec<Request> {
        // Limits are sent together, so the others are repeated. A property that is not given stays.
        let mut wanted = Values::new(T::KIND);
        let repeated = T::KIND
            .settings()
            .iter()
            .filter(|one| one.omitted == Omitted::Default && one.name != "properties");
        wanted
            .values
            .extend(repeated.filter_map(|one| Some((one.name, current?.get(one.name).clone()))));
        let current = current.map(|_| wanted.clone());
        let mut fields = Vec::from_iter(T::KIND.settings().first().filter(|_| IS_NEW));
        wanted.values.insert("name", name.into());
        for (setting, value) in &self.given {
            wanted.values.insert(setting.name, value.clone());
            fields.push(setting);
        }
        let change = Change {
            wanted: &wanted,
            current: current.as_ref(),
            fields: &fields,
        };
        change.requests(Map::new())
    }

    /// Returns `request` with these settings.
    pub(crate) fn fill<R: Serialize + DeserializeOwned>(&self, request: R) -> Result<R, Failure> {
        let mut request = serde_json::to_value(request).unwrap_or_default();
        if let Value::Object(fields) = &mut request {
            let given = self.given.iter();
            fields.extend(given.map(|(setting, value)| (setting.request_key().to_owned(), value.clone())));
        }
        serde_json::from_value(request).map_err(|error| Failure::new(Exit::Usage, error.to_string()))
    }

    /// The calls of [`Self::requests`], each of which returns the object.
    pub(crate) fn calls<R: DeserializeOwned>(&self, name: &str, current: Option<&Values>) -> Vec<Call<R>> {
        let requests = self.requests(name, current);
        requests
            .iter()
            .map(|request| request.call().returning())
            .collect()
    }

    /// Creates or changes the object `name`, and returns it.
    pub(crate) async fn send<R: DeserializeOwned>(
        &self,
        context: &Context,
        name: &str,
        current: Option<&Values>,
    ) -> Result<R, Failure> {
        let response = context.send_all(self.calls(name, current)).await?;
        response.ok_or_else(|| Failure::new(Exit::Usage, "no setting was given a value"))
    }
}

impl<T: Object> ChangedSettings<T> {
    /// Reads the present settings of the object `name`.
    pub(crate) async fn current(context: &Context, name: &str) -> Result<Values, Failure> {
        let mut named = Values::new(T::KIND);
        named.values.insert("name", name.into());
        Ok(Values::of(T::KIND, &context.client.send(named.read()).await?))
    }
}

fn long(flag: &'static str) -> &'static str {
    flag.trim_start_matches('-')
}

/// Whether the hint of a setting is its default. An example is none.
fn has_default(setting: &Setting) -> bool {
    setting.omitted != Omitted::Error
        && !setting.path.starts_with("target/")
        && !["", "0"].contains(&setting.hint)
}

fn argument(setting: &'static Setting, is_new: bool) -> Arg {
    let can_reset = !is_new && has_default(setting) && setting.omitted == Omitted::Default;
    let is_repeatable = matches!(setting.ty, Type::Set(_) | Type::Properties);
    let mut help = setting.help.to_owned();
    if is_repeatable {
        help.push_str(if is_new || setting.name == "properties" {
            "; repeatable"
        } else {
            "; repeatable; replaces the present ones"
        });
    }
    if is_new && has_default(setting) {
        help.extend([" [default: ", setting.hint, "]"]);
    } else if can_reset && !is_repeatable && setting.default_value() != 0 {
        help.extend(["; '' for the default: ", setting.hint]);
    }
    let argument = Arg::new(setting.name)
        .long(long(setting.flag))
        .help(help)
        .required(is_new && setting.omitted == Omitted::Error);
    let argument = match (setting.refers_to, setting.flag) {
        (Some(Kind::Volume), _) => argument.add(completion::volumes()),
        (Some(Kind::Class), _) => argument.add(completion::classes()),
        (Some(Kind::Remote), _) => argument.add(completion::remotes()),
        (Some(Kind::Tenant), _) => argument.add(completion::tenants()),
        (_, "--pool") => argument.add(completion::pools()),
        _ => argument,
    };
    let value_name = match (setting.ty, setting.name) {
        (Type::Flag, _) => return argument.action(ArgAction::SetTrue),
        (Type::Properties, _) => {
            return argument
                .action(ArgAction::Append)
                .value_name("KEY=VALUE")
                .value_parser(parse::property);
        }
        (Type::Switch, _) => "on|off",
        (Type::Count(..), _) => "N",
        (Type::Size | Type::VolumeSize, _) => "SIZE",
        (Type::SectorSize | Type::Rate, _) => "BYTES",
        (Type::Days, _) => "DAYS",
        (Type::Factor, _) => "FACTOR",
        (_, "endpoint") => "URL",
        (Type::Millis | Type::KeepDeleted, _) => "DURATION",
        (_, "spread" | "together") => "PROPERTY",
        (_, "cron") => "EXPRESSION",
        (_, "time_zone") => "ZONE",
        _ => &long(setting.flag).to_uppercase(),
    };
    let argument = argument
        .value_name(value_name.to_owned())
        .value_parser(parser(setting, can_reset));
    if is_repeatable {
        argument.action(ArgAction::Append).value_delimiter(',')
    } else {
        argument
    }
}

fn parser(setting: &'static Setting, can_reset: bool) -> ValueParser {
    let parse = move |text: &str| match setting.ty {
        _ if can_reset && text.trim().is_empty() => Ok(setting.default_value()),
        Type::Text => parse::existing(text.trim()).map(Value::from),
        Type::Set(check) => check(text.trim()).map(|item| json!([item])),
        ty => match ty.parse(text).map_err(|error| error.to_string())? {
            // Without its unit it would stall many volumes or backups at once. The plan warns about that of one volume.
            rate if matches!(ty, Type::Rate)
                && setting.name != "bandwidth"
                && matches!(text.trim().parse(), Ok(1..MIN_PLAUSIBLE_BANDWIDTH)) =>
            {
                Err(format!(
                    "that is only {rate} bytes per second; add a unit, as in {rate}Mi"
                ))
            }
            value => Ok(value),
        },
    };
    let Type::Choice(words) = setting.ty else {
        return parse.into();
    };
    let empty = can_reset.then(|| clap::builder::PossibleValue::new("").hide(true));
    let words = PossibleValuesParser::new(words.iter().map(Into::into).chain(empty));
    words.try_map(move |word| parse(&word)).into()
}

impl<T: Object, const IS_NEW: bool> clap::Args for Settings<T, IS_NEW> {
    fn augment_args(command: Command) -> Command {
        let mut arguments = Vec::new();
        for setting in Self::offered() {
            arguments.push(argument(setting, IS_NEW));
            arguments.extend(Self::reset_flag(setting).map(|flag| {
                let help = match setting.ty {
                    Type::Flag => format!("Turn {} off", setting.flag),
                    _ => format!("Restore the default of {}: {}", setting.flag, setting.hint),
                };
                let reset = Arg::new(&flag).long(&flag).help(help);
                reset.action(ArgAction::SetTrue).conflicts_with(setting.name)
            }));
        }
        let change = ArgGroup::new("change").args(arguments.iter().map(Arg::get_id));
        let change = (!IS_NEW).then(|| change.required(true).multiple(true));
        command.args(&arguments).groups(change)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: Object, const IS_NEW: bool> clap::FromArgMatches for Settings<T, IS_NEW> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Vec::new();
        for setting in Self::offered() {
            let value = match setting.ty {
                _ if Self::reset_flag(setting).is_some_and(|flag| matches.get_flag(&flag)) => {
                    Some(setting.default_value())
                }
                Type::Flag => matches.get_flag(setting.name).then_some(true.into()),
                Type::Set(_) => matches
                    .get_many::<Value>(setting.name)
                    .map(|lists| lists.filter_map(Value::as_array).flatten().cloned().collect()),
                Type::Properties => matches
                    .get_many::<PropertyList>(setting.name)
                    .map(|lists| match T::KIND {
                        Kind::Volume => parse::properties(lists.cloned().collect()),
                        _ => parse::escaped_properties(lists.cloned().collect()),
                    })
                    .transpose()
                    .map_err(|failure| {
                        clap::Error::raw(clap::error::ErrorKind::ValueValidation, failure.title)
                    })?
                    .map(|properties| json!(properties)),
                _ => matches.get_one::<Value>(setting.name).cloned(),
            };
            given.extend(value.map(|value| (setting, value)));
        }
        let object = PhantomData;
        Ok(Self { given, object })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};
    use stor_api::objects::Class;

    use super::*;

    fn parse(flags: &[&str]) -> Result<ChangedSettings<Class>, clap::Error> {
        let command = ChangedSettings::<Class>::augment_args(Command::new("set"));
        ChangedSettings::from_arg_matches(&command.try_get_matches_from([&["set"], flags].concat())?)
    }

    #[test]
    fn only_given_settings_are_sent_and_empty_values_clear_them() {
        let current = Values::of(Kind::Class, &json!({"name": "gold", "ceiling": {"iops": 5}}));
        let body = |flags: &[&str]| {
            let mut requests = parse(flags).unwrap().requests("gold", Some(&current));
            assert_eq!(requests.len(), 1);
            requests.remove(0).body
        };
        assert_eq!(
            body(&["--replicas=3", "--tag=a,b"]),
            json!({"replicas": 3, "tags": ["a", "b"]})
        );
        assert_eq!(body(&["--no-tags"]), body(&["--tag="]));
        assert_eq!(
            body(&[
                "--pool=",
                "--no-tags",
                "--transport=",
                "--spread=",
                "--scrub-days="
            ]),
            json!({"pool": "", "tags": [], "transport": "", "spread": "", "scrub_days": null})
        );
        assert_eq!(
            body(&["--silence-timeout=2.5s", "--request-timeout="]),
            json!({"silence_timeout_ms": 2500, "request_timeout_ms": null})
        );
        assert_eq!(
            body(&["--max-bandwidth=1Mi"]),
            json!({"iops": 5, "bytes_per_second": 1 << 20})
        );
        for refused in [&[][..], &["--replicas="], &["--max-bandwidth=100"]] {
            assert_eq!(parse(refused).unwrap_err().exit_code(), 2, "{refused:?}");
        }
    }
}
