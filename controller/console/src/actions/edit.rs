//! Edit forms, which start with an object's current values.
//!
//! A form carries the values that it started with, and only the fields that differ are changed. What someone else
//! has changed in another field meanwhile therefore stays.

use serde_json::Value;
use stor_api::calls::Call;
use stor_client::settings::exact_size;
use stor_input::duration;

use super::definition::Action;
use super::field::{Field, Kind};
use crate::api;
use crate::params::Params;
use crate::session::Session;

/// The parameters of a newly opened form. A value in the link counts as a change.
pub(super) async fn prefill(session: &Session, action: &Action) -> api::Result<Params> {
    let mut params = session.query.clone();
    if !action.current.is_empty() {
        let object = session.api.send(action.read_current(&params)?).await?;
        for field in action.fields {
            let text = current_text(field, &object);
            params.set(&field.original(), &text);
            if params.get(field.name).is_empty() {
                params.set(field.name, &text);
            }
        }
    }
    Ok(params)
}

/// The call of a filled form. If it replaces all fields, the unchanged ones are read again.
pub(super) async fn call(session: &Session, action: &Action, params: &Params) -> api::Result<Call<()>> {
    let mut params = params.clone();
    if action.replaces_all {
        let object = session.api.send(action.read_current(&params)?).await?;
        for field in action.fields {
            if !field.is_changed(&params) {
                params.set(field.name, &current_text(field, &object));
            }
            params.set(&field.original(), "");
        }
    }
    action.call(&params)
}

/// The field's value in `object`, as a user would type it.
fn current_text(field: &Field, object: &Value) -> String {
    let value = field
        .path
        .split('/')
        .try_fold(object, |value, key| value.get(key));
    match (value.unwrap_or(&Value::Null), field.kind) {
        (Value::Bool(true), _) => "yes".to_owned(),
        (Value::Bool(false), _) | (_, Kind::YesNo) => "no".to_owned(),
        (Value::Null, _) | (_, Kind::Secret) => String::new(),
        (Value::String(text), _) => text.clone(),
        (Value::Number(bytes), Kind::Size | Kind::Rate) => exact_size(bytes.as_u64().unwrap_or_default()),
        (Value::Number(seconds), Kind::Duration) => duration::exact(seconds.as_u64().unwrap_or_default()),
        (Value::Number(number), _) => number.to_string(),
        // The API lists a volume's replicas. One that is being moved is listed twice.
        (Value::Array(replicas), Kind::Number) => {
            let stays = |one: &&Value| {
                one.get("leaving") != Some(&Value::Bool(true))
                    && !replicas
                        .iter()
                        .any(|other| other.get("replaces") == one.get("id"))
            };
            replicas.iter().filter(stays).count().to_string()
        }
        (Value::Array(items), _) => items
            .iter()
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(","),
        (Value::Object(properties), kind) => {
            let pairs = properties.iter().map(|(key, value)| {
                format!("{key}={}", value.as_str().unwrap_or_default().replace(',', r"\,"))
            });
            let separator = if matches!(kind, Kind::PropertyLines) {
                "\n"
            } else {
                ","
            };
            pairs.collect::<Vec<_>>().join(separator)
        }
    }
}

#[cfg(test)]
mod tests {
    use stor_api::size;

    use super::*;

    #[test]
    fn a_size_is_shown_without_rounding() {
        assert_eq!(exact_size(3 << 29), "1536Mi");
        for bytes in [0, 1, 1_000_000, 4096, (5 << 40) + 4096, 1 << 50] {
            assert_eq!(size::parse(&exact_size(bytes)).unwrap(), bytes);
            assert_eq!(size::parse_rate(&exact_size(bytes)).unwrap(), bytes);
        }
    }
}
