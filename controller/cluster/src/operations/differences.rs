//! The steps of a plan that changes settings: each names one setting, with its old and its new value.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use stor_api::size;

/// The steps that turn the settings `old` of `object` into `new`. Both must be without secrets.
pub fn differences(object: &str, old: &impl Serialize, new: &impl Serialize) -> Vec<String> {
    let [old, new] = [serde_json::to_value(old), serde_json::to_value(new)].map(|value| {
        let mut settings = BTreeMap::new();
        flatten("", &value.unwrap_or_default(), &mut settings);
        settings
    });
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let step = |key: &String| {
        let [from, to] = [&old, &new].map(|settings| settings.get(key).map_or("unset", String::as_str));
        let words = key.replace('_', " ");
        (from != to).then(|| format!("change {words} from {from} to {to} in {object}"))
    };
    keys.into_iter().filter_map(step).collect()
}

/// Adds the values that are set, as text. The names of nested settings are joined with spaces.
fn flatten(key: &str, value: &Value, settings: &mut BTreeMap<String, String>) {
    let text = match value {
        Value::Object(members) => {
            for (name, member) in members {
                flatten(format!("{key} {name}").trim_start(), member, settings);
            }
            return;
        }
        Value::Null => return,
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let text = |item: &Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
            items.iter().map(text).collect::<Vec<_>>().join(",")
        }
        _ if let Some(bytes) = value.as_u64().filter(|_| key.contains("bytes")) => size::format(bytes),
        _ => value.to_string(),
    };
    if !text.is_empty() {
        settings.insert(key.to_owned(), text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_changed_settings_are_named() {
        let old = json!({"name": "a", "quota_bytes": 1 << 30, "pools": ["x", "y"], "ceiling": {}});
        let new = json!({"name": "a", "quota_bytes": null, "pools": [], "ceiling": {"iops": 5}});
        assert_eq!(
            differences("tenant a", &old, &new),
            [
                "change ceiling iops from unset to 5 in tenant a",
                "change pools from x,y to unset in tenant a",
                "change quota bytes from 1.0 GiB to unset in tenant a",
            ]
        );
    }
}
