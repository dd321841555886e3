//! API objects for volumes, replicas, scrubs, placement and tombstones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Attachment, ChecksumStatus, Checksums, DeletedVolume, LastBackup, LocalityStatus};

/// The sector size of a volume that requests none.
pub const DEFAULT_SECTOR_SIZE: u32 = 4096;

fn default_sector_size() -> u32 {
    DEFAULT_SECTOR_SIZE
}

/// Request to create a volume. Repeating the request with the same values returns the same volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// Volume name.
    pub name: String,
    /// Size in bytes, rounded up to a multiple of 4096.
    pub size_bytes: u64,
    /// Class that provides defaults for absent fields.
    #[serde(default)]
    pub class: Option<String>,
    /// Number of replicas.
    #[serde(default)]
    pub replicas: Option<u8>,
    /// Pool in which replicas are placed.
    #[serde(default)]
    pub pool: Option<String>,
    /// Tags that a pool must have.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Anti-affinity: a node property whose value must differ for every replica.
    #[serde(default)]
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas.
    #[serde(default)]
    pub together: Option<String>,
    /// Preferred topology: properties of the nodes that will use the volume. With `together`, the replicas
    /// are placed in this topology if all of them fit. Applies only at creation and is not stored with the
    /// volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub near: BTreeMap<String, String>,
    /// Minimum number of in-sync replicas. Default: 1, or 2 with 3 or more replicas.
    #[serde(default)]
    pub min_in_sync: Option<u8>,
    /// The tenant that owns the volume. Default: the tenant of the caller's token, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Logical sector size in bytes, 512 or 4096. Default: the value of the class, or else 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Encrypts the volume: its data key, wrapped by the client. A repeated request keeps the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// What the client calls the key that it wrapped with. It is only shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
    /// Places the replicas only on these nodes, at most 4096. A name of no storage node has no effect. Applies
    /// only at creation and is not stored with the volume. Default: any node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Checksums at rest. Default: the value of the class, or else on if the whole cluster supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<Checksums>,
    /// The first properties of the volume, other than those that begin with `stor/`. A repeated request does not
    /// change them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
}

/// Lifecycle state and health of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeState {
    /// The volume's replicas are being created.
    Creating,
    /// Every replica is in sync.
    Healthy,
    /// At least one replica is not in sync.
    Degraded,
    /// No status has been reported yet: the leader was just elected and the nodes have not connected to it.
    Unknown,
    /// I/O is suspended: an in-sync replica is unreachable and cannot be removed from the in-sync set, or the
    /// controllers are unreachable.
    Suspended,
    /// The volume cannot be served; see `reason`.
    Failed,
    /// The catalogue is, or may be, older than the volume's data. The volume is locked until this is resolved
    /// (`storctl volume adopt`).
    CatalogueBehind,
    /// The volume's replicas are being removed.
    Deleting,
}

/// User-visible state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaState {
    /// The replica's storage is being created.
    Creating,
    /// The replica has every acknowledged write.
    InSync,
    /// The replica has missed writes and is waiting for a resync.
    Stale,
    /// The replica is being resynced.
    Syncing,
    /// Its node is not connected.
    Offline,
    /// Its node reports that the replica cannot be used.
    Failed,
    /// The replica is being removed.
    Deleting,
}

/// One replica of a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Replica {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Replica ID within the volume. IDs are never reused.
    pub id: u32,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// State of the replica.
    pub state: ReplicaState,
    /// Whether the replica is in the in-sync set.
    pub in_sync: bool,
    /// Why the replica is out of sync or has failed. Otherwise empty.
    pub reason: String,
    /// Allocated space in bytes, as reported by the file system.
    pub allocated_bytes: u64,
    /// Resync progress, 0 to 100. It is 100 for an in-sync replica, and null for an out-of-sync replica with
    /// no resync running.
    #[serde(default)]
    pub resync_percent: Option<f64>,
    /// Bytes the running resync still has to copy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub resync_left_bytes: Option<u64>,
    /// The replica is pending removal. It is removed as soon as the volume's engine no longer needs it.
    #[serde(default)]
    pub leaving: bool,
    /// ID of the replica that this replica replaces once it is in sync.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<u32>,
}

/// State of a scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ScrubState {
    /// The replicas are being compared, or the scrub is waiting; see `reason`.
    Running,
    /// The whole volume was compared.
    Complete,
    /// Aborted: too many mismatches.
    TooMuch,
    /// Cancelled on request.
    Cancelled,
    /// Abandoned because it did not finish in time.
    Overdue,
}

/// The running or most recent scrub of a volume. A scrub compares all replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Scrub {
    /// Run number. Increases with each scrub of the volume.
    pub run: u64,
    /// State of the scrub.
    pub state: ScrubState,
    /// Why the scrub is not making progress. Otherwise empty.
    pub reason: String,
    /// Whether the cluster started the scrub automatically.
    pub scheduled: bool,
    /// Whether mismatches are only reported and not repaired.
    pub check_only: bool,
    /// Node whose replica is authoritative when the correct data cannot be determined. If absent, such
    /// mismatches are not repaired.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub prefer: Option<String>,
    /// Progress, 0 to 100.
    pub percent: f64,
    /// Bytes compared.
    pub compared_bytes: u64,
    /// Rate limit for reads from each replica, in bytes per second.
    pub bytes_per_second: u64,
    /// Number of mismatched or unreadable extents found.
    pub found: u32,
    /// Number of those extents that were resolved without quorum, from a replica that is not known to be
    /// correct.
    pub chosen: u32,
    /// Number of extents repaired.
    pub mended: u32,
    /// Number of extents that still differ.
    pub remaining: u32,
    /// When the scrub started.
    pub begun: String,
    /// When the scrub ended.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ended: Option<String>,
    /// When a scrub of the volume last ran to completion.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub last_complete: Option<String>,
    /// Number of unacknowledged findings from this and earlier scrubs. A scrub that finds nothing resets it
    /// to 0.
    pub unacknowledged: u64,
}

/// Request to start a scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScrubSpec {
    /// Report mismatches without repairing them.
    #[serde(default)]
    pub check_only: bool,
    /// Node whose replica is authoritative when there is no majority: when two replicas differ, or three all
    /// differ from each other. If absent, such mismatches are not repaired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer: Option<String>,
    /// Rate limit for reads from each replica, in bytes per second. Default: the cluster's setting.
    #[serde(default)]
    pub bytes_per_second: Option<u64>,
}

/// Request to add a replica to a volume. Absent fields are chosen by the volume's placement rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicaSpec {
    /// Node for the new replica.
    #[serde(default)]
    pub node: Option<String>,
    /// Pool for the new replica.
    #[serde(default)]
    pub pool: Option<String>,
    /// ID of the replica to replace. It is removed when the new replica is in sync.
    #[serde(default)]
    pub replaces: Option<u32>,
}

/// Request to change a volume. Its settings change together or not at all. `size_bytes` must come alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeChange {
    /// New size in bytes, rounded up to a multiple of 4096. A volume cannot shrink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Minimum number of in-sync replicas; below it, I/O is suspended. Must not exceed the number of replicas
    /// that are currently in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_in_sync: Option<u8>,
    /// Sets these properties; an empty value removes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
    /// Replaces the I/O rate limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
    /// New class. It replaces all placement rules that the volume was created with. Replicas that do not
    /// match the class are replaced, and replicas are added or removed to reach its replica count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
}

/// Rate limits for the client I/O of a volume. An absent field or 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Maximum read and write requests per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    /// Maximum bytes read and written per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

impl Limits {
    /// Whether neither rate is limited.
    pub fn is_unlimited(&self) -> bool {
        self.iops.unwrap_or(0) == 0 && self.bytes_per_second.unwrap_or(0) == 0
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// Volume name.
    pub name: String,
    /// Unique ID of the volume.
    pub id: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Target size in bytes while a resize is pending.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub growing_to_bytes: Option<u64>,
    /// Class from which the volume was created.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub class: Option<String>,
    /// The tenant that owns the volume. Absent if it belongs to no tenant.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<String>,
    /// Descriptive properties, such as the volume's Kubernetes claim.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
    /// I/O rate limits.
    #[serde(default)]
    pub limits: Limits,
    /// The volume has not been used yet, except to create a file system.
    #[serde(default)]
    pub blank: bool,
    /// Lifecycle state and health.
    pub state: VolumeState,
    /// Why the volume is not healthy. Otherwise empty.
    pub reason: String,
    /// Epoch of the most recent engine.
    pub epoch: u64,
    /// Membership version: the number of changes to the in-sync set.
    pub config: u64,
    /// Minimum number of in-sync replicas.
    pub min_in_sync: u8,
    /// The volume's replicas.
    pub replicas: Vec<Replica>,
    /// The volume's attachments.
    pub attachments: Vec<Attachment>,
    /// The running or most recent scrub.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub scrub: Option<Scrub>,
    /// Creation time.
    pub created: String,
    /// Catalogue revision of its last change.
    pub revision: u64,
    /// Logical sector size in bytes.
    #[serde(default = "default_sector_size")]
    pub sector_size: u32,
    /// Whether the volume is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// The data key, wrapped with a key that the cluster does not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// What the client called that key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
    /// Since when the volume has that key, if that is known. A clone has the time of its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_since: Option<String>,
    /// The limit on the sum of the I/O of all volumes of its tenant.
    #[serde(default, skip_serializing_if = "Limits::is_unlimited")]
    pub tenant_limits: Limits,
    /// The attached, online nodes on which the device is open. Nodes report the use of a device only if the
    /// volume has the property `stor/drbd-name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_on: Vec<String>,
    /// The attached, online nodes on which the device is not open. The use on a node in neither list is unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle_on: Vec<String>,
    /// The attached, offline nodes whose engine still runs, and whose device may be open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline_running: Vec<String>,
    /// The nodes of `offline_running` from which the replicas have received a write in the last 30 s.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline_writing: Vec<String>,
    /// The attached, offline nodes that do not use the volume: the engine is gone or cut off, or the device was
    /// idle and nothing is written. The use on a node in none of these lists is unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline_unused: Vec<String>,
    /// The attached, online nodes on which the device has yet to grow to the volume's size.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub growing_on: Vec<String>,
    /// Whether the volume was deleted and is kept only for its snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
    /// Whether the volume is protected against deletion and rollback.
    #[serde(default)]
    pub protected: bool,
    /// The checksums and the known damage.
    #[serde(default)]
    pub checksums: ChecksumStatus,
    /// Whether the volume has a replica where it is used. Absent if its data locality is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<LocalityStatus>,
    /// The newest good backup. Absent if the cluster knows of none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<LastBackup>,
    /// Names of the schedules that cover the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<String>,
    /// Whether the volume is the standby of a mirror. It cannot be attached until it is promoted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Whether a restore in place has begun and not succeeded. The volume cannot be attached meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_incomplete: bool,
    /// The snapshot with the content from before that restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_snapshot: Option<String>,
    /// Present while replicas lack data of the backup or the NBD export that the volume was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill: Option<super::Fill>,
    /// The volume is a read-only view of a backup. It is deleted once this time has passed and it is detached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view_ends: Option<String>,
    /// The limits in force: the lowest of `limits` and the ceilings of the tenant and the class. Absent if no
    /// ceiling applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_limits: Option<Limits>,
    /// The placement rules that were given for the volume itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<PlacementRules>,
    /// The settings of its class that have changed since the volume got them, such as `replicas` or `pool`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_rules: Vec<String>,
    /// The iSCSI or NVMe/TCP target that exports the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Present if the volume is in the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<DeletedVolume>,
    /// The names that the volume had before, oldest first. Its earlier backups are stored under them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_names: Vec<String>,
    /// What its rollbacks have overwritten and the trash still keeps, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwritten: Vec<super::OverwrittenContent>,
}

impl Volume {
    /// The reason and the remedy if a mirror or a restore in place keeps the volume from being attached.
    pub fn attach_obstacle(&self) -> Option<(String, String)> {
        let name = &self.name;
        if self.standby {
            return Some((
                format!("volume {name} is the standby of a mirror"),
                format!("run `storctl mirror promote {name}`, or use a clone"),
            ));
        }
        self.restore_incomplete.then(|| {
            let back = self.restore_snapshot.as_ref().map_or_default(|snapshot| {
                format!(
                    ", or return to the previous content with `storctl snapshot rollback {name}@{snapshot}`"
                )
            });
            (
                format!("the restore into volume {name} is incomplete"),
                format!("wait for the restore, or repeat it if it has failed{back}"),
            )
        })
    }

    /// Whether it was deleted, and has given up its name. One that is kept only for its snapshots has not.
    pub fn is_in_trash(&self) -> bool {
        self.deleted
            .as_ref()
            .is_some_and(|deleted| deleted.name != self.name)
    }

    /// The state as people read it. Replicas that are in sync do not make a volume usable.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            _ if self.is_in_trash() => "in-trash",
            VolumeState::Healthy | VolumeState::Degraded if self.restore_incomplete => "restore-incomplete",
            state => super::word(&state),
        }
    }

    /// The space of its present data, on all replicas together.
    pub fn allocated_bytes(&self) -> u64 {
        self.replicas.iter().map(|one| one.allocated_bytes).sum()
    }
}

/// The placement rules of a volume, without those of its class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacementRules {
    /// Pool in which replicas are placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Tags that a pool must have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// A node property whose value must differ for every replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
    /// A node property whose value must be the same for all replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub together: Option<String>,
}

/// Request to replace the wrapped key of an encrypted volume. Both values must wrap the same data key, which the
/// cluster cannot check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rekey {
    /// The volume's current wrapped key.
    pub old_wrapped_key: String,
    /// The new wrapped key.
    pub new_wrapped_key: String,
    /// What the client calls the new key. It is only shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_name: Option<String>,
}

/// Request to adopt a volume from its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeAdoption {
    /// ID of a volume that is not in the catalogue. The volume gets the name in the request path. If absent,
    /// the existing volume with that name is adopted.
    #[serde(default)]
    pub id: Option<String>,
    /// Adopt even if some replicas that may hold newer data have not been reported.
    #[serde(default)]
    pub force: bool,
    /// Tenant for a volume that is not in the catalogue. Default: no tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Sector size of a volume that is not in the catalogue. Default: what its replicas record, or else 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Wrapped key of an encrypted volume. Default: what its replicas record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
}

/// The result of a forced volume deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Deletion {
    /// Volume name. It can now be reused.
    pub name: String,
    /// ID of the deleted volume.
    pub id: String,
    /// All replicas that await removal. Online nodes remove theirs shortly.
    pub left_behind: Vec<Tombstone>,
}

/// Progress of the removal of a deleted volume's replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TombstoneState {
    /// The node is about to remove the replica.
    Removing,
    /// The node is offline. It removes the replica when it reconnects.
    Offline,
    /// The node reports that it cannot remove the replica.
    Failed,
}

/// A replica of a deleted volume, which its node has not removed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tombstone {
    /// Name of the deleted volume.
    pub volume: String,
    /// ID of the deleted volume.
    pub volume_id: String,
    /// Replica ID.
    pub replica: u32,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// Size of the deleted volume in bytes.
    pub size_bytes: u64,
    /// Allocated space in bytes as last reported, or null if it was never reported. Never exceeds the size.
    pub allocated_bytes: Option<u64>,
    /// Progress of the removal.
    pub state: TombstoneState,
    /// Why the replica has not been removed. Empty while it is being removed.
    pub reason: String,
    /// When the volume was deleted.
    pub deleted: String,
}
