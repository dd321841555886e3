//! The description of an action: its form, its API request and its `storctl` command.
//!
//! One list of fields produces all three, so the command that a page shows is what its button does.

use axum::http::Method;
use serde_json::{Map, Value};
use stor_api::calls::Call;
use stor_api::size;

use crate::api::{self, encode};
use crate::params::Params;

/// How a field is entered and converted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Text,
    Size,
    /// Bytes per second.
    Rate,
    Number,
    /// A duration, which is sent in seconds.
    Duration,
    /// Comma-separated values.
    List,
    /// A list that `storctl` takes as arguments.
    Names,
    Properties,
    /// A checkbox.
    Switch,
    /// A switch that can also be left unchanged.
    YesNo,
    /// One of these values.
    OneOf(&'static [&'static str]),
    /// The name of one of the objects that this API path lists.
    NameFrom(&'static str),
    /// A password field. No page contains its value, and `storctl` takes it from a file.
    Secret,
    /// A password field that must equal the field of this name. It is not sent.
    Repeat(&'static str),
    /// Certificates, which `storctl` takes from a file.
    Pem,
    /// A parameter of the request's query instead of its body.
    Query,
}

/// One input of a form.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    /// The name in the form and in the JSON body.
    pub(super) name: &'static str,
    /// Empty for a value that comes from the link to the form and is not shown.
    pub(super) label: &'static str,
    pub(super) kind: Kind,
    /// The flag of `storctl`. Empty if the command template has the value.
    pub(super) flag: &'static str,
    pub(super) is_required: bool,
    /// An example, or the default.
    pub(super) hint: &'static str,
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
        is_required: false,
        hint,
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
        name,
        label,
        kind,
        flag,
        is_required: true,
        hint,
    }
}

pub(super) const fn fixed(name: &'static str, kind: Kind) -> Field {
    required(name, "", kind, "", "")
}

/// What the user sees after an action has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Then {
    /// The action's page.
    Return,
    /// Another page, because the action's page no longer exists or did not before.
    Open(&'static str),
    /// The token in the response.
    ShowToken,
    /// The command that starts the new node's satellite.
    ShowSatelliteCommand,
}

/// An action. In its texts, `{name}` stands for the parameter of that name.
#[derive(Debug)]
pub(super) struct Action {
    pub(super) id: &'static str,
    /// The text of its buttons.
    pub(super) label: &'static str,
    pub(super) title: &'static str,
    pub(super) description: &'static str,
    /// The API operation, which decides who is offered the action.
    pub(super) operation: &'static str,
    /// The method and the path below `/api/v1`.
    pub(super) request: &'static str,
    pub(super) command: &'static str,
    pub(super) fields: &'static [Field],
    /// Turns the object of the fields into the body, where they differ.
    pub(super) body: fn(Value) -> Value,
    /// For a destructive action, the name that the user must type.
    pub(super) confirm: Option<&'static str>,
    /// The page from which the action is reached.
    pub(super) page: &'static str,
    pub(super) then: Then,
}

/// The values that most actions share.
pub(super) const DEFAULTS: Action = Action {
    id: "",
    label: "",
    title: "",
    description: "",
    operation: "",
    request: "",
    command: "",
    fields: &[],
    body: std::convert::identity,
    confirm: None,
    page: "",
    then: Then::Return,
};

/// Replaces each `{name}` in `template` by `convert(name, value)`.
fn fill_with(template: &str, params: &Params, convert: impl Fn(&str, &str) -> String) -> String {
    let mut parts = template.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for (name, rest) in parts.filter_map(|part| part.split_once('}')) {
        text.extend([&convert(name, params.get(name)), rest]);
    }
    text
}

pub(super) fn fill_text(template: &str, params: &Params) -> String {
    fill_with(template, params, |_, value| value.to_owned())
}

pub(super) fn fill_path(template: &str, params: &Params) -> String {
    fill_with(template, params, |_, value| encode(value))
}

/// Quotes a word for a POSIX shell.
pub(super) fn quote(word: &str) -> String {
    if word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.,:/=@+".contains(c))
    {
        return word.to_owned();
    }
    format!("'{}'", stor_input::text::printable(word).replace('\'', r"'\''"))
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

impl Field {
    fn parse(&self, text: &str) -> Result<Value, String> {
        Ok(match self.kind {
            Kind::Text
            | Kind::OneOf(_)
            | Kind::NameFrom(_)
            | Kind::Secret
            | Kind::Repeat(_)
            | Kind::Pem
            | Kind::Query => text.into(),
            Kind::Rate => size::parse_rate(text).map_err(|error| error.to_string())?.into(),
            Kind::Size => size::parse(text).map_err(|error| error.to_string())?.into(),
            Kind::Number => text
                .parse::<u64>()
                .map_err(|_| format!("{text:?} is not a whole number"))?
                .into(),
            Kind::List | Kind::Names => items(text).collect(),
            Kind::Duration if !text.contains(char::is_alphabetic) => {
                return Err("add a unit, as in 30m or 24h".to_owned());
            }
            Kind::Duration => stor_input::duration::seconds(text)
                .map_err(|error| error.to_string())?
                .into(),
            Kind::YesNo if ["yes", "no"].contains(&text) => (text == "yes").into(),
            Kind::YesNo => return Err("choose yes or no".to_owned()),
            Kind::Switch => true.into(),
            Kind::Properties => {
                let pairs = stor_input::property::parse_list(text).and_then(stor_input::property::to_map);
                pairs.map_err(|error| error.to_string())?.into_iter().collect()
            }
        })
    }
}

impl Action {
    /// Whether every required field has a value.
    pub(super) fn is_complete(&self, params: &Params) -> bool {
        self.fields
            .iter()
            .all(|field| !field.is_required || !params.get(field.name).is_empty())
    }

    pub(super) fn has_secrets(&self) -> bool {
        self.fields.iter().any(|field| matches!(field.kind, Kind::Secret))
    }

    /// The method, path and body of the API request.
    pub(super) fn request(&self, params: &Params) -> api::Result<(Method, String, Option<Value>)> {
        let (mut object, mut query) = (Map::new(), Vec::new());
        for field in self.fields {
            let invalid = |reason: &str| {
                api::problem(
                    400,
                    format!(
                        "{}: {reason}",
                        if field.label.is_empty() {
                            field.name
                        } else {
                            field.label
                        }
                    ),
                )
            };
            let text = match field.kind {
                Kind::Secret | Kind::Repeat(_) => params.exact(field.name),
                _ => params.get(field.name),
            };
            match (text, field.kind) {
                (_, Kind::Repeat(other)) if text != params.exact(other) => {
                    return Err(invalid("the two entries differ"));
                }
                ("", _) if field.is_required => return Err(invalid("a value is required")),
                ("", _) | (_, Kind::Repeat(_)) => {}
                (_, Kind::Query) => query.push(format!("{}={}", field.name, encode(text))),
                _ => drop(object.insert(
                    field.name.to_owned(),
                    field.parse(text).map_err(|reason| invalid(&reason))?,
                )),
            }
        }
        let (method, path) = self.request.split_once(' ').unwrap_or_default();
        let mut path = fill_path(path, params);
        if !query.is_empty() {
            path.extend(["?", &query.join("&")]);
        }
        let has_body =
            method == "PATCH" || self.fields.iter().any(|field| !matches!(field.kind, Kind::Query));
        let body = has_body.then(|| (self.body)(object.into()));
        Ok((method.parse().unwrap_or_default(), path, body))
    }

    /// The call that the filled form makes.
    pub(super) fn call(&self, params: &Params) -> api::Result<Call<()>> {
        let (method, path, body) = self.request(params)?;
        Ok(body.iter().fold(Call::to_path(method, &path), Call::body))
    }

    /// The equivalent `storctl` command. A missing value is shown as its name in capitals.
    pub(super) fn command(&self, params: &Params) -> String {
        let word = |name: &str, value: &str| match value {
            "" => name.trim_end_matches("_bytes").to_uppercase(),
            value => quote(value),
        };
        let mut line = format!("storctl {}", fill_with(self.command, params, word));
        for field in self.fields {
            match (params.get(field.name), field.kind) {
                (names, Kind::Names) => line.extend(items(names).map(|name| format!(" {}", quote(name)))),
                _ if field.flag.is_empty() => {}
                ("", _) if !field.is_required => {}
                ("no", Kind::YesNo) => line.extend([" --no-", field.flag.trim_start_matches('-')]),
                (_, Kind::Switch | Kind::YesNo) => line.extend([" ", field.flag]),
                (_, Kind::Secret | Kind::Pem) => line.extend([" ", field.flag, " FILE"]),
                (value, _) => line.extend([" ", field.flag, " ", &word(field.name, value)]),
            }
        }
        line
    }
}
