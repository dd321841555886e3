//! Paths such as `replicas.pool` into the JSON form of an object, for filters, sorting and `storctl wait`.

use serde_json::Value;

/// Returns the values at `path`: one for each item of an array on the way, and `Null` for an absent field.
pub fn values<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    if let Value::Array(items) = value {
        return items.iter().flat_map(|item| values(item, path)).collect();
    }
    if path.is_empty() {
        return vec![value];
    }
    // The key of a property may contain dots.
    let split = path.split_once('.').filter(|_| value.get(path).is_none());
    let (field, rest) = split.unwrap_or((path, ""));
    value
        .get(field)
        .map_or_else(|| vec![&Value::Null], |inner| values(inner, rest))
}
