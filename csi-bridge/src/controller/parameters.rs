//! Parameters of StorageClasses and VolumeAttributesClasses.

use std::collections::{BTreeMap, HashMap};

use stor_api::objects::{ClassSpec, Limits};
use stor_api::size;
use tonic::Status;

/// Copies of a volume, where nothing else is said.
pub(super) const USUAL_REPLICAS: u8 = 2;
/// Before LINSTOR's own names of parameters, which may stay when a class moves here.
const LINSTOR: &str = "linstor.csi.linbit.com/";
/// Before what Kubernetes adds by itself.
const KUBERNETES: &str = "csi.storage.k8s.io/";
/// Of these, what is kept with the volume for people, and as what.
const KEPT: [(&str, &str); 3] = [
    ("pvc/namespace", NAMESPACE),
    ("pvc/name", CLAIM),
    ("pv/name", "kubernetes/volume"),
];
/// Property of a volume: the namespace of its claim.
pub(super) const NAMESPACE: &str = "kubernetes/namespace";
/// Property of a volume: the name of its claim.
pub(super) const CLAIM: &str = "kubernetes/claim";

/// What a StorageClass says.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Parameters {
    pub(super) class: Option<String>,
    pub(super) pool: Option<String>,
    pub(super) replicas: Option<u8>,
    pub(super) tags: Vec<String>,
    pub(super) spread: Option<String>,
    pub(super) together: Option<String>,
    pub(super) min_in_sync: Option<u8>,
    /// For whoever makes the file system.
    pub(super) mkfs_options: Option<String>,
    /// For people.
    pub(super) properties: BTreeMap<String, String>,
}

impl Parameters {
    /// With what the class says of copies where they say nothing.
    pub(super) fn filled(self, class: Option<ClassSpec>) -> Self {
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

    /// The rules of a class in the place of all that is said of copies.
    pub(super) fn follow(&mut self, class: String) {
        *self = Self {
            class: Some(class),
            min_in_sync: self.min_in_sync,
            mkfs_options: self.mkfs_options.take(),
            properties: std::mem::take(&mut self.properties),
            ..Self::default()
        };
    }

    /// Reads them; one that is not known is refused, for it would be expected to do something.
    pub(super) fn of(given: &HashMap<String, String>) -> Result<Self, Status> {
        let mut read = Self::default();
        // In the order of their names, so that the same mistake has the same answer.
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            if let Some(name) = name.strip_prefix(KUBERNETES) {
                if let Some((_, kept)) = KEPT.into_iter().find(|(key, _)| *key == name) {
                    read.properties.insert(kept.to_owned(), value.clone());
                }
                continue;
            }
            let text = || (!value.is_empty()).then(|| value.clone());
            match name.strip_prefix(LINSTOR).unwrap_or(name) {
                "class" | "resourceGroup" => read.class = text(),
                "pool" | "storagePool" => read.pool = text(),
                "replicas" | "autoPlace" | "placementCount" => read.replicas = Some(count(name, value)?),
                "tags" => {
                    read.tags = value
                        .split([',', ' '])
                        .filter(|tag| !tag.is_empty())
                        .map(str::to_owned)
                        .collect();
                }
                "spread" | "replicasOnDifferent" => read.spread = text(),
                "together" | "replicasOnSame" => read.together = text(),
                "minInSync" => read.min_in_sync = Some(count(name, value)?),
                "mkfsOptions" | "fsOpts" => read.mkfs_options = text(),
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "{name:?} is no parameter of a StorageClass of Stor; there are class, pool, replicas, tags, spread, \
                         together, minInSync and mkfsOptions"
                    )));
                }
            }
        }
        Ok(read)
    }
}

fn count(name: &str, value: &str) -> Result<u8, Status> {
    let wrong = || Status::invalid_argument(format!("{name} is {value:?}; expected a number from 1 to 8"));
    value
        .trim()
        .parse()
        .ok()
        .filter(|count| (1..=8).contains(count))
        .ok_or_else(wrong)
}

/// What a VolumeAttributesClass says.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Attributes {
    /// With those that it leaves as they are.
    pub(super) limits: Limits,
    /// Class to follow.
    pub(super) class: Option<String>,
}

impl Attributes {
    /// Reads them, over the limits there are.
    pub(super) fn of(given: &HashMap<String, String>, now: Limits) -> Result<Self, Status> {
        let mut read = Self {
            limits: now,
            class: None,
        };
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            let wrong = |expected: &str| {
                Status::invalid_argument(format!("{name} is {value:?}; expected {expected}"))
            };
            match name.as_str() {
                "class" if value.is_empty() => return Err(wrong("a class of Stor")),
                "class" => read.class = Some(value.clone()),
                "iops" => {
                    let most: u64 = value
                        .trim()
                        .parse()
                        .map_err(|_| wrong("a number of requests a second, 0 for no limit"))?;
                    read.limits.iops = (most > 0).then_some(most);
                }
                "bytesPerSecond" => {
                    let most = size::parse_rate(value)
                        .map_err(|error| Status::invalid_argument(format!("{name}: {error}")))?;
                    read.limits.bytes_per_second = (most > 0).then_some(most);
                }
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "{name:?} is no parameter of a VolumeAttributesClass of Stor; there are class, iops and \
                         bytesPerSecond"
                    )));
                }
            }
        }
        Ok(read)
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
    fn classes_of_linstor_are_understood() {
        let given = map(&[
            ("linstor.csi.linbit.com/autoPlace", "3"),
            ("storagePool", "fast"),
            ("csi.storage.k8s.io/pvc/name", "db"),
            ("csi.storage.k8s.io/fstype", "xfs"),
        ]);
        let read = Parameters::of(&given).unwrap();
        assert_eq!((read.replicas, read.pool.as_deref()), (Some(3), Some("fast")));
        assert_eq!(read.properties.get(CLAIM).map(String::as_str), Some("db"));
        assert_eq!(read.properties.len(), 1);
    }

    #[test]
    fn what_is_not_known_is_refused() {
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
    fn a_limit_that_is_not_named_stays() {
        let now = Limits {
            iops: Some(500),
            bytes_per_second: None,
        };
        let limits = |given, now| Attributes::of(&map(&[given]), now).unwrap().limits;
        let then = limits(("bytesPerSecond", "10Mi"), now);
        assert_eq!((then.iops, then.bytes_per_second), (Some(500), Some(10 << 20)));
        assert_eq!(limits(("iops", "0"), then).iops, None);
    }
}
