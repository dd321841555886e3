//! The inputs of a form, and their conversion to JSON and to arguments of `storctl`.

use std::collections::BTreeMap;

use serde_json::Value;
use stor_api::size;
use stor_client::settings::{self, Omitted, Rule, Setting, Type};
use stor_input::property;

use crate::params::Params;

/// How a field is entered and converted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Text,
    Size,
    /// Bytes per second.
    Rate,
    Number,
    /// A number with a fraction.
    Factor,
    /// A duration, which is sent in seconds.
    Duration,
    /// Comma-separated values.
    List,
    /// A list that `storctl` takes as arguments.
    Names,
    Properties,
    /// The properties of an object, one on each line. Only the changed ones are sent.
    PropertyLines,
    /// A checkbox.
    Switch,
    /// A switch that can also be left unchanged.
    YesNo,
    /// One of these values.
    OneOf(&'static [&'static str]),
    /// The name of one of the objects that this API operation lists.
    NameFrom(&'static str),
    /// Any text, with these values and their meanings as suggestions.
    Suggested(&'static [(&'static str, &'static str)]),
    /// The name of a volume. There may be too many for a list, so the first ones are suggestions.
    VolumeName,
    /// A password field. No page contains its value, and `storctl` takes it from a file.
    Secret,
    /// A password field that must equal the field of this name. It is not sent.
    Repeat(&'static str),
    /// Certificates, which `storctl` takes from a file.
    Pem,
    /// A parameter of the request's query instead of its body.
    Query,
    /// A checkbox for a parameter of the query.
    QuerySwitch,
}

/// One input of a form.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    /// The name in the form and in the JSON body.
    pub(super) name: &'static str,
    /// Empty for a value that comes from the link to the form and is not shown.
    pub(super) label: &'static str,
    pub(super) kind: Kind,
    /// The type of a setting, which parses it like a flag or a file.
    pub(super) ty: Option<Type>,
    /// The flag of `storctl`. Empty if the command template has the value.
    pub(super) flag: &'static str,
    pub(super) is_required: bool,
    /// An example, or the default.
    pub(super) hint: &'static str,
    /// In an edit form, the path of the current value, such as `limits/iops`.
    pub(super) path: &'static str,
    /// The JSON value that resets the setting when the user empties the field.
    pub(super) reset: Option<&'static str>,
    /// The arguments of `storctl` for that, unless they are the flag with that value.
    pub(super) reset_flag: Option<&'static str>,
}

pub(super) const fn optional(
    name: &'static str,
    label: &'static str,
    kind: Kind,
    flag: &'static str,
    hint: &'static str,
) -> Field {
    Field {
        name,
        label,
        kind,
        flag,
        ty: None,
        is_required: false,
        hint,
        path: name,
        reset: None,
        reset_flag: None,
    }
}

pub(super) const fn required(
    name: &'static str,
    label: &'static str,
    kind: Kind,
    flag: &'static str,
    hint: &'static str,
) -> Field {
    Field {
        is_required: true,
        ..optional(name, label, kind, flag, hint)
    }
}

const CRON_EXAMPLES: &[(&str, &str)] = &[
    ("0 * * * *", "Every hour"),
    ("0 */6 * * *", "Every 6 hours"),
    ("0 2 * * *", "Every day at 02:00"),
    ("0 2 * * 0", "Every Sunday at 02:00"),
    ("0 2 1 * *", "On the first of each month at 02:00"),
];

/// The field for a setting that the cluster stores.
pub(super) const fn setting(of: settings::Kind, name: &str) -> Field {
    of_setting(of.setting(name))
}

/// The given fields, and then the settings that a clone or a restored volume can be given.
macro_rules! with_placement {
    ($($field:expr),+ $(,)?) => {
        &[
            $($field,)+
            setting(Volume, "class"),
            setting(Volume, "replicas"),
            setting(Volume, "min_in_sync"),
            setting(Volume, "pool"),
            setting(Volume, "tags"),
            setting(Volume, "spread"),
            setting(Volume, "together"),
        ]
    };
}
pub(super) use with_placement;

/// Whether the form that creates an object has the setting.
const fn is_in_form(setting: &Setting) -> bool {
    !setting.label.is_empty() && !matches!(setting.rule, Rule::Later)
}

/// The length of [`form`].
pub(super) const fn form_len(of: settings::Kind) -> usize {
    let (mut rest, mut count) = (of.settings(), 0);
    while let [setting, others @ ..] = rest {
        (rest, count) = (others, count + is_in_form(setting) as usize);
    }
    count
}

/// The fields that create an object: its name, and then its settings.
pub(super) const fn form<const N: usize>(of: settings::Kind) -> [Field; N] {
    let mut fields = [fixed("", Kind::Text); N];
    let (mut rest, mut free): (_, &mut [Field]) = (of.settings(), &mut fields);
    while let [setting, others @ ..] = rest {
        if is_in_form(setting)
            && let [field, after @ ..] = free
        {
            *field = of_setting(setting);
            free = after;
        }
        rest = others;
    }
    fields
}

const fn of_setting(setting: &Setting) -> Field {
    let kind = match setting.ty {
        Type::Text if let Some(list) = setting.refers_to => match list {
            settings::Kind::Class => Kind::NameFrom("classes_list"),
            settings::Kind::Remote => Kind::NameFrom("remotes_list"),
            settings::Kind::Tenant => Kind::NameFrom("tenants_list"),
            settings::Kind::Volume => Kind::VolumeName,
            _ => Kind::Text,
        },
        Type::Checked(_) if setting.name.eq_ignore_ascii_case("pool") => Kind::NameFrom("pools_list"),
        Type::Checked(_) if setting.name.eq_ignore_ascii_case("cron") => Kind::Suggested(CRON_EXAMPLES),
        Type::Text | Type::Checked(_) => Kind::Text,
        Type::Choice(words) => Kind::OneOf(words),
        Type::Flag => Kind::Switch,
        Type::Switch => Kind::OneOf(&["on", "off"]),
        Type::Count(..) | Type::Days | Type::SectorSize | Type::Millis => Kind::Number,
        Type::KeepDeleted => Kind::Duration,
        Type::Factor => Kind::Factor,
        Type::Size | Type::VolumeSize => Kind::Size,
        Type::Rate => Kind::Rate,
        Type::Set(_) => Kind::List,
        Type::Properties => Kind::Properties,
    };
    let is_required = matches!(setting.omitted, Omitted::Error);
    let can_be_empty = !is_required && !matches!(setting.ty, Type::Flag);
    Field {
        is_required,
        ty: Some(setting.ty),
        path: setting.path,
        reset: if can_be_empty {
            Some(setting.default_json())
        } else {
            None
        },
        reset_flag: setting.reset_flag,
        ..optional(
            setting.request_key(),
            setting.label,
            kind,
            setting.flag,
            setting.hint,
        )
    }
}

pub(super) const fn fixed(name: &'static str, kind: Kind) -> Field {
    required(name, "", kind, "", "")
}

/// Quotes a word for a POSIX shell.
pub(super) fn quote(word: &str) -> String {
    // Only a NUL fails, and that is escaped like every control character.
    let word = stor_input::text::printable(word);
    shlex::try_quote(&word).unwrap_or_default().into_owned()
}

/// A value in a command. A missing one is shown as its name in capitals.
pub(super) fn word(name: &str, value: &str) -> String {
    match value {
        "" => name.trim_end_matches("_bytes").to_uppercase(),
        value => quote(value),
    }
}

pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The properties that turn the lines `old` into `new`. An empty value removes one.
fn property_changes(old: &str, new: &str) -> Result<BTreeMap<String, String>, String> {
    let is_in = |text: &str, line: &str| text.lines().any(|one| one.trim() == line.trim());
    let mut pairs = Vec::new();
    for line in new
        .lines()
        .filter(|line| !line.trim().is_empty() && !is_in(old, line))
    {
        pairs.extend(property::parse_list(line).map_err(|error| error.to_string())?);
    }
    let mut changes = property::to_map(pairs).map_err(|error| error.to_string())?;
    let removed = old.lines().filter(|line| !is_in(new, line));
    for (key, _) in removed.filter_map(|line| line.split_once('=')) {
        changes.entry(key.to_owned()).or_default();
    }
    Ok(changes)
}

impl Field {
    pub(super) const fn at(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    /// The field of a form that changes only this setting.
    pub(super) const fn alone(self, hint: &'static str) -> Self {
        Self {
            is_required: true,
            hint,
            ..self
        }
    }

    pub(super) const fn entered_as(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    pub(super) const fn reset_to(self, json: &'static str) -> Self {
        Self {
            reset: Some(json),
            ..self
        }
    }

    pub(super) const fn reset_by(self, json: &'static str, arguments: &'static str) -> Self {
        Self {
            reset_flag: Some(arguments),
            ..self.reset_to(json)
        }
    }

    /// The name of the hidden parameter with the value that an edit form started with.
    pub(super) fn original(&self) -> String {
        format!("was.{}", self.name)
    }

    /// The names of the parameters which say that a secret was entered before, and that it is now left out on purpose.
    pub(super) fn secret_markers(&self) -> [String; 2] {
        ["entered", "omitted"].map(|marker| format!("{marker}.{}", self.name))
    }

    pub(super) fn is_changed(&self, params: &Params) -> bool {
        params
            .get(self.name)
            .lines()
            .ne(params.get(&self.original()).lines())
    }

    pub(super) fn is_in_query(&self) -> bool {
        matches!(self.kind, Kind::Query | Kind::QuerySwitch)
    }

    /// The value to send, if there is one.
    pub(super) fn value(&self, params: &Params) -> Result<Option<Value>, String> {
        let text = match self.kind {
            Kind::Secret | Kind::Repeat(_) => params.exact(self.name),
            _ => params.get(self.name),
        };
        let original = params.get(&self.original());
        match (text, self.kind) {
            (_, Kind::Repeat(other)) if text != params.exact(other) => {
                Err("the two entries differ".to_owned())
            }
            ("", _) if self.is_required => Err("a value is required".to_owned()),
            ("", Kind::Secret)
                if self.secret_markers().map(|name| params.get(&name).is_empty()) == [false, true] =>
            {
                Err("enter it again, or tick “Leave it empty this time”".to_owned())
            }
            (_, Kind::Repeat(_)) => Ok(None),
            _ if !self.is_changed(params) => Ok(None),
            ("", kind) if !matches!(kind, Kind::PropertyLines) => {
                let json = self.reset.ok_or("this setting cannot be empty")?;
                serde_json::from_str(json)
                    .map(Some)
                    .map_err(|error| error.to_string())
            }
            _ => self.parse(text, original).map(Some),
        }
    }

    /// The arguments of `storctl`.
    pub(super) fn arguments(&self, params: &Params) -> Vec<String> {
        let (text, flag) = (params.get(self.name), self.flag);
        let argument = match (text, self.kind) {
            (_, Kind::Names) => return items(text).map(quote).collect(),
            _ if flag.is_empty() || !(self.is_required || self.is_changed(params)) => return Vec::new(),
            (_, Kind::PropertyLines) => {
                let changes = property_changes(params.get(&self.original()), text).unwrap_or_default();
                let pairs = changes
                    .iter()
                    .map(|(key, value)| format!("{key}={}", value.replace(',', r"\,")));
                return pairs.map(|pair| format!("{flag} {}", quote(&pair))).collect();
            }
            ("", _) if !self.is_required => match (self.reset_flag, self.reset) {
                (Some(arguments), _) => arguments.to_owned(),
                (None, Some(r#""""# | "null")) => format!("{flag} ''"),
                (None, Some(json)) => format!("{flag} {}", json.trim_matches('"')),
                (None, None) => String::new(),
            },
            ("no", Kind::YesNo) => format!("--no-{}", flag.trim_start_matches('-')),
            (_, Kind::Switch | Kind::QuerySwitch | Kind::YesNo) => flag.to_owned(),
            (_, Kind::Secret | Kind::Pem) => format!("{flag} FILE"),
            _ => format!("{flag} {}", word(self.name, text)),
        };
        vec![argument]
    }

    fn parse(&self, text: &str, original: &str) -> Result<Value, String> {
        if let Some(ty) = self
            .ty
            .filter(|ty| !matches!(ty, Type::Flag | Type::Set(_) | Type::Properties))
        {
            return ty.parse(text).map_err(|error| error.to_string());
        }
        let bytes = |text: &str| size::parse(text).map_err(|error| error.to_string());
        Ok(match self.kind {
            Kind::Text
            | Kind::OneOf(_)
            | Kind::NameFrom(_)
            | Kind::Suggested(_)
            | Kind::VolumeName
            | Kind::Secret
            | Kind::Repeat(_)
            | Kind::Pem
            | Kind::Query => text.into(),
            Kind::Rate => size::parse_rate(text).map_err(|error| error.to_string())?.into(),
            // An increase counts from the size that the form showed, so submitting it twice adds it once.
            Kind::Size => match text
                .strip_prefix('+')
                .filter(|_| self.name == "size_bytes" && !original.is_empty())
            {
                Some(increase) => bytes(original)?.saturating_add(bytes(increase)?).into(),
                None => bytes(text)?.into(),
            },
            Kind::Factor => Value::Number(text.parse().map_err(|_| format!("{text:?} is not a number"))?),
            Kind::QuerySwitch => "true".into(),
            Kind::PropertyLines => property_changes(original, text)?.into_iter().collect(),
            Kind::Number => text
                .parse::<u32>()
                .map_err(|_| format!("{text:?} is not a whole number, or is too large"))?
                .into(),
            Kind::List | Kind::Names => items(text).collect(),
            Kind::Duration if text != "0" && !text.contains(char::is_alphabetic) => {
                return Err("add a unit, as in 30m or 24h".to_owned());
            }
            Kind::Duration => stor_input::duration::seconds(text)
                .map_err(|error| error.to_string())?
                .into(),
            Kind::YesNo if ["yes", "no"].contains(&text) => (text == "yes").into(),
            Kind::YesNo => return Err("choose yes or no".to_owned()),
            Kind::Switch => true.into(),
            Kind::Properties => {
                let pairs = property::parse_list(text).and_then(property::to_map);
                pairs.map_err(|error| error.to_string())?.into_iter().collect()
            }
        })
    }
}
