//! The attachments of a volume.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Request to attach a volume to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachmentSpec {
    /// Node name.
    pub node: String,
    /// `ublk`, `nbd`, `fuse` or `socket`. Default: the transport of the class, or else the best one available
    /// on the node.
    #[serde(default)]
    pub transport: Option<String>,
    /// Attach read-only: writes are rejected.
    #[serde(default)]
    pub read_only: bool,
    /// Take the volume over from the node where it is attached. That node's engine is fenced.
    #[serde(default)]
    pub force: bool,
    /// Allow concurrent attachments on other nodes that also set `shared`.
    #[serde(default)]
    pub shared: bool,
    /// The client creates a file system if the volume is still unformatted, and notifies the node's satellite
    /// before it writes anything else. Intended for programs such as the CSI driver.
    #[serde(default)]
    pub formats: bool,
    /// Reject the request if the node would have more than this number of attached volumes. Default: no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most_volumes: Option<u32>,
}

/// How the I/O of an attachment reaches the replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AttachmentRole {
    /// Primary: the attachment's own engine writes to the replicas.
    #[default]
    Serving,
    /// Secondary: I/O is forwarded to the engine of the serving attachment.
    Forwarding,
}

/// State of an attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AttachmentState {
    /// The engine is being started.
    Attaching,
    /// The engine is serving I/O.
    Attached,
    /// I/O is suspended.
    Suspended,
    /// The engine cannot serve I/O.
    Failed,
    /// The engine is being stopped.
    Detaching,
    /// The node is not connected, so the state is unknown.
    Unknown,
}

/// The attachment of a volume to one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Attachment {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Node name.
    pub node: String,
    /// Transport that exposes the volume on the node.
    pub transport: String,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// Whether other nodes may attach the volume at the same time.
    #[serde(default)]
    pub shared: bool,
    /// Whether the attachment's engine writes to the replicas or forwards its I/O.
    #[serde(default)]
    pub role: AttachmentRole,
    /// Device path on the node; empty for `socket`.
    pub device: String,
    /// URI for NBD clients on the node. Empty for other transports.
    pub nbd_uri: String,
    /// Epoch of the engine that serves it.
    pub epoch: u64,
    /// State of the attachment.
    pub state: AttachmentState,
    /// Why the state is not `attached`. Otherwise empty.
    pub reason: String,
    /// I/O counters since the engine started.
    pub counters: Counters,
}

/// I/O counters of an engine since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Counters {
    /// Number of read requests.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Number of write requests.
    pub writes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Number of flush requests.
    pub flushes: u64,
    /// Bytes copied to replicas that had missed writes.
    pub resynced_bytes: u64,
    /// Bytes copied to make the in-sync replicas consistent after an unclean shutdown.
    pub repaired_bytes: u64,
    /// Number of snapshots created.
    #[serde(default)]
    pub snapshots: u64,
    /// How long writes were paused for the last snapshot attempt, successful or not, in microseconds.
    #[serde(default)]
    pub held_last_us: u64,
    /// The longest write pause for a snapshot, in microseconds.
    #[serde(default)]
    pub held_longest_us: u64,
    /// 99th percentile of the last 128 write pauses, in microseconds.
    #[serde(default)]
    pub held_p99_us: u64,
}
