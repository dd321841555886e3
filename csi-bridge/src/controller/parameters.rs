//! Parameters of StorageClasses, VolumeSnapshotClasses and VolumeAttributesClasses.

use std::collections::{BTreeMap, HashMap};

use serde::de::DeserializeOwned;
use stor_api::kubernetes::{CLAIM, NAMESPACE, VOLUME};
use stor_api::name::MAX_PROPERTY_VALUE;
use stor_api::objects::{
    Checksums, ClassSpec, KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, Limits, Locality, Pool,
    SCHEDULE_PROPERTY, Volume,
};
use stor_client::settings::{Kind, Setting, Type};
use stor_input::duration;
use tonic::Status;

use super::names;

const CLAIM_PROPERTIES: [&str; 3] = [NAMESPACE, CLAIM, VOLUME];

/// Optional prefix of LINSTOR's parameter names.
const LINSTOR_PREFIX: &str = "linstor.csi.linbit.com/";
/// Prefix of the parameters that Kubernetes adds automatically.
const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// The Kubernetes parameters that are stored with the volume for information, each with its property name.
const STORED_PARAMETERS: [(&str, &str); 3] = [
    ("pvc/namespace", NAMESPACE),
    ("pvc/name", CLAIM),
    ("pv/name", VOLUME),
];

/// The parsed parameters of a StorageClass.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Parameters {
    pub(super) class: Option<String>,
    /// The class is a LINSTOR resource group, which need not exist.
    pub(super) class_is_optional: bool,
    /// The pools to try in turn. All replicas of a volume are in pools of one name.
    pub(super) pools: Vec<String>,
    pub(super) replicas: Option<u8>,
    pub(super) tags: Vec<String>,
    pub(super) spread: Option<String>,
    pub(super) together: Option<String>,
    /// LINSTOR's lists of node properties, until [`super::affinity`] has translated them.
    pub(super) replicas_on_different: Vec<String>,
    pub(super) replicas_on_same: Vec<String>,
    /// Properties that the nodes of all replicas must have.
    pub(super) location: BTreeMap<String, String>,
    /// The `together` property with its value in that location.
    pub(super) near: Option<(String, String)>,
    pub(super) min_in_sync: Option<u8>,
    pub(super) sector_size: Option<u32>,
    pub(super) encrypted: bool,
    /// The volume and the name of the granted snapshot from which a claim without a source is created.
    pub(super) image: Option<(String, String)>,
    pub(super) checksums: Option<Checksums>,
    /// Passed to the node plugin, which creates the file system.
    pub(super) mkfs_options: Option<String>,
    /// Passed to the node plugin, which mounts the file system.
    pub(super) mount_options: Option<String>,
    /// Longhorn's `fsType`. The provisioner also puts it into the volume capability.
    pub(super) file_system: Option<String>,
    /// The given parameters that have no effect.
    pub(super) ignored: Vec<String>,
    /// Properties to store with the volume: its claim, schedule, locality, location and time in the trash.
    pub(super) properties: BTreeMap<String, String>,
}

impl Parameters {
    /// Fills in unset placement parameters from the class.
    pub(super) fn with_class_defaults(self, class: Option<ClassSpec>) -> Self {
        let Some(class) = class else { return self };
        Self {
            replicas: self.replicas.or(Some(class.replicas)),
            pools: if self.pools.is_empty() {
                class.pool.into_iter().collect()
            } else {
                self.pools
            },
            tags: if self.tags.is_empty() {
                class.tags
            } else {
                self.tags
            },
            spread: self.spread.or(class.spread),
            together: self.together.or(class.together),
            ..self
        }
    }

    /// Replaces the replica count and all placement parameters with `class`.
    pub(super) fn set_class(&mut self, class: String) {
        *self = Self {
            class: Some(class),
            min_in_sync: self.min_in_sync,
            sector_size: self.sector_size,
            encrypted: self.encrypted,
            image: self.image.take(),
            checksums: self.checksums,
            mkfs_options: self.mkfs_options.take(),
            mount_options: self.mount_options.take(),
            file_system: self.file_system.take(),
            ignored: std::mem::take(&mut self.ignored),
            properties: std::mem::take(&mut self.properties),
            ..Self::default()
        };
    }

    /// Whether the pool has one of the requested names and all requested tags.
    pub(super) fn allows(&self, pool: &Pool) -> bool {
        (self.pools.is_empty() || self.pools.contains(&pool.name))
            && self.tags.iter().all(|tag| pool.tags.contains(tag))
    }

    /// The properties that name the claim. The request that creates the volume has them, so that a volume which
    /// Kubernetes forgets can be traced.
    pub(super) fn claim(&self) -> BTreeMap<String, String> {
        let mut properties = self.properties.clone();
        properties.retain(|key, _| CLAIM_PROPERTIES.contains(&key.as_str()));
        properties
    }

    /// Records the orchestrator's name for the volume as its claim, unless that is known or the name does not fit.
    /// The volume's own name may be only a hash of it.
    pub(super) fn name_claim(&mut self, requested: &str) {
        if requested.len() <= MAX_PROPERTY_VALUE {
            let claim = self.properties.entry(CLAIM.to_owned());
            claim.or_insert_with(|| requested.to_owned());
        }
    }

    /// Whether the last step of `CreateVolume` has set the properties of the volume, which may then be in use.
    pub(super) fn was_applied_to(&self, volume: &Volume) -> bool {
        // A restored volume inherits these from its backup.
        let inherited = [LOCALITY_PROPERTY, KEEP_DELETED_PROPERTY];
        let is_late = |key: &&String| {
            !inherited
                .iter()
                .chain(&CLAIM_PROPERTIES)
                .any(|early| early == key)
        };
        self.properties
            .keys()
            .filter(is_late)
            .any(|key| volume.properties.contains_key(key))
    }

    pub(super) fn set_locality(&mut self, locality: Locality) {
        self.properties
            .insert(LOCALITY_PROPERTY.to_owned(), locality.to_string());
    }

    pub(super) fn add_tags(&mut self, list: &str) {
        for tag in words(list) {
            if !self.tags.contains(&tag) {
                self.tags.push(tag);
            }
        }
    }

    /// Parses the parameters, whose names may be in any case. An unknown parameter is rejected, because the
    /// user expects it to have an effect.
    pub(super) fn of(given: &HashMap<String, String>) -> Result<Self, Status> {
        let mut parsed = Self::default();
        // Sort by name so that the same input always produces the same error.
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            if let Some(name) = name.strip_prefix(KUBERNETES_PREFIX) {
                if let Some((_, property)) = STORED_PARAMETERS.into_iter().find(|(key, _)| *key == name) {
                    parsed.properties.insert(property.to_owned(), value.clone());
                }
                continue;
            }
            let text = || (!value.is_empty()).then(|| value.clone());
            let key = name.to_ascii_lowercase();
            match key.strip_prefix(LINSTOR_PREFIX).unwrap_or(&key) {
                "class" => (parsed.class, parsed.class_is_optional) = (text(), false),
                "pool" => parsed.pools = text().into_iter().collect(),
                "replicas" => parsed.replicas = Some(count(name, value)?),
                "tags" => parsed.add_tags(value),
                "spread" => parsed.spread = text(),
                "together" => parsed.together = text(),
                "mininsync" => parsed.min_in_sync = Some(count(name, value)?),
                "sectorsize" | "checksums" | "locality" | "schedule" | "keepdeleted" | "image"
                    if value.is_empty() => {}
                "sectorsize" => parsed.sector_size = Some(typed(Type::SectorSize, name, value)?),
                "encrypted" => parsed.encrypted |= switch(name, value)?,
                "checksums" => parsed.checksums = Some(typed(Type::Switch, name, value)?),
                "image" => {
                    let (volume, snapshot) = names::parse_snapshot_id(value.trim()).ok_or_else(|| {
                        Status::invalid_argument(format!(
                            "invalid value for {name}: {value:?}; expected VOLUME@NAME from `storctl snapshot list --granted`"
                        ))
                    })?;
                    parsed.image = Some((volume.to_owned(), snapshot.to_owned()));
                }
                "mkfsoptions" => parsed.mkfs_options = text(),
                "keepdeleted" => {
                    let time = typed(Type::KeepDeleted, name, value)?;
                    parsed
                        .properties
                        .insert(KEEP_DELETED_PROPERTY.to_owned(), duration::exact(time));
                }
                "locality" => parsed.set_locality(value.parse().map_err(|expected| {
                    Status::invalid_argument(format!("invalid value for {name}: {value:?}; {expected}"))
                })?),
                "schedule" => {
                    let schedule = object_name("schedule", value)?.to_owned();
                    parsed.properties.insert(SCHEDULE_PROPERTY.to_owned(), schedule);
                }
                key if parsed.apply_migrated(name, key, value)? => {}
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "unknown StorageClass parameter {name:?}; the supported parameters are class, \
                         pool, replicas, tags, spread, together, minInSync, sectorSize, encrypted, checksums, \
                         locality, mkfsOptions, schedule, keepDeleted and image"
                    )));
                }
            }
        }
        Ok(parsed)
    }
}

/// Rejects an unknown parameter of a VolumeSnapshotClass or a VolumeGroupSnapshotClass. A mistyped `remote` would
/// otherwise give a local snapshot in place of a backup.
pub(super) fn check_snapshot_class(given: &HashMap<String, String>) -> Result<(), Status> {
    let is_known = |name: &str| matches!(name, "freeze" | "remote") || name.starts_with(KUBERNETES_PREFIX);
    match given.keys().filter(|name| !is_known(name)).min() {
        Some(name) => Err(Status::invalid_argument(format!(
            "unknown snapshot class parameter {name:?}; the supported parameters are freeze and remote"
        ))),
        None => Ok(()),
    }
}

/// Returns the parameter `remote` of a VolumeSnapshotClass, which turns its snapshots into backups.
pub(super) fn remote(given: &HashMap<String, String>) -> Result<Option<&str>, Status> {
    let value = given.get("remote");
    value.map(|value| object_name("remote", value)).transpose()
}

/// Returns the parameter `freeze` of a VolumeSnapshotClass or a VolumeGroupSnapshotClass.
pub(super) fn freeze(given: &HashMap<String, String>) -> Result<bool, Status> {
    given
        .get("freeze")
        .map_or(Ok(false), |value| switch("freeze", value))
}

/// Validates a parameter that names a Stor object of the same `kind`.
fn object_name<'a>(kind: &str, value: &'a str) -> Result<&'a str, Status> {
    if names::is_valid(value) {
        return Ok(value);
    }
    Err(Status::invalid_argument(format!(
        "invalid value for {kind}: {value:?}; expected a name from `storctl {kind} list`"
    )))
}

/// Splits a list at commas and blanks.
pub(super) fn words(list: &str) -> impl Iterator<Item = String> {
    let words = list.split(|c: char| c == ',' || c.is_whitespace());
    words.filter(|word| !word.is_empty()).map(str::to_owned)
}

/// Parses a value as `storctl` and the console do.
fn typed<T: DeserializeOwned>(ty: Type, name: &str, value: &str) -> Result<T, Status> {
    let parsed = ty.parse(value).and_then(|json| Ok(serde_json::from_value(json)?));
    parsed.map_err(|error| Status::invalid_argument(format!("invalid value for {name}: {value:?}; {error}")))
}

pub(super) fn switch(name: &str, value: &str) -> Result<bool, Status> {
    value.trim().to_ascii_lowercase().parse().map_err(|_| {
        Status::invalid_argument(format!(
            "invalid value for {name}: {value:?}; expected true or false"
        ))
    })
}

pub(super) fn count(name: &str, value: &str) -> Result<u8, Status> {
    typed(const { Kind::Volume.setting("replicas").ty }, name, value)
}

/// The parsed parameters of a VolumeAttributesClass.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Attributes {
    /// The resulting rate limits, including those that the parameters leave unchanged.
    pub(super) limits: Limits,
    /// The class to change the volume to.
    pub(super) class: Option<String>,
}

impl Attributes {
    /// Parses the parameters and applies them on top of the current rate limits.
    pub(super) fn of(given: &HashMap<String, String>, current: Limits) -> Result<Self, Status> {
        let mut parsed = Self {
            limits: current,
            class: None,
        };
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            let limit = |setting: &Setting| {
                typed(setting.ty, name, value).map(|limit: u64| (limit > 0).then_some(limit))
            };
            match name.as_str() {
                "class" => parsed.class = Some(object_name("class", value)?.to_owned()),
                "iops" => parsed.limits.iops = limit(const { Kind::Volume.setting("iops") })?,
                "bytesPerSecond" => {
                    parsed.limits.bytes_per_second = limit(const { Kind::Volume.setting("bandwidth") })?;
                }
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "unknown VolumeAttributesClass parameter {name:?}; the supported parameters are \
                         class, iops and bytesPerSecond"
                    )));
                }
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(given: &[(&str, &str)]) -> HashMap<String, String> {
        given
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn linstor_parameter_names_are_accepted() {
        let given = map(&[
            ("linstor.csi.linbit.com/autoPlace", "3"),
            ("storagePool", "fast"),
            ("csi.storage.k8s.io/pvc/name", "db"),
            ("csi.storage.k8s.io/fstype", "xfs"),
        ]);
        let parsed = Parameters::of(&given).unwrap();
        assert_eq!(
            (parsed.replicas, parsed.pools),
            (Some(3), vec!["fast".to_owned()])
        );
        assert_eq!(parsed.properties.get(CLAIM).map(String::as_str), Some("db"));
        assert_eq!(parsed.properties.len(), 1);
    }

    #[test]
    fn unknown_parameters_and_invalid_values_are_rejected() {
        for bad in [("replica", "3"), ("replicas", "0"), ("replicas", "many")] {
            assert_eq!(
                Parameters::of(&map(&[bad])).unwrap_err().code(),
                tonic::Code::InvalidArgument
            );
        }
        for bad in [
            ("XXX_FakeKey", "1"),
            ("iops", "-1"),
            ("bytesPerSecond", "fast"),
            ("class", ""),
        ] {
            Attributes::of(&map(&[bad]), Limits::default()).unwrap_err();
        }
    }

    #[test]
    fn schedule_becomes_a_property_that_survives_a_class_change() {
        let mut parsed = Parameters::of(&map(&[("schedule", "nightly")])).unwrap();
        parsed.set_class("gold".to_owned());
        let schedule = parsed.properties.get(SCHEDULE_PROPERTY);
        assert_eq!(schedule.map(String::as_str), Some("nightly"));
        assert_eq!(
            Parameters::of(&map(&[("schedule", "")])).unwrap(),
            Parameters::default()
        );
        Parameters::of(&map(&[("schedule", "0 2 * * *")])).unwrap_err();
    }

    #[test]
    fn time_in_the_trash_becomes_a_property() {
        let parsed = Parameters::of(&map(&[("keepDeleted", "1 week")])).unwrap();
        assert_eq!(parsed.properties[KEEP_DELETED_PROPERTY], "7d");
        let error = Parameters::of(&map(&[("keepDeleted", "7")])).unwrap_err();
        assert!(error.message().contains("needs a unit"), "{error}");
    }

    #[test]
    fn checksums_setting_survives_a_class_change() {
        for (value, expected) in [
            ("on", Some(Checksums::On)),
            ("False", Some(Checksums::Off)),
            ("", None),
        ] {
            let mut parsed = Parameters::of(&map(&[("checksums", value)])).unwrap();
            parsed.set_class("gold".to_owned());
            assert_eq!(parsed.checksums, expected);
        }
        Parameters::of(&map(&[("checksums", "crc")])).unwrap_err();
    }

    #[test]
    fn encryption_is_never_dropped_silently() {
        let mut parsed = Parameters::of(&map(&[("encrypted", "True")])).unwrap();
        parsed.set_class("gold".to_owned());
        assert!(parsed.encrypted);
        for bad in ["", "yes"] {
            Parameters::of(&map(&[("encrypted", bad)])).unwrap_err();
        }
    }

    #[test]
    fn a_snapshot_class_has_only_known_parameters_and_those_of_the_sidecars() {
        let known = [
            ("remote", "offsite"),
            ("freeze", "true"),
            ("csi.storage.k8s.io/volumesnapshot/name", "a"),
            ("csi.storage.k8s.io/volumegroupsnapshotcontent/name", "b"),
        ];
        check_snapshot_class(&map(&known)).unwrap();
        for name in ["remot", "Remote", "type"] {
            let error = check_snapshot_class(&map(&[(name, "offsite")])).unwrap_err();
            assert_eq!(error.code(), tonic::Code::InvalidArgument);
            assert!(error.message().contains(&format!("{name:?}")), "{error}");
        }
    }

    #[test]
    fn invalid_remote_is_rejected_instead_of_taking_a_local_snapshot() {
        assert_eq!(remote(&map(&[("remote", "offsite")])).unwrap(), Some("offsite"));
        assert_eq!(remote(&map(&[])).unwrap(), None);
        for bad in ["", "s3://bucket"] {
            remote(&map(&[("remote", bad)])).unwrap_err();
        }
    }

    #[test]
    fn unspecified_limit_is_unchanged() {
        let current = Limits {
            iops: Some(500),
            bytes_per_second: None,
        };
        let limits = |given, current| Attributes::of(&map(&[given]), current).unwrap().limits;
        let updated = limits(("bytesPerSecond", "10Mi"), current);
        assert_eq!(
            (updated.iops, updated.bytes_per_second),
            (Some(500), Some(10 << 20))
        );
        assert_eq!(limits(("iops", "0"), updated).iops, None);
    }
}
