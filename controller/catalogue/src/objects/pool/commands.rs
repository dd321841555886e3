//! The commands of pools, and their disks.

use serde::{Deserialize, Serialize};

use crate::db::words;

/// The storage backend of a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PoolKind {
    /// A directory.
    #[default]
    File,
    /// An LVM thin pool.
    LvmThin,
}

words!(PoolKind { File = "file", LvmThin = "lvm-thin" });

/// A disk, as its node reported it when it was selected for a pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// Device path, `/dev/…`.
    pub path: String,
    /// Size in bytes.
    pub size: u64,
    /// Model name.
    pub model: String,
    /// Serial number.
    pub serial: String,
    /// Additional identifiers, if they were recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<DiskIdentity>,
    /// Permission to wipe the disk. Without it, the disk is only used if it is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "consent")]
    pub wipe_confirmation: Option<WipeConfirmation>,
}

/// A user's confirmation to wipe a disk. It covers only the contents that the disk had at that time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WipeConfirmation {
    /// The reason why the disk was in use, as displayed to the user.
    #[serde(rename = "shown")]
    pub in_use_reason: String,
    /// Fingerprint of the disk's contents. Only the node interprets it.
    #[serde(rename = "content")]
    pub fingerprint: String,
}

/// Identifiers that distinguish a disk from others with the same size, model and serial number. Only the node
/// interprets them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskIdentity {
    /// World-wide identifier.
    pub wwid: String,
    /// ID of the boot in which the disk had `number`.
    pub boot_id: String,
    /// The kernel's disk sequence number.
    pub number: u64,
}

/// The requested settings of a pool; see [`crate::Action::CreatePool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredPoolSpec {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// The storage backend.
    #[serde(default)]
    pub kind: PoolKind,
    /// The directory of a file pool, or `VG/POOL` for a thin pool.
    pub dir: String,
    /// The disks on which a thin pool is created.
    #[serde(default)]
    pub devices: Vec<Device>,
    /// Allow the use of a volume group that Stor did not create.
    #[serde(default)]
    pub adopt: bool,
    /// Tags, sorted and without duplicates.
    pub tags: Vec<String>,
    /// Maximum ratio of provisioned bytes to capacity, in thousandths. An integer compares identically on
    /// every controller.
    pub overprovision_milli: u64,
}

/// The arguments of [`crate::Action::ChangePool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangePool {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The new tags, which replace all existing ones.
    pub tags: Option<Vec<String>>,
    /// The new overprovisioning limit, in thousandths.
    pub overprovision_milli: Option<u64>,
}

/// The arguments of [`crate::Action::PoolsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolsObserved {
    /// The reporting node. Pools of other nodes are ignored.
    pub node: String,
    /// Names of the pools that are now usable.
    pub ready: Vec<String>,
}

/// The arguments of [`crate::Action::PoolFailure`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolFailure {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Whether the storage has failed.
    pub failed: bool,
}

/// The arguments of [`crate::Action::ReplacePool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplacePool {
    /// The new storage. The pool keeps its tags and its overprovisioning limit.
    #[serde(rename = "wish")]
    pub spec: StoredPoolSpec,
    /// The revision at which the pool was observed to have failed.
    pub expect: u64,
    /// Proceed even if the pool holds the last replica of a volume or snapshot.
    pub force: bool,
}

/// The arguments of [`crate::Action::DeletePool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeletePool {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Abandon the pool's snapshot replicas and the pending cleanup of deleted volumes.
    #[serde(default)]
    pub force: bool,
    /// The reason why the node cannot use the pool, if it reported one. Used in the event for a pool that
    /// never became ready.
    #[serde(default)]
    #[serde(rename = "refused")]
    pub unusable_reason: Option<String>,
}

/// The arguments of [`crate::Action::PoolRepaired`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolRepaired {
    /// The reporting node.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// Describes the problem and the repair.
    #[serde(rename = "what")]
    pub description: String,
    /// When the node found the problem, RFC 3339.
    pub found: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The old `wipe` flag covered any contents of any disk, so it does not confirm the loss of the current
    /// contents.
    #[test]
    fn legacy_wipe_flag_is_not_a_wipe_confirmation() {
        let old = r#"{"name":"sp01","node":"s1","kind":"lvm-thin","dir":"vg/thin","adopt":false,"wipe":true,"tags":[],
            "overprovision_milli":20000,"devices":[{"path":"/dev/sdb","size":1,"model":"M","serial":"S"}]}"#;
        let spec: StoredPoolSpec = serde_json::from_str(old).unwrap();
        assert_eq!(spec.devices.len(), 1);
        assert_eq!(spec.devices[0].wipe_confirmation, None);
    }
}
