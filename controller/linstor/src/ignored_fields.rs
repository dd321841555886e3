//! Detection of the fields of a request that its type does not have.
//!
//! A field is ignored if the type accepts a body that has nothing but an invalid value in its place. That needs no
//! list of LINSTOR's fields, and works with `#[serde(flatten)]`, which hides unknown fields from a deserializer.

use serde_json::{Value, json};

use crate::reply::MAX_WARNINGS;

/// Fields that identify the object. Clients repeat them from the path.
const IDENTIFIERS: [&str; 4] = ["name", "node_name", "resource_name", "uuid"];

/// Returns the names of the ignored fields that ask for something. `accepts` parses a replacement for `value`.
pub(crate) fn find(value: &Value, accepts: &dyn Fn(Value) -> bool) -> Vec<String> {
    match value {
        Value::Array(items) => {
            let of_item = |item| find(item, &|probe| accepts(json!([probe])));
            items.iter().flat_map(of_item).take(MAX_WARNINGS).collect()
        }
        // Below an object with a required field, every probe would fail, and the search would not end at an
        // unknown field.
        Value::Object(fields) if accepts(json!({})) => {
            let of_field = |(name, field): (&String, &Value)| {
                let accepts = |probe: Value| accepts(json!({name: probe}));
                if is_default(field) || IDENTIFIERS.contains(&name.as_str()) {
                    Vec::new()
                // No field of any request is a list of fractions.
                } else if accepts(json!([0.5])) {
                    vec![name.clone()]
                } else {
                    find(field, &accepts)
                }
            };
            fields.iter().flat_map(of_field).take(MAX_WARNINGS).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether clients send this value for a setting that the user has not given.
fn is_default(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_default),
    }
}
