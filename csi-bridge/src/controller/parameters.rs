//! Parameters of StorageClasses, VolumeSnapshotClasses and VolumeAttributesClasses.

use std::collections::{BTreeMap, HashMap};

use stor_api::objects::{ClassSpec, Limits, SCHEDULE_PROPERTY};
use stor_api::size;
use tonic::Status;

use super::names;

/// Replica count used when none is specified.
pub(super) const DEFAULT_REPLICAS: u8 = 2;
/// Prefix of LINSTOR's parameter names. They are accepted so that a StorageClass can be migrated from
/// LINSTOR.
const LINSTOR_PREFIX: &str = "linstor.csi.linbit.com/";
/// Prefix of the parameters that Kubernetes adds automatically.
const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// The Kubernetes parameters that are stored with the volume for information, each with its property name.
const STORED_PARAMETERS: [(&str, &str); 3] = [
    ("pvc/namespace", NAMESPACE),
    ("pvc/name", CLAIM),
    ("pv/name", "kubernetes/volume"),
];
/// Volume property that holds the namespace of the PersistentVolumeClaim.
pub(super) const NAMESPACE: &str = "kubernetes/namespace";
/// Volume property that holds the name of the PersistentVolumeClaim.
pub(super) const CLAIM: &str = "kubernetes/claim";

/// The parsed parameters of a StorageClass.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Parameters {
    pub(super) class: Option<String>,
    pub(super) pool: Option<String>,
    pub(super) replicas: Option<u8>,
    pub(super) tags: Vec<String>,
    pub(super) spread: Option<String>,
    pub(super) together: Option<String>,
    pub(super) min_in_sync: Option<u8>,
    pub(super) sector_size: Option<u32>,
    pub(super) encrypted: bool,
    /// Passed to the node plugin, which creates the file system.
    pub(super) mkfs_options: Option<String>,
    /// Properties to store with the volume: its claim and its schedule.
    pub(super) properties: BTreeMap<String, String>,
}

impl Parameters {
    /// Fills in unset placement parameters from the class.
    pub(super) fn with_class_defaults(self, class: Option<ClassSpec>) -> Self {
        let Some(class) = class else { return self };
        Self {
            replicas: self.replicas.or(Some(class.replicas)),
            pool: self.pool.or(class.pool),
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
            mkfs_options: self.mkfs_options.take(),
            properties: std::mem::take(&mut self.properties),
            ..Self::default()
        };
    }

    /// Parses the parameters. An unknown parameter is rejected, because the user expects it to have an
    /// effect.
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
            match name.strip_prefix(LINSTOR_PREFIX).unwrap_or(name) {
                "class" | "resourceGroup" => parsed.class = text(),
                "pool" | "storagePool" => parsed.pool = text(),
                "replicas" | "autoPlace" | "placementCount" => parsed.replicas = Some(count(name, value)?),
                "tags" => {
                    parsed.tags = value
                        .split([',', ' '])
                        .filter(|tag| !tag.is_empty())
                        .map(str::to_owned)
                        .collect();
                }
                "spread" | "replicasOnDifferent" => parsed.spread = text(),
                "together" | "replicasOnSame" => parsed.together = text(),
                "minInSync" => parsed.min_in_sync = Some(count(name, value)?),
                "sectorSize" => {
                    parsed.sector_size = text()
                        .as_deref()
                        .map(size::parse_sector)
                        .transpose()
                        .map_err(Status::invalid_argument)?;
                }
                "encrypted" => parsed.encrypted = switch(name, value)?,
                "mkfsOptions" | "fsOpts" => parsed.mkfs_options = text(),
                "schedule" if value.is_empty() => {}
                "schedule" => {
                    let schedule = object_name("schedule", value)?.to_owned();
                    parsed.properties.insert(SCHEDULE_PROPERTY.to_owned(), schedule);
                }
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "unknown StorageClass parameter {name:?}; the supported parameters are class, \
                         pool, replicas, tags, spread, together, minInSync, sectorSize, encrypted, mkfsOptions \
                         and schedule"
                    )));
                }
            }
        }
        Ok(parsed)
    }
}

/// Returns the parameter `remote` of a VolumeSnapshotClass, which turns its snapshots into backups. Other
/// parameters are ignored, because classes that release 0.1.0 accepted may have any.
pub(super) fn remote(given: &HashMap<String, String>) -> Result<Option<&str>, Status> {
    let value = given.get("remote");
    value.map(|value| object_name("remote", value)).transpose()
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

fn switch(name: &str, value: &str) -> Result<bool, Status> {
    value.trim().to_ascii_lowercase().parse().map_err(|_| {
        Status::invalid_argument(format!(
            "invalid value for {name}: {value:?}; expected true or false"
        ))
    })
}

fn count(name: &str, value: &str) -> Result<u8, Status> {
    let invalid = || {
        Status::invalid_argument(format!(
            "invalid value for {name}: {value:?}; expected a number from 1 to 8"
        ))
    };
    value
        .trim()
        .parse()
        .ok()
        .filter(|count| (1..=8).contains(count))
        .ok_or_else(invalid)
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
            let invalid = |expected: &str| {
                Status::invalid_argument(format!(
                    "invalid value for {name}: {value:?}; expected {expected}"
                ))
            };
            match name.as_str() {
                "class" if value.is_empty() => return Err(invalid("the name of a Stor class")),
                "class" => parsed.class = Some(value.clone()),
                "iops" => {
                    let limit: u64 = value
                        .trim()
                        .parse()
                        .map_err(|_| invalid("a number of requests per second, or 0 for no limit"))?;
                    parsed.limits.iops = (limit > 0).then_some(limit);
                }
                "bytesPerSecond" => {
                    let limit = size::parse_rate(value)
                        .map_err(|error| Status::invalid_argument(format!("{name}: {error}")))?;
                    parsed.limits.bytes_per_second = (limit > 0).then_some(limit);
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
        assert_eq!((parsed.replicas, parsed.pool.as_deref()), (Some(3), Some("fast")));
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
    fn encryption_is_never_dropped_silently() {
        let mut parsed = Parameters::of(&map(&[("encrypted", "True")])).unwrap();
        parsed.set_class("gold".to_owned());
        assert!(parsed.encrypted);
        for bad in ["", "yes"] {
            Parameters::of(&map(&[("encrypted", bad)])).unwrap_err();
        }
    }

    #[test]
    fn invalid_remote_is_rejected_instead_of_taking_a_local_snapshot() {
        assert_eq!(remote(&map(&[("remote", "offsite")])).unwrap(), Some("offsite"));
        assert_eq!(remote(&map(&[("other", "1")])).unwrap(), None);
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
