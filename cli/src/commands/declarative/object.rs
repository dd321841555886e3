//! An object of a file or of the cluster: its settings, where it is declared, and what it refers to.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;

use serde_json::Value;
use stor_api::objects::SCHEDULE_PROPERTY;
use stor_client::settings::{Kind, Setting, Values};

/// Objects by kind and [`Values::id`].
pub(super) type Objects = BTreeMap<(Kind, String), Object>;

/// An object in a file or in the cluster.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) settings: Values,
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
    pub(super) fn new(settings: Values) -> Self {
        Self {
            settings,
            file: PathBuf::new(),
            lines: BTreeMap::new(),
            excluded: None,
            is_unsettled: false,
            outdated: Vec::new(),
        }
    }

    pub(super) fn key(&self) -> (Kind, String) {
        (self.kind, self.id())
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

impl Deref for Object {
    type Target = Values;

    fn deref(&self) -> &Values {
        &self.settings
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
