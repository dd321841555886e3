//! LINSTOR's properties: string maps that every object has.
//!
//! Any property is stored verbatim. Only a few have an effect in Stor.

use std::collections::BTreeMap;

use serde::Deserialize;
use stor_api::name::linstor::FILESYSTEMS;

use crate::input::Text;
use crate::reply::{Code, Entry, Error, Result};

pub(crate) type Properties = BTreeMap<String, String>;

pub(crate) const TWO_PRIMARIES: &str = "DrbdOptions/Net/allow-two-primaries";
pub(crate) const FILESYSTEM: &str = "FileSystem/Type";
pub(crate) const POOL: &str = "StorPoolName";
const MKFS_PARAMETERS: &str = "FileSystem/MkfsParams";
/// Options of mkfs that only turn off the discard, which Stor omits anyway.
const HARMLESS_MKFS_PARAMETERS: [&str; 3] = ["", "-K", "-E nodiscard"];

/// Prefixes of properties on whose effect a user would rely, and what to use instead.
const WITHOUT_EFFECT: [(&str, &str); 9] = [
    ("sys/fs/", "storctl volume set --iops --bandwidth"),
    ("AutoSnapshot/", "storctl schedule create"),
    ("BackupShipping/", "storctl backup create"),
    ("DrbdOptions/auto-diskful", "linstor resource toggle-disk"),
    (
        "DrbdOptions/AutoEvict",
        "the controllers' settings for rebuilding",
    ),
    ("FileSystem/User", "chown"),
    ("FileSystem/Group", "chgrp"),
    ("PrefNic", "the satellite's data address"),
    ("Paths/", "the satellite's data address"),
];

/// The part of a request that changes properties. It merges, and never replaces the whole map.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Change {
    override_props: BTreeMap<String, Text>,
    delete_props: Vec<String>,
    delete_namespaces: Vec<String>,
}

/// The properties of a new object.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<String, Text>")]
pub(crate) struct Initial(pub(crate) Change);

impl From<BTreeMap<String, Text>> for Initial {
    fn from(override_props: BTreeMap<String, Text>) -> Self {
        Self(Change {
            override_props,
            ..Change::default()
        })
    }
}

impl Initial {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.sets(key)
    }

    pub(crate) fn to_map(&self) -> Properties {
        self.0.applied(&Properties::new())
    }
}

impl Change {
    pub(crate) fn deleting(key: String) -> Self {
        Self {
            delete_props: vec![key],
            ..Self::default()
        }
    }

    /// The value that the change sets for a key, unless it is empty.
    pub(crate) fn sets(&self, key: &str) -> Option<&str> {
        let value = self.override_props.get(key)?;
        Some(value.0.as_str()).filter(|value| !value.is_empty())
    }

    pub(crate) fn deletes(&self, key: &str) -> bool {
        let in_namespace = |namespace: &String| {
            let rest = key.strip_prefix(namespace.trim_matches('/'));
            rest.is_some_and(|rest| rest.starts_with('/'))
        };
        self.delete_props.iter().any(|deleted| deleted == key)
            || self.delete_namespaces.iter().any(in_namespace)
    }

    pub(crate) fn touches(&self, key: &str) -> bool {
        self.override_props.contains_key(key) || self.deletes(key)
    }

    pub(crate) fn apply(&self, properties: &mut Properties) {
        properties.retain(|key, _| !self.deletes(key));
        let set = self.override_props.iter();
        properties.extend(set.map(|(key, value)| (key.clone(), value.0.clone())));
    }

    pub(crate) fn applied(&self, properties: &Properties) -> Properties {
        let mut result = properties.clone();
        self.apply(&mut result);
        result
    }

    /// Refuses values that Stor cannot honour. Returns warnings for those that it only stores.
    pub(crate) fn check(&self) -> Result<Vec<Entry>> {
        let invalid = |message: String| Err(Error::new(Code::InvalidProperty, message));
        if self.override_props.contains_key("") {
            return invalid("a property has an empty key".to_owned());
        }
        if self
            .sets(FILESYSTEM)
            .is_some_and(|kind| !FILESYSTEMS.contains(&kind))
        {
            return invalid(format!("{FILESYSTEM} must be {}", FILESYSTEMS.join(" or ")));
        }
        if self
            .sets(MKFS_PARAMETERS)
            .is_some_and(|text| !HARMLESS_MKFS_PARAMETERS.contains(&text.trim()))
        {
            return Err(Error::unsupported(MKFS_PARAMETERS)
                .because("Its text would become arguments of a command that runs as root.")
                .remedy(format!("omit it, or omit {FILESYSTEM} too and run mkfs yourself")));
        }
        let warning = |key: &String| {
            let (_, instead) = WITHOUT_EFFECT
                .iter()
                .find(|(prefix, _)| key.starts_with(prefix))?;
            Some(Entry::warning(format!(
                "the property {key} is stored, but has no effect in Stor; use {instead}"
            )))
        };
        Ok(self.override_props.keys().filter_map(warning).collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn change(value: Value) -> Change {
        from_value(value).unwrap()
    }

    #[test]
    fn change_merges_and_deletes_whole_namespaces_only() {
        let before =
            from_value(json!({"Aux/a": "1", "Aux/b/c": "2", "Auxiliary": "3", "x": "4", "y": "5"})).unwrap();
        let change = change(json!({
            "override_props": {"Aux/new": 100, "empty": ""}, "delete_props": ["x"], "delete_namespaces": ["Aux"],
        }));
        let expected = json!({"Aux/new": "100", "Auxiliary": "3", "empty": "", "y": "5"});
        assert_eq!(json!(change.applied(&before)), expected);
    }

    #[test]
    fn property_that_stor_cannot_honour_is_refused_or_gets_a_warning() {
        let warnings = |key: &str, value: &str| {
            let checked = change(json!({"override_props": {key: value}})).check();
            checked.ok().map(|warnings| warnings.len())
        };
        assert_eq!(warnings("DrbdOptions/Net/protocol", "C"), Some(0));
        assert_eq!(warnings(MKFS_PARAMETERS, ""), Some(0));
        assert_eq!(warnings("sys/fs/blkio_throttle_read", "1"), Some(1));
        assert_eq!(warnings(FILESYSTEM, "btrfs"), None);
        assert_eq!(warnings(MKFS_PARAMETERS, "-d /etc"), None);
    }
}
