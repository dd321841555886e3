//! The status that an engine reports: state, resync progress and counters.

use serde::{Deserialize, Serialize};

use crate::ids::ReplicaId;
use crate::latency::Histogram;
#[cfg(doc)]
use crate::volume_row::Change;

/// The externally visible state of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    /// Waiting for the promises of the in-sync replicas.
    Starting,
    /// Serving I/O.
    Serving,
    /// I/O is suspended for the given reason.
    Suspended(String),
    /// An engine with a newer epoch has taken over the volume.
    Fenced,
    /// The engine has failed for the given reason.
    Failed(FailReason),
    /// Draining requests before a shutdown.
    Stopping,
    /// The engine has stopped on request. `clean` has the same meaning as in [`Change::Detach`].
    Stopped {
        /// All requests were drained and flushed, and no region is dirty.
        clean: bool,
    },
}

/// The reason why an engine has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FailReason {
    /// No in-sync replica has all acknowledged writes (R8, R9).
    #[error(
        "every in-sync replica lost acknowledged writes that were not flushed; detach and attach the volume, \
         then check its file system"
    )]
    CacheLost,
    /// A replica has stored a newer view than the catalogue has.
    #[error("catalogue-behind: the catalogue is stale; a replica has stored a newer membership version")]
    CatalogueBehind,
}

/// The progress of a running resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The resync target.
    pub replica: ReplicaId,
    /// Bytes to copy at the start of the resync.
    pub total: u64,
    /// Bytes copied so far.
    pub done: u64,
}

/// Totals since the engine started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Number of read requests.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Number of write and zero requests.
    pub writes: u64,
    /// Bytes written or zeroed.
    pub written_bytes: u64,
    /// Number of flush requests.
    pub flushes: u64,
    /// Bytes copied by resyncs.
    pub resynced_bytes: u64,
    /// Bytes compared or copied by repairs: after an unclean shutdown, after a read error, or by a scrub.
    pub repaired_bytes: u64,
    /// Number of snapshots created.
    pub snapshots: u64,
    /// How long writes were quiesced for the last snapshot attempt, successful or not, in microseconds.
    pub held_last_us: u64,
    /// The longest quiesce duration, in microseconds.
    pub held_longest_us: u64,
    /// The 99th percentile of the last [`super::snapshot::QUIESCE_SAMPLES`] quiesce durations, in
    /// microseconds.
    pub held_p99_us: u64,
}

/// Totals for the requests that the engine has sent to one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaCounters {
    /// Latency of successful reads, writes and flushes, without those of resyncs and repairs.
    pub latency: Histogram,
    /// Number of I/O and copy requests that the replica failed or that timed out.
    pub errors: u64,
}
