//! Command types for volumes and classes.

use serde::{Deserialize, Serialize};
use stor_api::objects::Limits;
use stor_replication::ids::{Epoch, Lineage, ReplicaId, VolumeId};

#[cfg(doc)]
use super::Action;

/// The I/O rate limits that an engine enforces on a volume's clients. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RateLimits {
    /// Maximum number of reads, writes and other data requests per second.
    pub requests: Option<u64>,
    /// Maximum number of bytes read and written per second.
    pub bytes: Option<u64>,
}

impl RateLimits {
    /// Whether any rate is limited.
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }

    /// The lower limit for each rate.
    #[must_use]
    pub fn lowest(self, other: Self) -> Self {
        Self {
            requests: self.requests.into_iter().chain(other.requests).min(),
            bytes: self.bytes.into_iter().chain(other.bytes).min(),
        }
    }
}

impl From<Limits> for RateLimits {
    fn from(limits: Limits) -> Self {
        // SQLite's integers are signed.
        let stored = |limit: u64| (limit > 0).then_some(limit.min(i64::MAX.unsigned_abs()));
        Self {
            requests: limits.iops.and_then(stored),
            bytes: limits.bytes_per_second.and_then(stored),
        }
    }
}

impl From<RateLimits> for Limits {
    fn from(limits: RateLimits) -> Self {
        Self {
            iops: limits.requests,
            bytes_per_second: limits.bytes,
        }
    }
}

/// How long the engines of a class wait for a replica, in milliseconds. `None` selects the default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClassTimeouts {
    /// The limit for a replica that responds to nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence_ms: Option<u32>,
    /// The limit for one request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_ms: Option<u32>,
}

impl ClassTimeouts {
    /// Whether neither timeout is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The settings of a class; see [`super::Action::CreateClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredClassSpec {
    /// Class name.
    pub name: String,
    /// Number of replicas.
    pub replicas: u8,
    /// Name of the pool to place replicas in.
    pub pool: Option<String>,
    /// Tags that a pool must have.
    pub tags: Vec<String>,
    /// The transport to use for attachments.
    pub transport: Option<String>,
    /// The node property that must differ between replicas.
    #[serde(rename = "spread")]
    pub anti_affinity: Option<String>,
    /// The node property that must be equal for all replicas.
    #[serde(rename = "together")]
    pub affinity: Option<String>,
    /// Days between scrubs. `None` uses the cluster default, and 0 disables scheduled scrubs.
    #[serde(default)]
    pub scrub_days: Option<u16>,
    /// Sector size of new volumes, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The timeouts for the replicas of its volumes.
    #[serde(default, skip_serializing_if = "ClassTimeouts::is_default")]
    pub timeouts: ClassTimeouts,
    /// Whether a replica moves to the node that uses the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub locality: bool,
    /// Whether new volumes get checksums. `None`: if the cluster supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
}

impl StoredClassSpec {
    /// Describes each setting that differs from `old`, as in "replicas from 2 to 3".
    pub fn changes_from(&self, old: &Self) -> Vec<String> {
        let millis = |ms: u32| format!("{ms} ms");
        let settings = |spec: &Self| {
            [
                ("replicas", Some(spec.replicas.to_string())),
                ("pool", spec.pool.clone()),
                ("tags", (!spec.tags.is_empty()).then(|| spec.tags.join(","))),
                ("transport", spec.transport.clone()),
                ("spread", spec.anti_affinity.clone()),
                ("together", spec.affinity.clone()),
                ("sector size", spec.sector_size.map(|size| size.to_string())),
                (
                    "checksums",
                    spec.checksums
                        .map(|on| stor_api::objects::Checksums::from(on).to_string()),
                ),
                ("scrub days", spec.scrub_days.map(|days| days.to_string())),
                ("silence timeout", spec.timeouts.silence_ms.map(millis)),
                ("request timeout", spec.timeouts.request_ms.map(millis)),
                ("locality", spec.locality.then(|| "best-effort".to_owned())),
            ]
        };
        let shown = |value: Option<String>| value.unwrap_or_else(|| "unset".to_owned());
        let pairs = settings(old).into_iter().zip(settings(self));
        pairs
            .filter(|(old, new)| old != new)
            .map(|((name, old), (_, new))| format!("{name} from {} to {}", shown(old), shown(new)))
            .collect()
    }
}

/// The settings that a user requested for a volume. They are stored to distinguish a repeated create request
/// from a conflicting one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredVolumeSpec {
    /// Size in bytes, rounded up.
    pub size: u64,
    /// Class name.
    pub class: Option<String>,
    /// Number of replicas.
    pub replicas: Option<u8>,
    /// Name of the pool to place replicas in.
    pub pool: Option<String>,
    /// Tags that a pool must have.
    pub tags: Vec<String>,
    /// The node property that must differ between replicas.
    #[serde(rename = "spread")]
    pub anti_affinity: Option<String>,
    /// The node property that must be equal for all replicas.
    #[serde(rename = "together")]
    pub affinity: Option<String>,
    /// Minimum number of in-sync replicas.
    pub min_in_sync: Option<u8>,
    /// The owning tenant. `None` if the volume belongs to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl StoredVolumeSpec {
    /// Returns this spec with `class` in place of its own replica count and placement settings.
    #[must_use]
    pub fn with_class(&self, class: &str) -> Self {
        Self {
            size: self.size,
            class: Some(class.to_owned()),
            min_in_sync: self.min_in_sync,
            tenant: self.tenant.clone(),
            ..Self::default()
        }
    }
}

/// How clients see a volume's data. Only the wrapped key ever changes, and copies of the volume inherit all of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeFormat {
    /// Logical sector size in bytes, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The data key of an encrypted volume, wrapped by a client. The cluster does not interpret it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
}

impl VolumeFormat {
    /// Whether every release supports the format.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The logical sector size in bytes.
    pub fn sector_bytes(&self) -> u32 {
        self.sector_size.unwrap_or(stor_api::objects::DEFAULT_SECTOR_SIZE)
    }
}

/// A desired number of replicas; see [`super::Action::SetReplicaCount`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaCount {
    /// Number of replicas.
    pub replicas: u8,
    /// Minimum number of in-sync replicas, at most `replicas`. A lower minimum takes effect immediately, and a
    /// higher one when `replicas` replicas are in sync.
    pub min_in_sync: u8,
    /// A user chose the minimum.
    pub explicit: bool,
}

/// The arguments of a forced [`super::Action::DeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForcedDelete {
    /// The volume's epoch as read by the proposer, so that a node that attached the volume later is not
    /// fenced.
    pub expect: Epoch,
    /// Allocated bytes of each replica whose node has reported them.
    pub allocated: Vec<(ReplicaId, u64)>,
}

/// A volume to be created; see [`super::Action::CreateVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Volume ID, generated by the proposer.
    pub id: VolumeId,
    /// Volume name.
    pub name: String,
    /// The initial lineage of the volume's data.
    pub lineage: Lineage,
    /// The requested settings.
    #[serde(rename = "wish")]
    pub spec: StoredVolumeSpec,
    /// The effective minimum number of in-sync replicas.
    pub min_in_sync: u8,
    /// The locations of the replicas, indexed by replica number.
    pub placements: Vec<Placement>,
    /// The format of the volume. One that is restored from a snapshot gets that of its source instead.
    #[serde(default, skip_serializing_if = "VolumeFormat::is_default")]
    pub format: VolumeFormat,
    /// Whether it has checksums. One that is restored from a snapshot gets the setting of its source instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
}

/// The location chosen for one replica, with the assumptions on which the choice is based.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// The revision of the pool when it was chosen.
    pub pool_revision: u64,
    /// Maximum provisioned bytes of the pool, including this replica. Prevents concurrent create requests
    /// from provisioning the same capacity twice, without making them reject each other.
    #[serde(rename = "promise_limit")]
    pub provision_limit: u64,
}

/// The arguments of [`Action::ChangeClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeClass {
    /// The new settings, with the name of the class.
    #[serde(flatten)]
    pub spec: StoredClassSpec,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::DeleteClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteClass {
    /// Class name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::DeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Every node has reported, and none has data of the volume. Deleting it loses nothing, even if its
    /// row is unverified.
    #[serde(default)]
    #[serde(rename = "gone")]
    pub absent: bool,
    /// Delete the volume immediately, and record its replicas as tombstones.
    #[serde(default)]
    pub force: Option<ForcedDelete>,
}

/// The arguments of [`Action::DeleteVolumeAndSnapshots`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteVolumeAndSnapshots {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// No node has data of the volume.
    pub absent: bool,
    /// Delete the volume immediately.
    pub force: Option<ForcedDelete>,
}

/// The arguments of [`Action::DeferVolumeDeletion`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeferVolumeDeletion {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::MarkInitialized`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MarkInitialized {
    /// Volume ID.
    pub volume: VolumeId,
    /// Epoch of the node's engine.
    pub expect: Epoch,
    /// The reporting node.
    pub caller: String,
}
