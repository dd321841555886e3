//! The description of an action: its form, its API request and its `storctl` command.
//!
//! One list of fields produces all three, so the command that a page shows is what its button does.

use axum::http::Method;
use serde_json::{Map, Value};
use stor_api::calls::Call;
use stor_input::property;

use super::field::{Field, Kind, word};
use crate::api::{self, encode};
use crate::params::Params;

/// What the user sees after an action has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Then {
    /// The action's page.
    Return,
    /// Another page, because the action's page no longer exists or did not before.
    Open(&'static str),
    /// The token in the response.
    ShowToken,
    /// The commands that set up the new node.
    ShowNodeSetup,
    /// The secrets in the response.
    ShowTargetSecrets,
    /// The manifests of the volume in the response, or else its page.
    ShowClaim,
    /// The warnings and the manifests in the response, or else the action's page.
    ShowWarnings,
    /// The signing secret of the new webhook, if the console has generated it.
    ShowWebhookSecret,
    /// The action's page, or why the test message was not delivered.
    CheckDelivery,
}

/// An action. In its texts, `{name}` stands for the parameter of that name.
#[derive(Debug)]
pub(super) struct Action {
    pub(super) id: &'static str,
    /// The text of its buttons.
    pub(super) label: &'static str,
    pub(super) title: &'static str,
    pub(super) description: &'static str,
    /// The ID of the API operation. It also decides who is offered the action.
    pub(super) operation: &'static str,
    /// The names by which the operation finds its object, if they are not the parameters in its path.
    pub(super) names: &'static [&'static str],
    /// Whether the request sets `force`.
    pub(super) is_forced: bool,
    pub(super) command: &'static str,
    pub(super) fields: &'static [Field],
    /// For an edit form, the operation that reads the current values.
    pub(super) current: &'static str,
    /// Whether the request resets the fields that it omits.
    pub(super) replaces_all: bool,
    /// Turns the object of the fields into the body, where they differ.
    pub(super) body: fn(Value) -> Value,
    /// For an action that always needs a confirmation, the name that the user must type. Any other needs one if its
    /// plan has a consequence.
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
    names: &[],
    is_forced: false,
    command: "",
    fields: &[],
    current: "",
    replaces_all: false,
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

impl Action {
    /// Whether every required field has a value.
    pub(super) fn is_complete(&self, params: &Params) -> bool {
        self.fields
            .iter()
            .all(|field| !field.is_required || !params.get(field.name).is_empty())
    }

    /// Whether this is an edit form in which the user has changed nothing.
    pub(super) fn is_untouched(&self, params: &Params) -> bool {
        !self.current.is_empty() && !self.fields.iter().any(|field| field.is_changed(params))
    }

    /// Whether the request changes nothing, and so has no plan.
    pub(super) fn only_reads(&self) -> bool {
        self.call_to(self.operation, &Params::default())
            .is_ok_and(|call| call.method == Method::GET)
    }

    pub(super) fn has_secrets(&self) -> bool {
        self.fields.iter().any(|field| matches!(field.kind, Kind::Secret))
    }

    fn call_to(&self, operation: &str, params: &Params) -> api::Result<Call<()>> {
        let mut names = self.names.iter();
        api::operation(operation, |variable| {
            fill_text(names.next().unwrap_or(&variable), params)
        })
    }

    /// The call that reads the object of an edit form.
    pub(super) fn read_current(&self, params: &Params) -> api::Result<Call<Value>> {
        self.call_to(self.current, params).map(Call::returning)
    }

    /// The call that the filled form makes.
    pub(super) fn call(&self, params: &Params) -> api::Result<Call<()>> {
        let mut object = Map::new();
        let mut call = self
            .call_to(self.operation, params)?
            .optional("force", self.is_forced.then_some("true"));
        for field in self.fields {
            let label = if field.label.is_empty() {
                field.name
            } else {
                field.label
            };
            let invalid = |reason| api::problem(400, format!("{label}: {reason}"));
            match field.value(params).map_err(invalid)? {
                Some(Value::String(text)) if field.is_in_query() => call = call.query(field.name, &text),
                // The controller parses the properties of these objects again.
                Some(Value::Object(parsed))
                    if ["nodes_", "schedules_"]
                        .iter()
                        .any(|kind| self.operation.starts_with(kind)) =>
                {
                    let parsed = serde_json::from_value(parsed.into()).unwrap_or_default();
                    object.insert(
                        field.name.to_owned(),
                        property::escape(parsed).into_iter().collect(),
                    );
                }
                Some(value) => drop(object.insert(field.name.to_owned(), value)),
                None => {}
            }
        }
        if call.method == Method::PATCH || self.fields.iter().any(|field| !field.is_in_query()) {
            call = call.body(&(self.body)(object.into()));
        }
        Ok(call)
    }

    /// The equivalent `storctl` command.
    pub(super) fn command(&self, params: &Params) -> String {
        let mut line = format!("storctl {}", fill_with(self.command, params, word));
        let arguments = self.fields.iter().flat_map(|field| field.arguments(params));
        for argument in arguments.filter(|argument| !argument.is_empty()) {
            line.extend([" ", &argument]);
        }
        line
    }
}
