//! JSON objects of the API. A `…Spec` is the request body that creates an object.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

mod annotation;
mod attachment;
mod backup;
mod checksums;
mod cluster;
mod disk;
mod engine;
mod enrollment;
mod io;
mod locality;
mod login;
mod mirror;
mod node;
mod node_check;
mod plan;
mod pool;
mod remote;
mod schedule;
mod settings;
mod snapshot;
mod target;
mod tenant;
mod token;
mod trash;
mod usage;
mod volume;
mod webhook;

pub use annotation::{Annotation, is_linstor_definition};
pub use attachment::{Attachment, AttachmentRole, AttachmentSpec, AttachmentState, Counters};
pub use backup::{
    Backup, BackupJob, BackupJobKind, BackupJobState, BackupPin, BackupSpec, CATALOGUE_VOLUME, Fill,
    LastBackup, NbdImport, Pace, RestoreInto, ViewSpec,
};
pub use checksums::{ChecksumChange, ChecksumState, ChecksumStatus, Checksums, DamagedSnapshot};
pub use cluster::ClusterName;
pub use disk::{Disk, DiskPool, ExtensionStatus};
pub use engine::{
    Engine, EngineIssue, EngineRollbackSpec, EngineRollout, EngineRolloutState, EngineUpgradeSpec,
};
pub use enrollment::{Authority, AuthorityBehind, JoinToken, JoinTokenSpec, MemberRole, TokenRenewed};
pub use io::{ClusterHistory, IoRates, IoReport, IoSample, NamedIo, PoolHistory, PoolLoad, UsageSample};
pub use locality::{LOCALITY_PROPERTY, Locality, LocalityStatus};
pub use login::{
    GroupMapping, Login, LoginMethods, LoginRequest, MappingsChange, OidcClient, OidcSettings, Session,
};
pub use mirror::{
    Drill, DrillSpec, Mirror, MirrorGroup, MirrorGroupMember, MirrorGroupSpec, MirrorSpec, MirrorState,
    MirrorSwitch, MirrorsSwitched,
};
pub use node::{
    CANDIDATE_PROPERTY, DEFAULT_CONTROLLERS, DrainState, Mount, Node, NodeChange, NodeKind, NodeLeaving,
    NodeSpec, NodeState, Transport,
};
pub use node_check::{CheckResult, NodeCheck, NodeFinding, StopCheck, StopObstacle};
pub use plan::{CONFIRMED_HEADER, Consequence, ConsequenceKind, PLAN_CHANGED, PlacementVerdict, Plan};
pub use pool::{Class, ClassSpec, Orphan, OrphanRemoval, Pool, PoolChange, PoolSpec, PoolState};
pub use remote::{AccessKey, HandOver, Remote, RemoteChange, RemoteSpec, Secret};
pub use schedule::{
    COPY_OF_PROPERTY, SCHEDULE_PROPERTY, Schedule, ScheduleChange, ScheduleFailure, ScheduleRun,
    ScheduleSpec, ScheduleState, ScheduleTarget,
};
pub use settings::{ClassChange, DEFAULT_REQUEST_TIMEOUT_MS, DEFAULT_SILENCE_TIMEOUT_MS, ReplicaCountChange};
pub use snapshot::{
    Image, ImageChange, RestoreSpec, Snapshot, SnapshotBlocks, SnapshotCopy, SnapshotCopyState,
    SnapshotFreeze, SnapshotPart, SnapshotSpec, SnapshotState, SnapshotsSpec,
};
pub use target::{Target, TargetChange, TargetMove, TargetProtocol, TargetSecrets, TargetSpec, TargetState};
pub use tenant::{NewOwner, Tenant, TenantChange, TenantSpec};
pub use token::{Audited, Identity, NewToken, Token, TokenRole, TokenSpec};
pub use trash::{DeletedVolume, KEEP_DELETED_PROPERTY, OverwrittenContent, VolumeName};
pub use usage::{Usage, UsageDetail, UsageQuery};
pub use volume::{
    DEFAULT_SECTOR_SIZE, Deletion, Limits, PlacementRules, Rekey, Replica, ReplicaSpec, ReplicaState, Scrub,
    ScrubSpec, ScrubState, Tombstone, TombstoneState, Volume, VolumeAdoption, VolumeChange, VolumeSpec,
    VolumeState,
};
pub use webhook::{Webhook, WebhookDelivery, WebhookFormat, WebhookSpec};

/// The API's word for a state or a kind, such as `in-sync`.
pub fn word(state: &impl Serialize) -> &'static str {
    serde_variant::to_variant_name(state).unwrap_or_default()
}

macro_rules! words {
    ($($name:ty),*) => {$(
        impl $name {
            /// Its [`word`].
            pub fn word(self) -> &'static str {
                word(&self)
            }
        }
    )*};
}

words! { BackupJobKind, BackupJobState, ConsequenceKind, MirrorState, ScheduleState, TargetProtocol, TargetState, TokenRole }

/// A page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    /// The objects, ordered by name.
    pub items: Vec<T>,
    /// Pass as `?after=` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// A whole list.
    pub fn of(items: Vec<T>) -> Self {
        Self { items, next: None }
    }
}

/// Information about the leader's catalogue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CatalogueInfo {
    /// ID of the cluster.
    pub cluster_id: String,
    /// ID of the catalogue's timeline. Each restore starts a new timeline.
    pub history: String,
    /// Number of times the catalogue has been restored.
    pub generation: u64,
    /// When the catalogue was restored from a backup. Absent if it was never restored.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub restored: Option<String>,
    /// Index of the last applied log entry.
    pub applied: u64,
}

/// Role of a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ControllerRole {
    /// The Raft leader.
    Leader,
    /// A voting member.
    Follower,
    /// Receives the log but does not vote yet.
    Learner,
}

/// A controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Controller {
    /// Controller name.
    pub name: String,
    /// Raft id.
    pub id: u64,
    /// REST address, `http://host:port`.
    pub api_address: String,
    /// gRPC address, `http://host:port`.
    pub peer_address: String,
    /// Raft role.
    pub role: ControllerRole,
    /// Whether the leader has had recent contact with the controller.
    pub online: bool,
    /// Why it is refused, if it runs but cannot connect. The status has the remedy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub refusal: Option<String>,
    /// Number of log entries by which the controller lags behind the leader, if known.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub lag: Option<u64>,
}

impl Controller {
    /// The state as people read it.
    pub fn state_name(&self) -> &'static str {
        match (self.online, &self.refusal) {
            (true, _) => "online",
            (false, Some(_)) => "refused",
            (false, None) => "offline",
        }
    }
}

/// Severity of an event or health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Informational; no action is needed.
    Info,
    /// Needs the attention of an administrator.
    Warning,
    /// A component or operation has failed.
    Error,
}

/// An entry in the cluster's event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Sequence number. Increases by one with each event.
    pub seq: u64,
    /// When the event occurred.
    pub time: String,
    /// Severity of the event.
    pub severity: Severity,
    /// Kind of event, such as `volume-created` or `replica-removed`.
    pub kind: String,
    /// The affected object, such as `volume/db1` or `node/s1`.
    pub object: String,
    /// The Kubernetes claim of the volume that now has the name in `object`, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Description of the event in one sentence.
    pub message: String,
}

/// Overall health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub enum Health {
    /// No action is needed.
    #[serde(rename = "HEALTH_OK")]
    Ok,
    /// The cluster works, but with reduced redundancy or spare capacity.
    #[serde(rename = "HEALTH_WARN")]
    Warn,
    /// Part of the cluster has failed.
    #[serde(rename = "HEALTH_ERR")]
    Err,
}

/// A failed health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Check {
    /// Code of the check, such as `NODE_OFFLINE` or `VOLUME_DEGRADED`.
    pub code: String,
    /// Severity of the problem.
    pub severity: Severity,
    /// Description of the problem in one sentence.
    pub message: String,
    /// The affected objects, such as `node/s1` or `volume/db1`.
    pub objects: Vec<String>,
    /// Recommended action.
    pub remedy: String,
}

/// A summary of the cluster's status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// Name of the cluster, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// ID of the cluster.
    pub cluster_id: String,
    /// Software version of the leader.
    pub version: String,
    /// Overall health, determined by the most severe check.
    pub health: Health,
    /// The health checks that failed.
    pub checks: Vec<Check>,
    /// All controllers.
    pub controllers: Vec<Controller>,
    /// Online and total counts of storage nodes and diskless nodes.
    pub nodes: StatusNodes,
    /// Pools by name, summed over all nodes.
    pub pools: Vec<StatusPool>,
    /// Number of volumes in each state.
    pub volumes: BTreeMap<String, u64>,
    /// Running resyncs and other background work, one line each.
    pub work: Vec<String>,
    /// The Kubernetes claims of the volumes that the checks name, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, String>,
}

impl Status {
    /// The claim of the volume in a check's object.
    pub fn claim_of(&self, object: &str) -> Option<&str> {
        self.claims.get(volume_of(object)?).map(String::as_str)
    }
}

/// Node counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusNodes {
    /// Storage nodes online.
    pub storage_online: u64,
    /// Total number of storage nodes.
    pub storage: u64,
    /// Diskless nodes online.
    pub diskless_online: u64,
    /// Total number of diskless nodes.
    pub diskless: u64,
}

/// Totals of a pool over all its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusPool {
    /// Pool name.
    pub name: String,
    /// Number of nodes that have the pool.
    pub nodes: u64,
    /// Number of file systems that hold the pool. Lower than `nodes` if satellites on one machine share a
    /// file system.
    #[serde(default)]
    pub filesystems: u64,
    /// Total capacity in bytes.
    pub capacity_bytes: u64,
    /// Free space in bytes.
    pub free_bytes: u64,
}

/// The volume in the object of a check or an event, such as `replica/db1/s1` or `snapshot/db1@monday`.
pub fn volume_of(object: &str) -> Option<&str> {
    let (kind, rest) = object.split_once('/')?;
    let name = rest.split(['/', '@']).next();
    name.filter(|_| ["volume", "replica", "snapshot"].contains(&kind))
}
