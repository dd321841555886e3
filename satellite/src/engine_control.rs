//! Between a node's agent and its engine processes: a unix socket per engine, which the engine listens
//! on and the agent dials, so that a restarted agent finds the engines that went on without it.
//!
//! Each message is a little-endian `u32` length (at most [`MAX_MESSAGE`]) and that many bytes of JSON
//! (`{"kind": content}`: a tag inside the content would make serde refuse the numbers that are keys of a
//! row's replicas). The
//! engine's [`FromEngine::Hello`] carries the descriptor of the FUSE connection (`SCM_RIGHTS`) when it has
//! one, so that the agent can keep it open beyond the engine's end.
//!
//! Engines keep running while the agent is upgraded, so the two may be of different releases. Unknown fields are
//! ignored, but an unknown message ends the connection. Each side therefore announces its [`Features`], the engine in
//! its hello and the agent in its configuration, and sends a new message only to a side that has announced it.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stor_attach_token::SignedRight;
use stor_replication::engine::{ReplicaFault, SnapshotAsk, SnapshotStage};
use stor_replication::ids::{Epoch, Milestone, ReplicaId, ScrubRun, SnapshotId, VolumeId};
use stor_replication::scrub::ScrubAsk;
use stor_replication::volume_row::{Change, Refusal, VolumeRow};

/// Largest message, bytes.
pub const MAX_MESSAGE: usize = 1 << 20;

/// An engine with [`Features::HEARTBEAT`] reports at least this often.
pub const HEARTBEAT: Duration = Duration::from_secs(5);

/// A set of control socket features. A bit is never reused. Release 0.1.0 has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Features(u64);

impl Features {
    /// The engine's data thread reports every [`HEARTBEAT`], so silence means that it hangs.
    pub const HEARTBEAT: Self = Self(1);

    /// Every feature of this version.
    pub const SUPPORTED: Self = Self::HEARTBEAT;

    /// Whether all of `features` are in the set.
    pub fn contains(self, features: Self) -> bool {
        self.0 & features.0 == features.0
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// How an engine's device is reached.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "transport")]
pub enum Transport {
    /// NBD on a unix socket.
    Socket {
        /// Where the engine listens.
        path: PathBuf,
    },
    /// The same, with the kernel as the only client.
    Nbd {
        /// Where the engine listens.
        path: PathBuf,
    },
    /// Requests of a device of the kernel's ublk driver.
    Ublk {
        /// Its number.
        device: u32,
        /// What the kernel says of it if it is the right one.
        mark: u64,
    },
    /// FUSE requests on the descriptor handed over at the engine's start (`--fuse-fd`).
    Fuse,
    /// No device: the engine only heals.
    None,
}

/// Agent to engine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ToEngine {
    /// All an engine has to know; the first message, and again whenever any of it changes.
    Configure(Box<Config>),
    /// The outcome of [`FromEngine::Propose`]. No outcome is ever made up: when
    /// the agent can't learn it, it keeps asking.
    Outcome {
        /// The proposal's number.
        id: u64,
        /// The row after it, or the row as it is when the change was refused.
        row: VolumeRow,
        /// Why it was refused.
        refusal: Option<Refusal>,
    },
    /// Drain, flush, tell [`FromEngine::Stopped`] and end.
    Stop,
}

/// The most that an engine does for its node's clients in a second; `None`: as much as it can.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Requests.
    pub requests: Option<u64>,
    /// Bytes read and written.
    pub bytes: Option<u64>,
}

/// See [`ToEngine::Configure`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Config {
    /// Export name for NBD clients.
    pub name: String,
    /// The epoch this engine was started for; it never takes another. 0 while it forwards.
    pub epoch: Epoch,
    /// The catalogue's row.
    pub row: VolumeRow,
    /// `host:port` of each replica's server, where known.
    pub addresses: Vec<(ReplicaId, String)>,
    /// Where the device is served.
    pub transport: Transport,
    /// Refuse writes.
    pub read_only: bool,
    /// What clients get.
    #[serde(default)]
    pub limits: Limits,
    /// The snapshot to be made now.
    #[serde(default)]
    pub snapshot: Option<SnapshotAsk>,
    /// The scrub that is to go on. Not by the name `scrub`: engines that know that one would choose among two copies that differ.
    #[serde(default, rename = "comparison")]
    pub scrub: Option<ScrubAsk>,
    /// What replicas are opened with; renewed as long as the volume is attached.
    #[serde(default)]
    pub right: SignedRight,
    /// The file with the key and certificate of the node, which replicas are shown; read again when it changes.
    #[serde(default)]
    pub identity: PathBuf,
    /// What is sent to replicas need not be encrypted.
    #[serde(default)]
    pub plain: bool,
    /// Another node serves the volume: requests go to its engine. An engine that is told otherwise later becomes the volume's, under
    /// the epoch it is told then.
    #[serde(default)]
    pub forwards: bool,
    /// Number of the attachment.
    #[serde(default)]
    pub attachment: u64,
    /// Other nodes that have the volume: their requests are done here.
    #[serde(default)]
    pub guests: Vec<Guest>,
    /// Revision of the volume in the catalogue that they are of.
    #[serde(default)]
    pub guests_of: u64,
    /// Names the process to the volume's engine, while it forwards: higher than those of all processes before it.
    #[serde(default)]
    pub session: u64,
    /// What the agent supports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub features: Features,
}

/// A node that has a volume beside the one that serves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Guest {
    /// Its name.
    pub node: String,
    /// Number of its attachment.
    pub attachment: u64,
    /// It may not write.
    pub read_only: bool,
}

/// Engine to agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FromEngine {
    /// First message on every connection, and again when it has become the volume's engine. With the FUSE descriptor attached when there is one.
    Hello {
        /// Volume.
        volume: VolumeId,
        /// Epoch it serves, once configured.
        epoch: Option<Epoch>,
        /// It forwards, by this attachment.
        #[serde(default)]
        forwards: Option<u64>,
        /// What the engine supports.
        #[serde(default, skip_serializing_if = "is_default")]
        features: Features,
    },
    /// On every change, and every second while something moves.
    Report(Report),
    /// Wants the catalogue changed. Repeated on every new connection until its outcome is known.
    Propose {
        /// Number, rising.
        id: u64,
        /// What; under the engine's view.
        change: Change,
    },
    /// Ends now. `clean`: drained, flushed, no dirty region.
    Stopped {
        /// As in [`Change::Detach`].
        clean: bool,
        /// As in [`Change::Detach`].
        #[serde(default, skip_serializing_if = "is_default")]
        milestone: Milestone,
    },
}

/// What an engine is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Waits for promises.
    Starting,
    /// Serves.
    Serving,
    /// I/O waits.
    Suspended,
    /// A newer epoch has the volume; ends.
    Fenced,
    /// Can't go on; answers I/O with errors.
    Failed,
    /// Drains.
    Stopping,
}

/// See [`FromEngine::Report`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// What it is doing.
    pub state: State,
    /// Why, when not serving.
    pub reason: String,
    /// Bytes of the volume it serves.
    #[serde(default)]
    pub size: u64,
    /// [`Config::guests_of`], since nobody else's I/O can be done any more but theirs and its own clients'; 0 before.
    #[serde(default)]
    pub guests_of: u64,
    /// Running resyncs.
    pub syncing: Vec<Progress>,
    /// Since the engine began.
    pub counters: Counters,
    /// The snapshot at hand.
    #[serde(default)]
    pub snapshot: Option<(SnapshotId, SnapshotStage)>,
    /// The scrub at hand.
    #[serde(default)]
    pub scrub: Option<Scrub>,
    /// Replicas that hold the volume up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub faults: Vec<Fault>,
    /// Age of the oldest unanswered client request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_wait_seconds: u32,
    /// Changes every [`HEARTBEAT`], so that a report is sent. Zero if the agent does not support that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub heartbeat: u64,
}

/// A replica that holds the volume up. A new kind needs a feature, because an older agent cannot decode it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Which.
    pub replica: ReplicaId,
    /// What is wrong with it.
    pub kind: ReplicaFault,
    /// The address that the engine dials.
    pub address: String,
    /// For an unreachable replica, why the last attempt failed.
    pub error: String,
}

/// How far a scrub is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scrub {
    /// Which.
    pub run: ScrubRun,
    /// Everything before is done.
    pub cursor: u64,
    /// Why it does not go on; empty when it does.
    pub waits: String,
}

/// A running resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Who catches up.
    pub replica: ReplicaId,
    /// Bytes to copy when it began.
    pub total_bytes: u64,
    /// Bytes done.
    pub done_bytes: u64,
}

/// Totals since the engine began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counters {
    /// Requests.
    pub reads: u64,
    /// Bytes.
    pub read_bytes: u64,
    /// Requests.
    pub writes: u64,
    /// Bytes.
    pub written_bytes: u64,
    /// Requests.
    pub flushes: u64,
    /// Bytes copied to replicas that had missed writes.
    pub resynced_bytes: u64,
    /// Bytes copied to make members equal after an unclean end.
    pub repaired_bytes: u64,
    /// Snapshots made.
    #[serde(default)]
    pub snapshots: u64,
    /// How long writes were held for the last one, made or not: microseconds.
    #[serde(default)]
    pub held_last_us: u64,
    /// The longest of these times.
    #[serde(default)]
    pub held_longest_us: u64,
    /// All but one in a hundred of the last 128 of these times were no longer than that.
    #[serde(default)]
    pub held_p99_us: u64,
}
