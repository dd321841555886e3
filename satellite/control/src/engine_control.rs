//! The control protocol between a node's agent and its engine processes. Each engine listens on a unix socket
//! and the agent connects to it, so a restarted agent can reconnect to engines that kept running.
//!
//! Each message is a little-endian `u32` length (at most [`MAX_MESSAGE`]) followed by that many bytes of
//! JSON. The JSON is externally tagged (`{"kind": content}`), because with an internal tag serde would reject
//! the numeric keys of a row's replica map. The engine's [`FromEngine::Hello`] carries the descriptor of the
//! FUSE connection (`SCM_RIGHTS`), if there is one, so that the agent can keep it open after the engine
//! exits.
//!
//! Engines keep running while the agent is upgraded, so the two may be from different releases. Unknown
//! fields are ignored, but an unknown message closes the connection. Each side therefore announces its
//! [`Features`], the engine in its hello and the agent in its configuration, and sends a new message only to
//! a side that has announced it. The agent refuses an engine by the version in its hello, because releases
//! that are too old announce the same features.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stor_attach_token::AttachToken;
use stor_encryption::DataKey;
use stor_replication::engine::{ReplicaCounters, ReplicaFault, SnapshotStage, SnapshotTask, Timeouts};
use stor_replication::ids::{Epoch, Milestone, ReplicaId, ScrubRun, SnapshotId, VolumeId};
use stor_replication::latency::Histogram;
use stor_replication::scrub::ScrubTask;
use stor_replication::volume_row::{Change, Rejection, VolumeRow};

/// Maximum message size in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;

/// An engine's data thread reports at least this often, so silence means that it hangs.
pub const HEARTBEAT: Duration = Duration::from_secs(5);

/// An engine abandons a handover if none of its requests in flight has completed for this time.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Completions extend a handover by at most this time. The agent needs a limit, because an engine that has abandoned
/// the handover completes requests too.
pub const MAX_DRAIN: Duration = Duration::from_mins(1);

/// A set of control socket features. A bit is never reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Features(u64);

impl Features {
    /// The features of this release and of the previous one, which tests each of them.
    pub const SUPPORTED: Self = Self(0x1f);
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The logical sector size of a volume that specifies none.
pub const DEFAULT_SECTOR_SIZE: u32 = 4096;

fn default_sector_size() -> u32 {
    DEFAULT_SECTOR_SIZE
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_default_sector_size(size: &u32) -> bool {
    *size == DEFAULT_SECTOR_SIZE
}

/// How clients access an engine's volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "transport")]
pub enum Transport {
    /// NBD on a unix socket.
    Socket {
        /// The socket on which the engine listens.
        path: PathBuf,
    },
    /// NBD on a unix socket, with the kernel's nbd driver as the only client.
    Nbd {
        /// The socket on which the engine listens.
        path: PathBuf,
    },
    /// A device of the kernel's ublk driver.
    Ublk {
        /// The device index.
        device: u32,
        /// The ownership mark that the device must have.
        mark: u64,
    },
    /// FUSE requests on the descriptor passed at the engine's start (`--fuse-fd`).
    Fuse,
    /// No device: the engine runs only for maintenance, such as an offline resync or a restore in place.
    None,
}

/// A message from the agent to the engine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ToEngine {
    /// The engine's complete configuration. Sent first, and again whenever it changes.
    Configure(Box<Config>),
    /// The outcome of a [`FromEngine::Propose`]. The agent never invents an outcome: it retries until the
    /// catalogue returns one.
    Outcome {
        /// The proposal's ID.
        id: u64,
        /// The row after the change, or the current row if the change was rejected.
        row: VolumeRow,
        /// Why the change was rejected, if it was.
        #[serde(rename = "refusal")]
        rejection: Option<Rejection>,
    },
    /// Drain, flush, send [`FromEngine::Stopped`] and exit.
    Stop,
    /// Like `Stop`, but fail no request: leave new ones to the next engine, and send each NBD connection in a
    /// [`FromEngine::Client`]. The engine continues to serve if it cannot drain within [`DRAIN_TIMEOUT`].
    HandOver,
    /// End the [`Report::resync_delays`].
    ResyncNow,
}

/// The protocol state of an NBD connection that passes to the next engine. It has no unanswered request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NbdConnection {
    /// Structured replies were negotiated.
    pub structured: bool,
    /// The ID of the metadata context `base:allocation`, if it was selected.
    pub allocation_context: Option<u32>,
    /// The start of the next request's header, which was already read from the socket.
    pub received: Vec<u8>,
}

/// Rate limits for an engine's local clients. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum requests per second.
    pub requests: Option<u64>,
    /// Maximum bytes read and written per second.
    pub bytes: Option<u64>,
}

/// An engine's configuration, sent in [`ToEngine::Configure`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Config {
    /// Export name for NBD clients.
    pub name: String,
    /// The epoch at which this engine serves, or 0 while it is a secondary. A primary never changes its
    /// epoch.
    pub epoch: Epoch,
    /// The catalogue's row.
    pub row: VolumeRow,
    /// `host:port` of each replica's server, where known.
    pub addresses: Vec<(ReplicaId, String)>,
    /// The unix socket of the replica server on the engine's own node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub data_socket: Option<PathBuf>,
    /// How clients access the volume.
    pub transport: Transport,
    /// Reject writes.
    pub read_only: bool,
    /// A target exports the device. The engine reports its lease, and leaves requests unanswered when it is fenced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exported: bool,
    /// Every write is made durable before it is acknowledged. The initiator of a target would not learn that a power
    /// cut has taken its unflushed writes, because it simply continues at the next gateway.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writes_through: bool,
    /// The logical sector size in bytes. Requests that are not aligned to it are rejected.
    #[serde(
        default = "default_sector_size",
        skip_serializing_if = "is_default_sector_size"
    )]
    pub sector_size: u32,
    /// The rate limits for local clients.
    #[serde(default)]
    pub limits: Limits,
    /// How long to wait for a replica.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timeouts: Timeouts,
    /// How long the event loop may poll before it sleeps.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_poll: Duration,
    /// The snapshot to create now.
    #[serde(default)]
    pub snapshot: Option<SnapshotTask>,
    /// The scrub to run or continue.
    #[serde(default, rename = "comparison")]
    pub scrub: Option<ScrubTask>,
    /// Set if the volume is encrypted and the engine has a device. Only the first configuration counts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: Option<Encryption>,
    /// The attach token that opens the replicas. It is renewed as long as the volume is attached.
    #[serde(default)]
    #[serde(rename = "right")]
    pub attach_token: AttachToken,
    /// The file with the node's key and certificate for connections to replicas. It is reloaded when it
    /// changes.
    #[serde(default)]
    pub identity: PathBuf,
    /// Connections to replicas may be unencrypted.
    #[serde(default)]
    pub plain: bool,
    /// This is a secondary engine, which forwards its requests to the primary on another node. If a later
    /// configuration clears the flag, the engine is promoted to primary at that configuration's epoch.
    #[serde(default)]
    pub forwards: bool,
    /// The attachment number.
    #[serde(default)]
    pub attachment: u64,
    /// The secondary attachments whose requests this engine executes.
    #[serde(default)]
    #[serde(rename = "guests")]
    pub secondaries: Vec<SecondaryAttachment>,
    /// The revision of the volume's row that `secondaries` was taken from.
    #[serde(default)]
    #[serde(rename = "guests_of")]
    pub secondaries_revision: u64,
    /// Identifies a secondary's process to the primary. Higher than the session of every earlier process.
    #[serde(default)]
    pub session: u64,
    /// What the agent supports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub features: Features,
}

/// How an engine encrypts the data of its local clients.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Encryption {
    /// `None` if the agent does not have the key. A running engine continues, but a new one exits.
    pub key: Option<ExposedKey>,
}

/// A data key that is serialized without protection. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExposedKey(pub DataKey);

impl Serialize for ExposedKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0.expose())
    }
}

impl<'de> Deserialize<'de> for ExposedKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let key = DataKey::from_exposed(&String::deserialize(deserializer)?);
        key.map(Self).map_err(serde::de::Error::custom)
    }
}

/// A secondary attachment: a node that shares the volume and forwards its I/O to the primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecondaryAttachment {
    /// The node's name.
    pub node: String,
    /// The attachment number.
    pub attachment: u64,
    /// The attachment may not write.
    pub read_only: bool,
}

/// A message from the engine to the agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "nearly every message is a report")]
pub enum FromEngine {
    /// The first message on every connection, sent again after a promotion. Carries the FUSE descriptor, if
    /// there is one.
    Hello {
        /// The engine's volume.
        volume: VolumeId,
        /// The engine's epoch, once it is configured.
        epoch: Option<Epoch>,
        /// The attachment number, if this is a secondary engine.
        #[serde(default)]
        forwards: Option<u64>,
        /// What the engine supports.
        #[serde(default, skip_serializing_if = "is_default")]
        features: Features,
        /// The engine's version. The oldest engines send none, and their hello must be decoded to refuse them.
        #[serde(default, skip_serializing_if = "is_default")]
        version: String,
    },
    /// An NBD connection for the next engine, with its socket. Sent during a handover, before `Stopped`.
    Client(NbdConnection),
    /// A status report. Sent on every state change, and every second while counters change.
    Report(Report),
    /// Requests a change in the catalogue. Resent on every new connection until its outcome is known.
    Propose {
        /// The proposal's ID. IDs increase.
        id: u64,
        /// The change, conditional on the engine's view.
        change: Change,
    },
    /// The engine is about to exit. `clean` means that it has drained and flushed, and no region is dirty.
    Stopped {
        /// As in [`Change::Detach`].
        clean: bool,
        /// As in [`Change::Detach`].
        #[serde(default, skip_serializing_if = "is_default")]
        milestone: Milestone,
    },
}

/// The state of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Waiting for promises from the replicas.
    Starting,
    /// Serving I/O.
    Serving,
    /// I/O is blocked until the engine can serve again.
    Suspended,
    /// An engine with a newer epoch serves the volume. This engine exits.
    Fenced,
    /// The engine cannot continue and fails all I/O.
    Failed,
    /// Draining before exit.
    Stopping,
}

/// An engine's status, sent in [`FromEngine::Report`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The engine's state.
    pub state: State,
    /// The reason, if the engine is not serving.
    pub reason: String,
    /// The size of the served volume in bytes.
    #[serde(default)]
    pub size: u64,
    /// Equals [`Config::secondaries_revision`] once only those secondaries and the local clients can still do
    /// I/O. Zero until then.
    #[serde(default)]
    #[serde(rename = "guests_of")]
    pub secondaries_revision: u64,
    /// Running resyncs.
    pub syncing: Vec<Progress>,
    /// Totals since the engine started.
    pub counters: Counters,
    /// The snapshot in progress.
    #[serde(default)]
    pub snapshot: Option<(SnapshotId, SnapshotStage)>,
    /// The scrub in progress.
    #[serde(default)]
    pub scrub: Option<Scrub>,
    /// Replicas that delay or block the volume's I/O.
    #[serde(default, skip_serializing_if = "is_default")]
    pub faults: Vec<Fault>,
    /// The replicas whose resync is delayed after repeated failures, with the remaining seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resync_delays: Vec<(ReplicaId, u64)>,
    /// The offsets of the sectors that are damaged on every replica.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_offsets: Vec<u64>,
    /// The offset of a sector that cannot be confirmed until a scrub has repaired it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disputed_offset: Option<u64>,
    /// The attachment numbers of the secondaries that have no connection to this engine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disconnected_secondaries: Vec<u64>,
    /// Age of the oldest unanswered client request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_wait_seconds: u32,
    /// The requests that have not started, if the replicas have been slower than the clients for some time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backlog: u32,
    /// Changes every [`HEARTBEAT`], so that a report is sent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub heartbeat: u64,
    /// With [`Config::exported`]: the time since boot until which no newer engine can have served the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lease_expiry: Option<Duration>,
    /// Totals for the clients on this node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clients: Box<ClientCounters>,
    /// Totals for each replica. Empty on a secondary.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replicas: Vec<(ReplicaId, ReplicaCounters)>,
}

/// A replica that delays or blocks the volume's I/O. A new kind needs a feature, because an older agent
/// cannot decode it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The affected replica.
    pub replica: ReplicaId,
    /// The kind of fault.
    pub kind: ReplicaFault,
    /// The address that the engine dials.
    pub address: String,
    /// For an unreachable replica, why the last attempt failed.
    pub error: String,
}

/// The progress of a scrub.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scrub {
    /// The ID of the scrub run.
    pub run: ScrubRun,
    /// The offset up to which the volume has been scrubbed.
    pub cursor: u64,
    /// Why the scrub is paused. Empty while it is running.
    #[serde(rename = "waits")]
    pub wait_reason: String,
}

/// A running resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// The replica that is being resynced.
    pub replica: ReplicaId,
    /// Bytes to copy when the resync started.
    pub total_bytes: u64,
    /// Bytes copied so far.
    pub done_bytes: u64,
}

/// Totals since the engine started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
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
    /// How long writes were quiesced for the last snapshot attempt, in microseconds.
    #[serde(default)]
    pub held_last_us: u64,
    /// The longest quiesce time, in microseconds.
    #[serde(default)]
    pub held_longest_us: u64,
    /// The 99th percentile of the last 128 quiesce times, in microseconds.
    #[serde(default)]
    pub held_p99_us: u64,
}

/// Totals for the completed requests of the clients on the engine's node. A forwarded request is counted only
/// by the secondary. Discards and zeroing count only as errors: they transfer no data, and one can cover
/// gigabytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientCounters {
    /// Latency of successful reads.
    pub read_latency: Histogram,
    /// Latency of successful writes.
    pub write_latency: Histogram,
    /// Latency of successful flushes.
    pub flush_latency: Histogram,
    /// Bytes of successful reads.
    pub read_bytes: u64,
    /// Bytes of successful writes.
    pub written_bytes: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// When the latest request completed, in microseconds since boot. Unlike the time of the report, it does
    /// not change while the volume is idle, so it causes no reports.
    pub last_completion_us: u64,
}

// These functions are not generic, so serde's code is compiled here and not in the optimised engine crate.
impl ToEngine {
    /// Parses a message without its length prefix.
    pub fn from_json(text: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(text)
    }
}

impl FromEngine {
    /// Encodes the message without its length prefix.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }
}
