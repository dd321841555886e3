//! The settings of an object, in one form for files and for the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde_json::Value;
use stor_api::objects::{KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, SCHEDULE_PROPERTY};
use stor_input::settings::{Kind, Setting};

/// Objects by kind and [`Object::id`].
pub(super) type Objects = BTreeMap<(Kind, String), Object>;

/// An object in a file or in the cluster.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) kind: Kind,
    /// By field name. A file has no entry for an omitted field whose value is kept.
    pub(super) values: BTreeMap<&'static str, Value>,
    /// The file that declares the object.
    pub(super) file: PathBuf,
    /// The lines of the fields that the file gives.
    pub(super) lines: BTreeMap<&'static str, usize>,
    /// Why files do not manage this object of the cluster.
    pub(super) excluded: Option<&'static str>,
    /// Whether this pool or volume of the cluster has failed, or is still being created or resized.
    pub(super) is_unsettled: bool,
    /// The settings in which this volume of the cluster still has the earlier rules of its class.
    pub(super) outdated: Vec<String>,
}

impl Object {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            values: BTreeMap::new(),
            file: PathBuf::new(),
            lines: BTreeMap::new(),
            excluded: None,
            is_unsettled: false,
            outdated: Vec::new(),
        }
    }

    pub(super) fn get(&self, field: &str) -> &Value {
        self.values.get(field).unwrap_or(&Value::Null)
    }

    pub(super) fn text(&self, field: &str) -> &str {
        self.get(field).as_str().unwrap_or_default()
    }

    pub(super) fn number(&self, field: &str) -> u64 {
        self.get(field).as_u64().unwrap_or_default()
    }

    /// The items of a list, or a text that is not empty.
    pub(super) fn texts(&self, field: &str) -> Vec<&str> {
        match self.get(field) {
            Value::Array(items) => items.iter().filter_map(Value::as_str).collect(),
            Value::String(text) if !text.is_empty() => vec![text],
            _ => Vec::new(),
        }
    }

    pub(super) fn property(&self, key: &str) -> Option<&str> {
        self.get("properties").get(key)?.as_str()
    }

    /// Whether a field has a value other than its default.
    pub(super) fn has(&self, name: &str) -> bool {
        let is_default = |field: &Setting| field.name == name && field.default_value() == *self.get(name);
        self.values.contains_key(name) && !self.kind.settings().iter().any(is_default)
    }

    /// The name, or `POOL@NODE`.
    pub(super) fn id(&self) -> String {
        match self.kind {
            Kind::Pool => format!("{}@{}", self.text("name"), self.text("node")),
            _ => self.text("name").to_owned(),
        }
    }

    pub(super) fn key(&self) -> (Kind, String) {
        (self.kind, self.id())
    }

    /// The path in the API. The names of existing objects need no escaping.
    pub(super) fn path(&self) -> String {
        format!("/{}/{}", self.kind.section(), self.id().replace('@', "/nodes/"))
    }

    /// `FILE:LINE` of a field, or of the name if the file omits the field.
    pub(super) fn position(&self, field: &str) -> String {
        let line = self.lines.get(field).or_else(|| self.lines.get("name"));
        format!("{}:{}", self.file.display(), line.unwrap_or(&1))
    }

    /// An error message that points to a field.
    pub(super) fn error(&self, field: &str, problem: &str) -> String {
        format!("{}: {self}: {problem}", self.position(field))
    }

    /// The objects that this one needs: the field, the kind and the name.
    pub(super) fn references(&self) -> Vec<(&'static str, Kind, &str)> {
        let mut found = Vec::new();
        for field in self.kind.settings() {
            if let Some(kind) = field.refers_to {
                found.extend(
                    self.texts(field.name)
                        .into_iter()
                        .map(|name| (field.name, kind, name)),
                );
            }
        }
        found.extend(
            self.property(SCHEDULE_PROPERTY)
                .map(|name| ("properties", Kind::Schedule, name)),
        );
        found
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:.260}", self.kind.noun(), self.id())
    }
}

pub(super) fn find<'a>(objects: &'a Objects, kind: Kind, id: &str) -> Option<&'a Object> {
    objects.get(&(kind, id.to_owned()))
}

pub(super) fn all(objects: &Objects, kind: Kind) -> impl Iterator<Item = &Object> {
    let rest = objects.range((kind, String::new())..).map(|(_, object)| object);
    rest.take_while(move |object| object.kind == kind)
}

/// The value that a new volume gets if it omits a field that classes also have.
pub(super) fn inherited(objects: &Objects, volume: &Object, name: &str) -> Value {
    if let Some(class) = find(objects, Kind::Class, volume.text("class")) {
        return class.get(name).clone();
    }
    let field = Kind::Class.settings().iter().find(|field| field.name == name);
    field.map_or_default(Setting::default_value)
}

/// The properties under `stor/` that users set.
const SETTINGS: [&str; 3] = [SCHEDULE_PROPERTY, LOCALITY_PROPERTY, KEEP_DELETED_PROPERTY];

/// Whether Stor's own programs maintain a property.
pub(super) fn is_internal(key: &str) -> bool {
    (key.starts_with("stor/") || key.starts_with("kubernetes/")) && !SETTINGS.contains(&key)
}

/// The setting that a reserved key differs from only in case or punctuation.
pub(super) fn misspelled_setting(key: &str) -> Option<&'static str> {
    let letters = |text: &str| text.to_lowercase().replace(['-', '_', '.'], "");
    SETTINGS
        .into_iter()
        .find(|setting| letters(setting) == letters(key))
}
