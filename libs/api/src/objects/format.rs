//! The format of a volume: its sector size and its encryption. The types here extend released ones, whose fields
//! cannot grow.

use std::collections::BTreeMap;
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    ChecksumStatus, Checksums, ClassSpec, DeletedVolume, LastBackup, Limits, Locality, LocalityStatus,
    Volume, VolumeAdoption, VolumeSpec,
};

/// The sector size of a volume that requests none.
pub const DEFAULT_SECTOR_SIZE: u32 = 4096;

fn default_sector_size() -> u32 {
    DEFAULT_SECTOR_SIZE
}

/// Request to create a volume. Repeating the request with the same values returns the same volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = VolumeSpec)]
#[non_exhaustive]
pub struct VolumeRequest {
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

impl From<VolumeSpec> for VolumeRequest {
    fn from(spec: VolumeSpec) -> Self {
        Self {
            name: spec.name,
            size_bytes: spec.size_bytes,
            class: spec.class,
            replicas: spec.replicas,
            pool: spec.pool,
            tags: spec.tags,
            spread: spec.spread,
            together: spec.together,
            near: spec.near,
            min_in_sync: spec.min_in_sync,
            tenant: spec.tenant,
            sector_size: None,
            wrapped_key: None,
            nodes: Vec::new(),
            checksums: None,
            properties: BTreeMap::new(),
        }
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Volume)]
#[non_exhaustive]
pub struct VolumeDetails {
    /// The fields that every release reports.
    #[serde(flatten)]
    #[schema(inline)]
    pub volume: Volume,
    /// Logical sector size in bytes.
    #[serde(default = "default_sector_size")]
    pub sector_size: u32,
    /// Whether the volume is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// The data key, wrapped with a key that the cluster does not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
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
    /// The limits in force: the lowest of `limits` and the ceilings of the tenant and the class. Absent if no
    /// ceiling applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_limits: Option<Limits>,
    /// The placement rules that were given for the volume itself. An older controller omits them.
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
}

/// The placement rules of a volume, without those of its class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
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

impl VolumeDetails {
    /// Adds the format to a volume.
    pub fn new(volume: Volume, sector_size: u32, wrapped_key: Option<String>) -> Self {
        Self {
            volume,
            sector_size,
            encrypted: wrapped_key.is_some(),
            wrapped_key,
            open_on: Vec::new(),
            idle_on: Vec::new(),
            offline_running: Vec::new(),
            offline_writing: Vec::new(),
            offline_unused: Vec::new(),
            growing_on: Vec::new(),
            retired: false,
            protected: false,
            checksums: ChecksumStatus::default(),
            locality: None,
            last_backup: None,
            schedules: Vec::new(),
            standby: false,
            restore_incomplete: false,
            effective_limits: None,
            rules: None,
            outdated_rules: Vec::new(),
            target: None,
            deleted: None,
            former_names: Vec::new(),
        }
    }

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
            (
                format!("the restore into volume {name} is incomplete"),
                "wait for the restore, repeat it, or roll back to the snapshot before-restore-TIME"
                    .to_owned(),
            )
        })
    }
}

impl Deref for VolumeDetails {
    type Target = Volume;

    fn deref(&self) -> &Volume {
        &self.volume
    }
}

/// Request to replace the wrapped key of an encrypted volume. Both values must wrap the same data key, which the
/// cluster cannot check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Rekey {
    /// The volume's current wrapped key.
    pub old_wrapped_key: String,
    /// The new wrapped key.
    pub new_wrapped_key: String,
}

impl Rekey {
    /// A request to replace `old_wrapped_key`.
    pub fn new(old_wrapped_key: impl Into<String>, new_wrapped_key: impl Into<String>) -> Self {
        Self {
            old_wrapped_key: old_wrapped_key.into(),
            new_wrapped_key: new_wrapped_key.into(),
        }
    }
}

/// Request to adopt a volume from its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = VolumeAdoption)]
#[non_exhaustive]
pub struct AdoptionRequest {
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

impl From<VolumeAdoption> for AdoptionRequest {
    fn from(spec: VolumeAdoption) -> Self {
        Self {
            id: spec.id,
            force: spec.force,
            tenant: spec.tenant,
            sector_size: None,
            wrapped_key: None,
        }
    }
}

/// Request to create a class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ClassSpec)]
#[non_exhaustive]
pub struct ClassRequest {
    /// Class name.
    pub name: String,
    /// Number of replicas. 0 selects the default (2).
    #[serde(default)]
    pub replicas: u8,
    /// Pool in which replicas are placed. Default: any pool.
    #[serde(default)]
    pub pool: Option<String>,
    /// Tags that a pool must have. All are required.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Transport for attachments. Default: chosen by probing the node.
    #[serde(default)]
    pub transport: Option<String>,
    /// Anti-affinity: a node property whose value must differ for every replica.
    #[serde(default)]
    pub spread: Option<String>,
    /// Affinity: a node property whose value must be the same for all replicas.
    #[serde(default)]
    pub together: Option<String>,
    /// Days between scheduled scrubs of the class's volumes. 0 disables scheduled scrubs. Default: the
    /// cluster's setting.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub scrub_days: Option<u16>,
    /// Logical sector size of new volumes in bytes, 512 or 4096. Default: 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Milliseconds after which a replica that responds to nothing is ejected, 500 to 30000. Default: 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence_timeout_ms: Option<u32>,
    /// Milliseconds after which a replica that has not completed a request is ejected, 6000 to 120000 and at
    /// least twice the silence timeout. Default: 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout_ms: Option<u32>,
    /// Whether a replica moves to the node that uses the volume. Default: off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// Checksums of new volumes. Default: on if the whole cluster supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<Checksums>,
    /// Seconds for which a deleted volume and its snapshots stay in the trash. Default: 0, which deletes them at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<u64>,
}

impl From<ClassSpec> for ClassRequest {
    fn from(spec: ClassSpec) -> Self {
        Self {
            name: spec.name,
            replicas: spec.replicas,
            pool: spec.pool,
            tags: spec.tags,
            transport: spec.transport,
            spread: spec.spread,
            together: spec.together,
            scrub_days: spec.scrub_days,
            sector_size: None,
            silence_timeout_ms: None,
            request_timeout_ms: None,
            locality: None,
            checksums: None,
            keep_deleted_seconds: None,
        }
    }
}

impl From<ClassRequest> for ClassSpec {
    fn from(spec: ClassRequest) -> Self {
        Self {
            name: spec.name,
            replicas: spec.replicas,
            pool: spec.pool,
            tags: spec.tags,
            transport: spec.transport,
            spread: spec.spread,
            together: spec.together,
            scrub_days: spec.scrub_days,
        }
    }
}

/// A volume class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Class)]
#[non_exhaustive]
pub struct ClassDetails {
    /// The specification of the class.
    #[serde(flatten)]
    pub spec: ClassRequest,
    /// The I/O ceiling for each of its volumes.
    #[serde(default, skip_serializing_if = "Limits::is_unlimited")]
    pub ceiling: Limits,
    /// Number of volumes created from the class.
    pub volumes: u64,
    /// Catalogue revision of its last change.
    pub revision: u64,
}
