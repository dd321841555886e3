//! StorageClass parameters of LINSTOR and Longhorn, so that a class works after a change of provisioner.
//!
//! A parameter is translated if Stor has an equivalent, and ignored if it only tunes the other product. It is
//! rejected if the volume would otherwise lack data, protection or a placement that the class asks for.

use stor_api::objects::Locality;
use tonic::Status;

use super::parameters::{Parameters, count, switch, words};
use crate::fields::ZONE;
use crate::volume_capability::Access;

/// Prefix of parameters that set a property of a LINSTOR resource.
const PROPERTY_PREFIX: &str = "property.linstor.csi.linbit.com/";
/// Maximum number of pools in `storagePool`. Each can cost one request.
const MAX_POOLS: usize = 16;
/// The LINSTOR layers that affect neither the contents nor the secrecy of a volume.
const PLAIN_LAYERS: [&str; 6] = ["drbd", "storage", "cache", "writecache", "bcache", "nvme"];

/// Parameters without an effect in Stor, in lower case.
const IGNORED: &[&str] = &[
    // LINSTOR
    "allowremotevolumeaccess",
    "clientlist",
    "disklessonremaining",
    "disklessstoragepool",
    "overprovision",
    "placementpolicy",
    "postmountxfsopts",
    "sizekib",
    "usepvcname",
    // Longhorn
    "backendstoredriver",
    "backupblocksize",
    "backuptargetname",
    "dataengine",
    "datalocality",
    "disablerevisioncounter",
    "freezefilesystemforsnapshot",
    "migratable",
    "nfsoptions",
    "replicaautobalance",
    "replicadisksoftantiaffinity",
    "replicasoftantiaffinity",
    "sharemanagernodeselector",
    "sharemanagertolerations",
    "stalereplicatimeout",
    "unmapmarksnapchainremoved",
];

/// Returns the remedy for a parameter whose guarantee Stor cannot give in this form.
fn remedy(key: &str) -> Option<&'static str> {
    Some(match key {
        "nodelist" | "storpoolname" => "select pools with `pool` or `tags`",
        "donotplacewithregex" => "keep the volumes apart with classes that have different `tags`",
        "xreplicasondifferent" => "use `spread`, which allows one replica for each value of a node property",
        "frombackup" | "datasource" => "create the claim from a VolumeSnapshot or from another claim",
        "recurringjobs" | "recurringjobselector" => "name a Stor schedule in the parameter `schedule`",
        "baseimage"
        | "backingimage"
        | "backingimagename"
        | "backingimagechecksum"
        | "backingimagedatasourcetype"
        | "backingimagedatasourceparameters" => {
            "import the image, and name a granted snapshot of it in the parameter `image`"
        }
        _ if key.starts_with("sys/fs/blkio_throttle") => "set rate limits in a VolumeAttributesClass",
        _ => return None,
    })
}

impl Parameters {
    /// Checks that `fsType` has reached the volume capabilities, which decide the file system.
    pub(super) fn check_file_system(&self, access: &[Access]) -> Result<(), Status> {
        let mut mounts = access.iter().filter_map(|one| one.mount.as_ref());
        match &self.file_system {
            Some(kind) if mounts.any(|mount| mount.kind != kind) => Err(Status::invalid_argument(format!(
                "the provisioner has not applied the parameter fsType={kind}; rename it to csi.storage.k8s.io/fstype"
            ))),
            _ => Ok(()),
        }
    }

    /// Applies a parameter of LINSTOR or Longhorn. `key` is its `name` in lower case, without LINSTOR's
    /// prefix. Returns `false` if neither product has it.
    pub(super) fn apply_migrated(&mut self, name: &str, key: &str, value: &str) -> Result<bool, Status> {
        let property = key.strip_prefix(PROPERTY_PREFIX);
        let key = property.unwrap_or(key);
        let text = || (!value.is_empty()).then(|| value.to_owned());
        let invalid = |expected: &str| {
            Status::invalid_argument(format!(
                "invalid value for {name}: {value:?}; expected {expected}"
            ))
        };
        if let Some(remedy) = remedy(key) {
            // Longhorn's own classes list such parameters with empty values.
            if matches!(value.trim(), "" | "[]" | "{}") {
                return Ok(true);
            }
            return Err(Status::invalid_argument(format!(
                "StorageClass parameter {name} is not supported, and ignoring it would lose a guarantee; \
                 remove it and {remedy}"
            )));
        }
        match key {
            "resourcegroup" if self.class.is_some() && !self.class_is_optional => {}
            "resourcegroup" => (self.class, self.class_is_optional) = (text(), true),
            "storagepool" => {
                self.pools = words(value).collect();
                if self.pools.len() > MAX_POOLS {
                    return Err(invalid(&format!("at most {MAX_POOLS} pools")));
                }
            }
            "autoplace" | "placementcount" | "numberofreplicas" if value.is_empty() => {}
            // Longhorn's way to ask for the default.
            "numberofreplicas" if value == "0" => {}
            "autoplace" | "placementcount" | "numberofreplicas" => self.replicas = Some(count(name, value)?),
            "replicasondifferent" => self.replicas_on_different = words(value).collect(),
            "replicasonsame" => self.replicas_on_same = words(value).collect(),
            "replicazonesoftantiaffinity" => match value.to_ascii_lowercase().as_str() {
                "disabled" => self.spread = Some(ZONE.1.to_owned()),
                "enabled" | "ignored" | "" => self.ignored.push(name.to_owned()),
                _ => return Err(invalid("enabled, disabled or ignored")),
            },
            "diskselector" | "nodeselector" => self.add_tags(value),
            "datalocality" if value == "best-effort" => self.set_locality(Locality::BestEffort),
            "encryption" => self.encrypted |= switch(name, value)?,
            "layerlist" => {
                for layer in words(&value.to_ascii_lowercase()) {
                    if layer == "luks" {
                        self.encrypted = true;
                    } else if !PLAIN_LAYERS.contains(&layer.as_str()) {
                        return Err(invalid(&format!("some of luks, {}", PLAIN_LAYERS.join(", "))));
                    }
                }
            }
            "fsopts" | "mkfsparams" => self.mkfs_options = text(),
            "mountopts" => self.mount_options = text(),
            "fstype" => self.file_system = text(),
            "drbdoptions/resource/quorum-minimum-redundancy" if value != "off" => {
                self.min_in_sync = Some(count(name, value)?);
            }
            _ if property.is_some() || key.starts_with("drbdoptions/") || IGNORED.contains(&key) => {
                self.ignored.push(name.to_owned());
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses lines of the form `name: value`.
    fn parse(lines: &str) -> Result<Parameters, Status> {
        let pairs = lines.lines().map(|line| line.split_once(':').unwrap());
        let pairs = pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
        Parameters::of(&pairs.collect())
    }

    #[test]
    fn class_takes_precedence_over_resource_group() {
        let parsed = parse("class: gold\nresourceGroup: databases").unwrap();
        assert_eq!(parsed.class.as_deref(), Some("gold"));
        assert!(!parsed.class_is_optional);
    }

    #[test]
    fn linstor_class_is_translated() {
        let parsed = parse(
            "autoplace: 3
             linstor.csi.linbit.com/STORAGEPOOL: nvme  ssd
             linstor.csi.linbit.com/resourceGroup: databases
             linstor.csi.linbit.com/replicasOnSame: zone=a
             linstor.csi.linbit.com/replicasOnDifferent: rack room
             linstor.csi.linbit.com/layerList: DRBD storage
             linstor.csi.linbit.com/mountOpts: noatime,discard
             linstor.csi.linbit.com/allowRemoteVolumeAccess: false
             DrbdOptions/Net/max-buffers: 8000
             property.linstor.csi.linbit.com/DrbdOptions/auto-quorum: suspend-io
             property.linstor.csi.linbit.com/DrbdOptions/Resource/quorum-minimum-redundancy: 3",
        );
        let mut parsed = parsed.unwrap();
        assert_eq!(std::mem::take(&mut parsed.ignored).len(), 3);
        let expected = Parameters {
            replicas: Some(3),
            min_in_sync: Some(3),
            pools: words("nvme ssd").collect(),
            class: Some("databases".to_owned()),
            class_is_optional: true,
            replicas_on_same: words("zone=a").collect(),
            replicas_on_different: words("rack room").collect(),
            mount_options: Some("noatime,discard".to_owned()),
            ..Parameters::default()
        };
        assert_eq!(parsed, expected);
    }

    #[test]
    fn own_locality_parameter_is_checked_and_wins() {
        let parsed = parse("dataLocality: best-effort\nlocality: off").unwrap();
        assert_eq!(parsed.properties.get("stor/locality").unwrap(), "off");
        assert!(parse("locality: strict-local").is_err());
        assert_eq!(
            parse("dataLocality: strict-local").unwrap().ignored,
            ["dataLocality"]
        );
    }

    #[test]
    fn longhorn_class_is_translated() {
        let parsed = parse(
            "numberOfReplicas: 3
             staleReplicaTimeout: 30
             fromBackup:
             fsType: xfs
             mkfsParams: -i size=1024
             dataLocality: best-effort
             diskSelector: ssd,fast
             nodeSelector: storage, fast
             recurringJobSelector: []
             replicaZoneSoftAntiAffinity: disabled",
        );
        let expected = Parameters {
            replicas: Some(3),
            file_system: Some("xfs".to_owned()),
            mkfs_options: Some("-i size=1024".to_owned()),
            tags: words("ssd fast storage").collect(),
            spread: Some("zone".to_owned()),
            ignored: words("staleReplicaTimeout").collect(),
            properties: [("stor/locality".into(), "best-effort".into())].into(),
            ..Parameters::default()
        };
        assert_eq!(parsed.unwrap(), expected);
    }

    #[test]
    fn any_request_for_encryption_wins() {
        for class in [
            "encryption: true\nencrypted: false",
            "Encryption: true\nencrypted: false",
            "layerList: drbd LUKS storage\nlinstor.csi.linbit.com/encryption: false",
        ] {
            assert!(parse(class).unwrap().encrypted, "{class}");
        }
    }

    #[test]
    fn typos_and_lost_guarantees_are_rejected() {
        for line in [
            "numberOfReplica: 3",
            "linstor.csi.linbit.org/autoPlace: 3",
            "layerList: drbd lusk storage",
            "encryption: on",
            "replicaZoneSoftAntiAffinity: disable",
            "nodeList: a b",
            "doNotPlaceWithRegex: ^db",
            "xReplicasOnDifferent: zone: 2",
            "fromBackup: s3://bucket",
            "backingImage: debian",
            r#"recurringJobSelector: [{"name": "nightly"}]"#,
            "DrbdOptions/Resource/quorum-minimum-redundancy: all",
            "property.linstor.csi.linbit.com/sys/fs/blkio_throttle_write: 1048576",
        ] {
            let rejection = parse(line).unwrap_err();
            assert_eq!(rejection.code(), tonic::Code::InvalidArgument);
            let name = line.split(':').next().unwrap();
            assert!(rejection.message().contains(name), "{rejection:?}");
        }
    }
}
