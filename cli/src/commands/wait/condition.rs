//! The conditions of `storctl wait`.
//!
//! They are checked against the controller's OpenAPI document, so a typing error fails at once. The object itself
//! cannot tell: it omits the fields that are not set, and shows only its current state.

use serde_json::Value;
use stor_api::size;

use crate::error::{Exit, Failure};
use crate::output::field::values;

/// Bounds the recursion through a schema that refers to itself.
const MAX_SCHEMA_DEPTH: usize = 8;

/// A field and the value that it must have.
#[derive(Debug)]
pub(super) struct Condition {
    path: String,
    /// `Null` stands for an absent or empty field.
    expected: Value,
}

impl Condition {
    /// Converts `FIELD=VALUE` for objects of the schema `name` in the OpenAPI document `api`.
    pub(super) fn new(text: &str, api: &Value, name: &str) -> Result<Self, Failure> {
        let schema = api
            .pointer(&format!("/components/schemas/{name}"))
            .ok_or_else(|| Failure::failed(format!("the OpenAPI document has no schema {name}")))?;
        let (path, value) = text.split_once('=').unwrap_or((text, ""));
        let (path, value) = (path.trim(), value.trim());
        let usage = |title: String, help: String| Failure::new(Exit::Usage, title).help(help);
        let parts =
            field_schema(api, schema, path).map_err(|help| usage(format!("unknown field {path:?}"), help))?;
        let expected =
            typed(&parts, value).map_err(|help| usage(format!("{path} is never {value:?}"), help))?;
        Ok(Self {
            path: path.to_owned(),
            expected,
        })
    }

    /// Returns the actual `FIELD=VALUE` unless the condition holds. In a list, it must hold for every item.
    pub(super) fn mismatch(&self, object: &Value) -> Option<String> {
        let found = values(object, &self.path);
        let actual = match found.iter().find(|actual| !self.accepts(actual)) {
            None if !found.is_empty() || self.expected.is_null() => return None,
            None | Some(Value::Null) => return Some(format!("no {}", self.path)),
            Some(Value::Object(_)) => return Some(self.path.clone()),
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        };
        Some(format!("{}={actual}", self.path))
    }

    fn accepts(&self, actual: &Value) -> bool {
        match (&self.expected, actual) {
            // The API omits many fields while they are false or zero.
            (Value::Bool(expected), Value::Null) => !expected,
            (Value::Number(expected), Value::Null) => expected.as_u64() == Some(0),
            (Value::Null, Value::String(text)) => text.is_empty(),
            (Value::Null, Value::Object(fields)) => fields.is_empty(),
            (expected, actual) => expected == actual,
        }
    }
}

/// Returns `schema` and the schemas that it is composed of. A list stands for its items.
fn parts<'a>(api: &'a Value, schema: &'a Value, depth: usize) -> Vec<&'a Value> {
    let mut all = vec![schema];
    if depth < MAX_SCHEMA_DEPTH {
        let target = schema
            .get("$ref")
            .and_then(|to| api.pointer(to.as_str()?.strip_prefix('#')?));
        let inner = ["allOf", "oneOf", "items"]
            .into_iter()
            .flat_map(|key| values(schema, key));
        for one in inner.chain(target).filter(|one| one.is_object()) {
            all.extend(parts(api, one, depth + 1));
        }
    }
    all
}

/// Returns the parts of the schema of the field at `path`, or a help line.
fn field_schema<'a>(api: &'a Value, schema: &'a Value, path: &str) -> Result<Vec<&'a Value>, String> {
    let (name, rest) = path
        .split_once('.')
        .map_or((path, None), |(name, rest)| (name, Some(rest)));
    let mut known = Vec::new();
    for part in parts(api, schema, 0) {
        if let Some(entry) = part.get("additionalProperties").filter(|one| one.is_object()) {
            return Ok(parts(api, entry, 0));
        }
        for (key, field) in part
            .get("properties")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
        {
            match rest {
                _ if key != name => known.push(key.as_str()),
                Some(rest) => return field_schema(api, field, rest),
                None => return Ok(parts(api, field, 0)),
            }
        }
    }
    if known.is_empty() {
        return Err(format!("leave out .{path}"));
    }
    known.sort_unstable();
    Err(format!("instead of {name:?}, use one of: {}", known.join(", ")))
}

/// Converts `text` to a value that the schema allows, or returns a help line.
fn typed(parts: &[&Value], text: &str) -> Result<Value, String> {
    let words = |key: &str| -> Vec<&str> {
        parts
            .iter()
            .flat_map(|part| values(part, key))
            .filter_map(Value::as_str)
            .collect()
    };
    let (types, variants) = (words("type"), words("enum"));
    let has = |name: &str| types.contains(&name);
    if text.is_empty() && (has("null") || variants.is_empty() && (has("string") || has("object"))) {
        Ok(Value::Null)
    } else if !variants.is_empty() {
        let plain = |word: &str| {
            word.to_ascii_lowercase()
                .replace("health_", "")
                .replace([' ', '_'], "-")
        };
        let found = variants.iter().find(|variant| plain(variant) == plain(text));
        found
            .map(|variant| Value::from(*variant))
            .ok_or_else(|| format!("use one of: {}", variants.join(", ")))
    } else if has("boolean") {
        text.parse()
            .map(Value::Bool)
            .map_err(|_| "use true or false".to_owned())
    } else if has("integer") {
        let number = text.parse::<u64>().or_else(|_| size::parse(text));
        number
            .map(Value::from)
            .map_err(|_| "use a whole number, or a size such as 10Gi".to_owned())
    } else if has("number") {
        let number = text.parse().ok().and_then(serde_json::Number::from_f64);
        number.map(Value::Number).ok_or_else(|| "use a number".to_owned())
    } else if has("string") {
        Ok(text.into())
    } else {
        Err("name a field inside it, as in replicas.state".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn condition(text: &str) -> Result<Condition, Failure> {
        let state = json!({"$ref": "#/components/schemas/State"});
        let copy = json!({"type": "object", "properties": {"state": state}});
        let copies = json!({"type": "array", "items": copy});
        let api = json!({"components": {"schemas": {
            "State": {"type": "string", "enum": ["in-sync", "stale", "HEALTH_OK"]},
            "Volume": {"allOf": [copy, {"properties": {
                "replicas": copies, "attachments": copies,
                "size_bytes": {"type": "integer"}, "protected": {"type": "boolean"},
                "class": {"type": ["string", "null"]},
                "properties": {"type": "object", "additionalProperties": {"type": "string"}},
            }}]},
        }}});
        Condition::new(text, &api, "Volume")
    }

    #[test]
    fn values_are_compared_by_type() {
        let volume = json!({"state": "HEALTH_OK", "size_bytes": 1024, "properties": {"a.io/b": "c=d"},
            "replicas": [{"state": "in-sync"}, {"state": "stale"}], "attachments": []});
        for (text, expected) in [
            ("state=ok", None),
            ("size_bytes=1Ki", None),
            ("size_bytes=1K", Some("size_bytes=1024")),
            ("protected=false", None),
            ("protected=true", Some("no protected")),
            ("class=", None),
            ("properties.a.io/b=c=d", None),
            ("replicas.state=In_Sync", Some("replicas.state=stale")),
            ("replicas=", Some("replicas")),
            ("attachments=", None),
            ("attachments.state=stale", Some("no attachments.state")),
        ] {
            assert_eq!(
                condition(text).unwrap().mismatch(&volume).as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_condition_that_cannot_hold_is_refused() {
        for text in
            "stat=stale state=stal state= state.=stale state!=stale =x replicas=2 replicas.stat=stale \
                     size_bytes=big size_bytes= protected=maybe"
                .split(' ')
        {
            assert_eq!(condition(text).unwrap_err().exit, Exit::Usage, "{text}");
        }
    }
}
