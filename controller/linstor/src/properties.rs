//! LINSTOR's properties: string maps that every object has.
//!
//! Any property is stored verbatim. Only a few have an effect in Stor, and setting another returns a warning.

use std::collections::BTreeMap;

use serde::Deserialize;
use stor_api::name::linstor::FILESYSTEMS;

use crate::input::Text;
use crate::reply::{Code, Entry, Error, MAX_WARNINGS, Result};

pub(crate) type Properties = BTreeMap<String, String>;

pub(crate) const TWO_PRIMARIES: &str = "DrbdOptions/Net/allow-two-primaries";
pub(crate) const FILESYSTEM: &str = "FileSystem/Type";
pub(crate) const POOL: &str = "StorPoolName";
/// With the value `false`, the node is cordoned.
pub(crate) const AUTOPLACE_TARGET: &str = "AutoplaceTarget";
/// The pool's overprovisioning limit.
pub(crate) const OVERSUBSCRIPTION: &str = "MaxOversubscriptionRatio";
/// The pool's `VG/POOL` or directory.
pub(crate) const BACKING: &str = "StorDriver/StorPoolName";
/// The prefix of the clients' own data.
pub(crate) const AUX: &str = "Aux/";
const MKFS_PARAMETERS: &str = "FileSystem/MkfsParams";
/// Options of mkfs that only turn off the discard, which Stor omits anyway.
const HARMLESS_MKFS_PARAMETERS: [&str; 3] = ["", "-K", "-E nodiscard"];

/// Values that ask for what Stor does anyway.
const ALWAYS_TRUE: [(&str, &str); 4] = [
    ("DrbdOptions/Net/protocol", "C"),
    ("DrbdOptions/ExactSize", "false"),
    ("DrbdOptions/Resource/on-no-quorum", "suspend-io"),
    ("DrbdOptions/auto-add-quorum-tiebreaker", "false"),
];

const POOL_LIMIT: &str = "MaxOversubscriptionRatio on each storage pool";

/// Prefixes of properties, and what to use where they have no effect.
const ALTERNATIVES: &[(&str, &str)] = &[
    (OVERSUBSCRIPTION, POOL_LIMIT),
    ("MaxFreeCapacityOversubscriptionRatio", POOL_LIMIT),
    ("MaxTotalCapacityOversubscriptionRatio", POOL_LIMIT),
    (AUTOPLACE_TARGET, "it on a node"),
    (TWO_PRIMARIES, "it on a resource definition or group"),
    (FILESYSTEM, "it on a resource definition or group"),
    (POOL, "it on a resource definition, or --storage-pool"),
    ("sys/fs/", "storctl volume set --iops --bandwidth"),
    ("AutoSnapshot/", "storctl schedule create"),
    ("BackupShipping/", "storctl backup create"),
    (
        "DrbdOptions/auto-diskful",
        "storctl class set --locality best-effort",
    ),
    (
        "DrbdOptions/AutoEvict",
        "the controllers' settings for rebuilding",
    ),
    ("FileSystem/User", "chown"),
    ("FileSystem/Group", "chgrp"),
    ("PrefNic", "the satellite's data address"),
    ("Paths/", "the satellite's data address"),
];

/// The object whose properties a request sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The controller, a resource group or a volume group, from which definitions inherit.
    Defaults,
    /// A resource definition or a volume definition.
    Definition,
    NewResource,
    ResourceConnection,
    Node,
    NewPool,
    Pool,
    /// An object on which no property has an effect.
    Other,
}

impl Scope {
    fn honours(self, key: &str, value: &str) -> bool {
        match key {
            TWO_PRIMARIES => matches!(self, Self::Defaults | Self::Definition | Self::ResourceConnection),
            FILESYSTEM | MKFS_PARAMETERS => matches!(self, Self::Defaults | Self::Definition),
            POOL => matches!(self, Self::Definition | Self::NewResource),
            AUTOPLACE_TARGET => self == Self::Node,
            OVERSUBSCRIPTION | BACKING => matches!(self, Self::NewPool | Self::Pool),
            "StorDriver/LvmVg" | "StorDriver/ThinPool" | "StorDriver/FileDir" => self == Self::NewPool,
            _ => {
                key.starts_with(AUX)
                    || ALWAYS_TRUE
                        .iter()
                        .any(|(known, given)| key == *known && value.eq_ignore_ascii_case(given))
            }
        }
    }
}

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
    pub(crate) fn check(&self, scope: Scope) -> Result<Vec<Entry>> {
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
            self.sets(key).filter(|value| !scope.honours(key, value))?;
            let alternative = ALTERNATIVES.iter().find(|(prefix, _)| key.starts_with(prefix));
            let remedy = alternative.map_or_default(|(_, instead)| format!("; use {instead}"));
            Some(Entry::warning(format!(
                "the property {key} is stored, but has no effect in Stor{remedy}"
            )))
        };
        Ok(self
            .override_props
            .keys()
            .filter_map(warning)
            .take(MAX_WARNINGS)
            .collect())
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
            let checked = change(json!({"override_props": {key: value}})).check(Scope::Defaults);
            checked.ok().map(|warnings| warnings.len())
        };
        assert_eq!(warnings("DrbdOptions/Net/protocol", "C"), Some(0));
        assert_eq!(warnings("DrbdOptions/Net/protocol", "A"), Some(1));
        assert_eq!(warnings(OVERSUBSCRIPTION, "1"), Some(1));
        assert_eq!(warnings(MKFS_PARAMETERS, ""), Some(0));
        assert_eq!(warnings("sys/fs/blkio_throttle_read", "1"), Some(1));
        assert_eq!(warnings(FILESYSTEM, "btrfs"), None);
        assert_eq!(warnings(MKFS_PARAMETERS, "-d /etc"), None);
    }
}
