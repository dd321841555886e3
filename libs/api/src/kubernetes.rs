//! The volume properties that describe a Kubernetes claim, and the manifests that recreate it.
//!
//! The CSI driver writes the properties, and backups carry them to the standby. A tenant can set them to anything,
//! so every value is quoted if YAML needs it, and none goes into a comment.

use std::collections::BTreeMap;

use stor_input::text::printable;
use stor_input::yaml::quote;

use crate::objects::{Mirror, Volume};

/// Default name of the CSI driver.
pub const DRIVER: &str = "csi.stor.dev";
/// Property with the namespace of the claim.
pub const NAMESPACE: &str = "kubernetes/namespace";
/// Property with the name of the claim.
pub const CLAIM: &str = "kubernetes/claim";
/// Property with the name of the PersistentVolume.
pub const VOLUME: &str = "kubernetes/volume";
/// Property with the type of the file system, or [`BLOCK`].
pub const FILE_SYSTEM: &str = "kubernetes/file-system";
/// The [`FILE_SYSTEM`] of a raw block volume.
pub const BLOCK: &str = "block";
/// Property with the access modes, separated by commas.
pub const ACCESS_MODES: &str = "kubernetes/access-modes";
/// Property with the mount options, separated by commas, or [`UNKNOWN`].
pub const MOUNT_OPTIONS: &str = "kubernetes/mount-options";
/// Stands for mount options that do not fit into a property.
pub const UNKNOWN: &str = "?";

const GUESS: &str = "  # a guess";

/// The claim of a volume with these properties, as `NAMESPACE/NAME`. That of Nomad has no namespace.
pub fn claim(properties: &BTreeMap<String, String>) -> Option<String> {
    let name = properties.get(CLAIM)?;
    let namespace = properties.get(NAMESPACE);
    Some(namespace.map_or_else(|| name.clone(), |namespace| format!("{namespace}/{name}")))
}

/// What a message calls a volume. Its user knows the claim, and a command takes the name.
pub fn label(name: &str, claim: Option<&str>) -> String {
    claim.map_or_else(
        || name.to_owned(),
        |claim| format!("{} ({name})", printable(claim)),
    )
}

/// Whether a volume with these properties was made for a Kubernetes claim.
pub fn has_claim(properties: &BTreeMap<String, String>) -> bool {
    [CLAIM, VOLUME, FILE_SYSTEM]
        .iter()
        .any(|key| properties.contains_key(*key))
}

impl Mirror {
    /// See [`label`].
    pub fn label(&self) -> String {
        label(&self.name, claim(&self.properties).as_deref())
    }

    /// YAML of a PersistentVolume for the mirror's volume, and of a claim that is bound to it. Deleting them keeps
    /// the volume. Each document starts with `---`, so the results for several mirrors can be concatenated.
    pub fn manifests(&self) -> String {
        let claimed = Claimed {
            name: &self.name,
            properties: &self.properties,
            size_bytes: self.size_bytes,
            encrypted: self.encrypted,
            has_tenant: self.tenant.is_some(),
        };
        claimed.manifests()
    }
}

impl Volume {
    /// See [`claim`].
    pub fn claim(&self) -> Option<String> {
        claim(&self.properties)
    }

    /// See [`label`].
    pub fn label(&self) -> String {
        label(&self.name, self.claim().as_deref())
    }

    /// Like [`Mirror::manifests`], if the volume was made for a claim.
    pub fn manifests(&self) -> Option<String> {
        let claimed = Claimed {
            name: &self.name,
            properties: &self.properties,
            size_bytes: self.size_bytes,
            encrypted: self.encrypted,
            has_tenant: self.tenant.is_some(),
        };
        has_claim(&self.properties).then(|| claimed.manifests())
    }
}

/// The properties of a claim for a copy of the volume. Its PersistentVolume and its namespace end with `-SUFFIX`, so
/// the workload's manifests fit the copy, and the original claim stays free.
pub fn claim_of_copy(properties: &BTreeMap<String, String>, suffix: &str) -> BTreeMap<String, String> {
    let copy = |(key, value): (&String, &String)| match key.as_str() {
        NAMESPACE | VOLUME => Some((key.clone(), format!("{value}-{suffix}"))),
        CLAIM | FILE_SYSTEM | ACCESS_MODES | MOUNT_OPTIONS => Some((key.clone(), value.clone())),
        _ => None,
    };
    let mut claim: BTreeMap<_, _> = properties.iter().filter_map(copy).collect();
    if claim.contains_key(CLAIM) {
        claim
            .entry(NAMESPACE.to_owned())
            .or_insert_with(|| format!("default-{suffix}"));
    }
    claim
}

/// What the manifests need of a volume.
struct Claimed<'a> {
    name: &'a str,
    properties: &'a BTreeMap<String, String>,
    size_bytes: u64,
    encrypted: bool,
    has_tenant: bool,
}

impl Claimed<'_> {
    fn manifests(&self) -> String {
        let property = |key: &str| self.properties.get(key).map(String::as_str);
        let or_guess = |key, default| property(key).map_or_else(|| quote(default) + GUESS, quote);
        let (namespace, claim) = (or_guess(NAMESPACE, "default"), or_guess(CLAIM, self.name));
        let (name, handle) = (quote(property(VOLUME).unwrap_or(self.name)), quote(self.name));
        let access_modes = match property(ACCESS_MODES) {
            Some(modes) => format!("[{}]", modes.split(',').map(quote).collect::<Vec<_>>().join(", ")),
            None => format!("[ReadWriteOnce]{GUESS}"),
        };
        let file_system = format!("\n    fsType: {}", or_guess(FILE_SYSTEM, "ext4"));
        let (mode, mode_note, file_system) = match property(FILE_SYSTEM) {
            Some(BLOCK) => ("Block", "", ""),
            Some(_) => ("Filesystem", "", file_system.as_str()),
            None => ("Filesystem", GUESS, file_system.as_str()),
        };
        let mount_options = match property(MOUNT_OPTIONS) {
            Some(UNKNOWN) => format!("\n  mountOptions: []{GUESS}"),
            // One item, because an SELinux context has commas of its own.
            Some(options) => format!("\n  mountOptions: [{}]", quote(options)),
            None => String::new(),
        };
        // Kubernetes passes the content of a Secret to the driver, but not its name.
        let secret = self.encrypted.then(|| {
            let namespace = quote(property(NAMESPACE).unwrap_or("default"));
            format!("\n    nodeStageSecretRef: {{name: stor-key, namespace: {namespace}}}{GUESS}")
        });
        let (secret, size) = (secret.unwrap_or_default(), self.size_bytes);
        let warning = if self.has_tenant {
            ""
        } else {
            "\n# This volume has no tenant. The CSI driver finds only the volumes of its tenant."
        };
        let common = format!(
            r#"storageClassName: ""  # to allow expansion, name a class in both objects
  accessModes: {access_modes}
  volumeMode: {mode}{mode_note}"#
        );
        format!(
            r#"---{warning}
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {name}
spec:
  {common}{mount_options}
  capacity: {{storage: "{size}"}}
  persistentVolumeReclaimPolicy: Retain
  claimRef:
    namespace: {namespace}
    name: {claim}
  csi:
    driver: {DRIVER}  # the chart's default
    volumeHandle: {handle}{file_system}{secret}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  namespace: {namespace}
  name: {claim}
spec:
  {common}
  resources: {{requests: {{storage: "{size}"}}}}
  volumeName: {name}
"#
        )
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;

    fn mirror(properties: &[(&str, &str)]) -> Mirror {
        Mirror {
            name: "kc1.db".into(),
            tenant: Some("kc1".into()),
            size_bytes: 4096,
            properties: properties
                .iter()
                .map(|&(key, value)| (key.into(), value.into()))
                .collect(),
            ..Mirror::default()
        }
    }

    fn parsed(mirror: &Mirror) -> [Value; 2] {
        let text = mirror.manifests();
        let documents =
            serde_yaml_ng::Deserializer::from_str(&text).map(|one| Value::deserialize(one).unwrap());
        documents.collect::<Vec<_>>().try_into().unwrap()
    }

    #[test]
    fn recorded_claim_is_bound_without_a_guess() {
        let mirror = mirror(&[
            (NAMESPACE, "shop"),
            (CLAIM, "123"),
            (VOLUME, "pvc-1"),
            (FILE_SYSTEM, "xfs"),
            (ACCESS_MODES, "ReadWriteMany,ReadWriteOnce"),
            (MOUNT_OPTIONS, "noatime"),
        ]);
        assert!(!mirror.manifests().contains(GUESS));
        let [volume, claim] = parsed(&mirror);
        let expected = json!({
            "storageClassName": "", "accessModes": ["ReadWriteMany", "ReadWriteOnce"],
            "volumeMode": "Filesystem", "mountOptions": ["noatime"], "capacity": {"storage": "4096"},
            "persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": "shop", "name": "123"},
            "csi": {"driver": DRIVER, "volumeHandle": "kc1.db", "fsType": "xfs"},
        });
        assert_eq!(volume["spec"], expected);
        assert_eq!(claim["metadata"], expected["claimRef"]);
        assert_eq!(claim["spec"]["volumeName"], volume["metadata"]["name"]);
        assert_eq!(claim["spec"]["resources"]["requests"], expected["capacity"]);
    }

    #[test]
    fn encrypted_block_volume_has_a_guessed_secret_and_no_file_system() {
        let mut mirror = mirror(&[(NAMESPACE, "shop"), (FILE_SYSTEM, BLOCK)]);
        mirror.encrypted = true;
        let [volume, claim] = parsed(&mirror);
        let secret = json!({"name": "stor-key", "namespace": "shop"});
        let expected = json!({"driver": DRIVER, "volumeHandle": "kc1.db", "nodeStageSecretRef": secret});
        assert_eq!(volume["spec"]["csi"], expected);
        assert_eq!(claim["spec"]["volumeMode"], "Block");
        // The Secret, and in both objects the claim's name and the access modes.
        assert_eq!(mirror.manifests().matches(GUESS).count(), 5);
    }

    #[test]
    fn properties_stay_text() {
        for text in [
            "no",
            "a\n---\nkind: Pod",
            "\"}] # \\",
            "*a",
            "\u{85}\u{2028} \u{fffe}\u{1b}🜚",
        ] {
            let keys = [NAMESPACE, CLAIM, VOLUME, FILE_SYSTEM, ACCESS_MODES, MOUNT_OPTIONS];
            let mut mirror = mirror(&keys.map(|key| (key, text)));
            mirror.encrypted = true;
            let [volume, claim] = parsed(&mirror);
            assert_eq!(claim["metadata"], json!({"namespace": text, "name": text}));
            for path in ["/accessModes/0", "/mountOptions/0", "/csi/fsType"] {
                assert_eq!(volume["spec"].pointer(path).unwrap(), text);
            }
        }
    }
}
