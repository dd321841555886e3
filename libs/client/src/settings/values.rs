//! The settings of one object, in one form for flags, files and the cluster.

use std::collections::BTreeMap;

use serde_json::Value;
use stor_api::calls::{Call, Method};
use stor_api::objects::{KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, SCHEDULE_PROPERTY};

use super::{Kind, Rule, Setting};

/// The settings of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Values {
    /// The kind of the object.
    pub kind: Kind,
    /// By the name of the setting. There is no entry for one whose value is kept.
    pub values: BTreeMap<&'static str, Value>,
}

impl Values {
    /// An object without any setting.
    pub fn new(kind: Kind) -> Self {
        let values = BTreeMap::new();
        Self { kind, values }
    }

    /// Extracts the settings from an object of the API.
    pub fn of(kind: Kind, item: &Value) -> Self {
        let mut object = Self::new(kind);
        let is_file_pool = at(item, "kind") == "file";
        for field in kind.settings().iter().filter(|field| field.rule != Rule::Local) {
            let mut value = match (kind, field.name) {
                (Kind::Pool, "dir") if !is_file_pool => Value::Null,
                (Kind::Pool, "lvm_thin") if !is_file_pool => at(item, "dir").clone(),
                (Kind::Volume, "size") if at(item, "growing_to_bytes").is_u64() => {
                    at(item, "growing_to_bytes").clone()
                }
                (Kind::Volume, "replicas") => replica_count(item).into(),
                (Kind::Volume, "checksums") if at(item, "checksums/state") == "off" => "off".into(),
                (Kind::Volume, "checksums") => "on".into(),
                _ => at(item, field.path).clone(),
            };
            match &mut value {
                Value::Null => value = field.default_value(),
                Value::Object(map) if field.name == "properties" => map.retain(|key, _| !is_internal(key)),
                Value::Array(items) => {
                    items.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                    items.dedup();
                }
                _ => {}
            }
            if matches!(
                (kind, field.name),
                (Kind::Node, "properties") | (Kind::Schedule, "selector")
            ) && let Ok(stored) = serde_json::from_value(value.clone())
            {
                value = serde_json::json!(stor_input::property::escape(stored));
            }
            object.values.insert(field.name, value);
        }
        object
    }

    /// The value of a field, or null.
    pub fn get(&self, field: &str) -> &Value {
        self.values.get(field).unwrap_or(&Value::Null)
    }

    /// A field that holds text, or an empty one.
    pub fn text(&self, field: &str) -> &str {
        self.get(field).as_str().unwrap_or_default()
    }

    /// A field that holds a number, or 0.
    pub fn number(&self, field: &str) -> u64 {
        self.get(field).as_u64().unwrap_or_default()
    }

    /// The items of a list, or a text that is not empty.
    pub fn texts(&self, field: &str) -> Vec<&str> {
        match self.get(field) {
            Value::Array(items) => items.iter().filter_map(Value::as_str).collect(),
            Value::String(text) if !text.is_empty() => vec![text],
            _ => Vec::new(),
        }
    }

    /// The value of one of the properties.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.get("properties").get(key)?.as_str()
    }

    /// Whether a field has a value other than its default.
    pub fn has(&self, name: &str) -> bool {
        // The backups of volumes are verified by default, so 0 is a choice.
        if name == "verify_every" && self.has("remote") && !self.has("catalogue") {
            return self.values.contains_key(name);
        }
        let is_default = |field: &Setting| field.name == name && field.default_value() == *self.get(name);
        self.values.contains_key(name) && !self.kind.settings().iter().any(is_default)
    }

    /// The name, or `POOL@NODE`.
    pub fn id(&self) -> String {
        match self.kind {
            Kind::Pool => format!("{}@{}", self.text("name"), self.text("node")),
            _ => self.text("name").to_owned(),
        }
    }

    /// The call that reads the object, for [`Self::of`].
    pub fn read(&self) -> Call<Value> {
        self.call(Method::GET, &[])
    }

    /// A call to the object, or to an `action` on it.
    pub(super) fn call(&self, method: Method, action: &[&str]) -> Call<Value> {
        let mut segments = vec![self.kind.section(), self.text("name")];
        if self.kind == Kind::Pool {
            segments.extend(["nodes", self.text("node")]);
        }
        segments.extend(action);
        Call::new(method, &segments).returning()
    }
}

/// The value at a path such as `limits/iops`, or null.
pub fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('/')
        .try_fold(value, |value, key| value.get(key))
        .unwrap_or(&Value::Null)
}

/// The number of replicas that remain when the running moves and removals have ended.
fn replica_count(volume: &Value) -> usize {
    let replicas = at(volume, "replicas").as_array().into_iter().flatten();
    let staying: Vec<_> = replicas
        .filter(|one| at(one, "leaving") != true && at(one, "state") != "deleting")
        .collect();
    let is_replaced = |old: &Value| staying.iter().any(|new| at(new, "replaces") == at(old, "id"));
    staying.iter().filter(|one| !is_replaced(one)).count()
}

/// The properties under `stor/` that users set.
const SETTINGS: [&str; 3] = [SCHEDULE_PROPERTY, LOCALITY_PROPERTY, KEEP_DELETED_PROPERTY];

/// Whether Stor's own programs maintain a property.
pub fn is_internal(key: &str) -> bool {
    (key.starts_with("stor/") || key.starts_with("kubernetes/")) && !SETTINGS.contains(&key)
}

/// The setting that a reserved key differs from only in case or punctuation.
pub fn misspelled_setting(key: &str) -> Option<&'static str> {
    let letters = |text: &str| text.to_lowercase().replace(['-', '_', '.'], "");
    SETTINGS
        .into_iter()
        .find(|setting| letters(setting) == letters(key))
}
