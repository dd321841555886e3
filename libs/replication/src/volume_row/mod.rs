//! The catalogue's replication state for one volume, and all changes to it.
//!
//! Non-goals: pools, names, tags and placement. The controller stores them separately.

mod decide;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, ScrubRun, SnapshotId, View, VolumeId};
use crate::scrub::ScrubReport;

pub use decide::decide;

/// Maximum number of replicas per volume, in sync or not.
pub const MAX_REPLICAS: usize = 8;

/// The part of a volume's catalogue entry that the data path depends on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeRow {
    /// The volume ID.
    pub volume: VolumeId,
    /// The size in bytes, a multiple of 4096.
    pub size: u64,
    /// Increases with every change of this row.
    pub revision: u64,
    /// The current epoch and membership version. `(0, 0)` until the first attach.
    pub view: View,
    /// The node that may run the engine for `view.epoch`, if the volume is attached.
    pub owner: Option<String>,
    /// The last engine shut down cleanly: no request in flight, everything flushed, no dirty region.
    pub clean: bool,
    /// The value of `clean` at the start of `view.epoch`. It determines whether the engine waits for
    /// unreachable replicas (R5) and whether to expect dirty regions (R8).
    pub clean_before: bool,
    /// The lineage of the volume's data.
    pub lineage: Lineage,
    /// The minimum size of the in-sync set. I/O is suspended instead of shrinking the set further (R16).
    pub min_in_sync: u8,
    /// All replicas of the volume.
    pub replicas: BTreeMap<ReplicaId, ReplicaEntry>,
}

/// One replica in a [`VolumeRow`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaEntry {
    /// The node that stores the replica.
    pub node: String,
    /// The membership version that last added the replica to the in-sync set. Zero for the initial replicas
    /// of a volume, and `None` if it was never in sync. A superblock older than this was restored from a
    /// backup.
    pub joined: Option<ConfigSeq>,
    /// Whether the replica has every acknowledged write.
    pub state: SyncState,
    /// The replica is in sync and marked for removal. Its engine removes it from the volume as soon as that
    /// is safe.
    #[serde(default)]
    #[serde(rename = "leaving")]
    pub pending_removal: bool,
    /// The milestone that the replica had stored at its removal or at the last detach. If it reports a lower
    /// one, it was rolled back.
    #[serde(default)]
    pub milestone: Milestone,
}

impl ReplicaEntry {
    /// Returns whether the replica was never in sync, so that deleting it loses no data.
    pub fn is_new(&self) -> bool {
        self.joined.is_none() && self.state != SyncState::InSync
    }
}

/// The state of a replica in the catalogue. There is no resyncing state, because only the engine tracks
/// resync progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "state")]
pub enum SyncState {
    /// The replica is in the in-sync set.
    InSync,
    /// The replica is out of sync.
    Stale {
        /// The membership version that removed the replica. `None` if it was never in sync and needs a full
        /// resync.
        since: Option<ConfigSeq>,
        /// The reason for the removal.
        reason: EjectReason,
    },
}

/// The reason why a replica left the in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EjectReason {
    /// The replica was added to an existing volume and waits for its first full resync.
    New,
    /// The connection was lost and was not restored in time.
    Unreachable,
    /// A request timed out.
    TimedOut,
    /// A write or flush failed on the replica's disk (R15).
    DiskFailed,
    /// The replica's pool is full.
    NoSpace,
    /// The replica reconnected after losing acknowledged writes (R9).
    CacheLost,
    /// The replica's stored state contradicts the catalogue, or it rejected a request of the current view.
    Disagrees,
    /// The operator removed the replica.
    Operator,
}

impl fmt::Display for EjectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::New => "new",
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timed-out",
            Self::DiskFailed => "disk-failed",
            Self::NoSpace => "no-space",
            Self::CacheLost => "cache-lost",
            Self::Disagrees => "disagrees",
            Self::Operator => "operator",
        })
    }
}

/// The reason why a snapshot could not be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotFailReason {
    /// Not every in-sync replica finished within the time limit for quiescing writes.
    TimedOut,
    /// The in-sync set, a connection or a replica's data changed during the attempt.
    #[serde(rename = "disturbed")]
    Interrupted,
    /// The file system or pool does not support sharing blocks.
    NotSupported,
    /// A pool has no free space.
    NoSpace,
    /// A snapshot replica could not be created or made durable.
    DiskFailed,
    /// The volume's engine stopped.
    Stopped,
}

impl fmt::Display for SnapshotFailReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TimedOut => "timed-out",
            Self::Interrupted => "disturbed",
            Self::NotSupported => "not-supported",
            Self::NoSpace => "no-space",
            Self::DiskFailed => "disk-failed",
            Self::Stopped => "stopped",
        })
    }
}

/// A proposed change to a volume row, with the state that the proposer expects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "change")]
pub enum Change {
    /// Attaches the volume to `owner` under a new epoch.
    Attach {
        /// The node that will run the engine.
        owner: String,
        /// The epoch that the proposer expects.
        expect: Epoch,
        /// Whether to take the volume over from its current owner.
        force: bool,
    },
    /// Starts a new epoch after the owner's engine process has exited. A new engine always needs a new epoch.
    Restart {
        /// The node that restarts its engine. Must be the current owner.
        owner: String,
        /// The epoch of the engine that exited.
        expect: Epoch,
    },
    /// Ends the attachment of epoch `expect`. `clean` may be set only if that engine reported a clean
    /// shutdown.
    Detach {
        /// The epoch that ends.
        expect: Epoch,
        /// All requests were drained and flushed, and no region is dirty.
        clean: bool,
        /// The milestone that every in-sync replica has stored, or zero if the engine reported none (R11).
        #[serde(default, skip_serializing_if = "Milestone::is_zero")]
        milestone: Milestone,
    },
    /// Removes replicas from the in-sync set (R2).
    Remove {
        /// The engine's current view.
        expect: View,
        /// The replicas to remove, each with its reason.
        members: Vec<(ReplicaId, EjectReason)>,
        /// The minimum milestone that each of these replicas has stored.
        #[serde(default)]
        milestone: Milestone,
    },
    /// Adds a resynced replica to the in-sync set (R3).
    Add {
        /// The engine's current view.
        expect: View,
        /// The replica to add.
        member: ReplicaId,
        /// The volume size in bytes when the resync finished. `None` in old entries of the Raft log.
        #[serde(default)]
        size: Option<u64>,
    },
    /// Reports that every in-sync replica has created a snapshot (S4). Only the revision of the row changes.
    /// The controller marks its separate snapshot record as ready.
    SnapshotReady {
        /// The view in which the snapshot was created.
        expect: View,
        /// The snapshot ID.
        snapshot: SnapshotId,
        /// The replicas that have the snapshot.
        members: Vec<ReplicaId>,
        /// The subset of `members` whose copy-on-write snapshot is still being copied. Their nodes report
        /// when it is complete.
        #[serde(default)]
        copying: Vec<ReplicaId>,
    },
    /// Reports that a snapshot failed. Any snapshot replicas of it have to be deleted.
    SnapshotFailed {
        /// The epoch of the engine that made the attempt.
        expect: Epoch,
        /// The snapshot ID.
        snapshot: SnapshotId,
        /// The reason for the failure.
        #[serde(rename = "why")]
        reason: SnapshotFailReason,
        /// The replica that caused the failure, if any.
        replica: Option<ReplicaId>,
    },
    /// Reports the progress and findings of a scrub. Only the revision of the row changes.
    Scrubbed {
        /// The epoch of the reporting engine.
        expect: Epoch,
        /// The scrub report.
        report: ScrubReport,
    },
    /// Adds an empty replica to the volume. It is resynced like a replica that was offline.
    Place {
        /// The new replica ID. It must never have been used in this volume.
        replica: ReplicaId,
        /// The node that stores the replica.
        node: String,
    },
    /// Requests the deletion of a replica. An in-sync replica is removed only when that is safe.
    #[serde(rename = "leave")]
    RequestRemoval {
        /// The replica to delete.
        replica: ReplicaId,
    },
    /// Increases the volume size. Every in-sync replica must already have the new size durably.
    Grow {
        /// The new size in bytes.
        size: u64,
    },
}

/// The reason why a [`Change`] was rejected. The row is unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "refusal")]
pub enum Rejection {
    /// The volume is already attached.
    #[error("the volume is attached on node {node}")]
    Attached {
        /// The node on which the volume is attached.
        node: String,
    },
    /// The volume is not attached.
    #[error("the volume is not attached")]
    NotAttached,
    /// The proposer is not the owner.
    #[error("the volume is not attached on node {owner}")]
    NotOwner {
        /// The proposing node.
        owner: String,
    },
    /// The view has changed since the proposer read it.
    #[error("the volume is at view {current}, but the change expected view {expected}")]
    ViewChanged {
        /// The view that the proposer expected.
        expected: View,
        /// The current view.
        current: View,
    },
    /// The change would leave fewer in-sync replicas than allowed (R16).
    #[error("only {left} in-sync replicas would remain, but at least {min} are required")]
    TooFewInSync {
        /// Number of in-sync replicas that would remain.
        left: usize,
        /// The required minimum.
        min: usize,
    },
    /// The volume has no replica with this ID.
    #[error("the volume has no replica {replica}")]
    NoSuchReplica {
        /// The replica ID.
        replica: ReplicaId,
    },
    /// An in-sync replica does not have the snapshot (S4).
    #[error("in-sync replica {replica} does not have snapshot {snapshot}")]
    SnapshotIncomplete {
        /// The snapshot ID.
        snapshot: SnapshotId,
        /// The replica that lacks the snapshot.
        replica: ReplicaId,
    },
    /// The snapshot is no longer requested.
    #[error("snapshot {snapshot} is not being created")]
    NoSuchSnapshot {
        /// The snapshot ID.
        snapshot: SnapshotId,
    },
    /// The scrub is no longer requested, or the report is a duplicate.
    #[error("unexpected report {report} for scrub {run}")]
    NoSuchScrub {
        /// The number of the scrub.
        run: ScrubRun,
        /// The number of the report.
        report: u32,
    },
    /// The replica is already in the requested state, for example out of sync for a removal or in sync for an
    /// addition.
    #[error("replica {replica} is already in the requested state")]
    NothingToDo {
        /// The replica ID.
        replica: ReplicaId,
    },
    /// The volume already has the maximum number of replicas.
    #[error("the volume already has {count} replicas; the maximum is {MAX_REPLICAS}")]
    TooManyReplicas {
        /// The current number of replicas.
        count: usize,
    },
    /// The volume has grown since the replica was resynced.
    #[error("the volume has grown since replica {replica} was resynced")]
    TooSmall {
        /// The replica ID.
        replica: ReplicaId,
    },
    /// The requested size is not larger than the current size. Shrinking is not supported because it could
    /// destroy data.
    #[error("the volume has {size} bytes and cannot be shrunk")]
    #[serde(rename = "smaller")]
    CannotShrink {
        /// The current size in bytes.
        size: u64,
    },
}

impl Change {
    /// Returns whether the change removes replicas from the in-sync set.
    pub fn removes(&self) -> bool {
        matches!(self, Self::Remove { members, .. } if !members.is_empty())
    }

    /// Returns whether the change is an empty removal. Once committed, it cancels every pending proposal that
    /// expects the same view.
    pub fn withdraws(&self) -> bool {
        matches!(self, Self::Remove { members, .. } if members.is_empty())
    }
}

impl VolumeRow {
    /// Iterates over the in-sync replicas in ascending order of ID.
    pub fn in_sync(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.replicas
            .iter()
            .filter(|(_, m)| m.state == SyncState::InSync)
            .map(|(id, _)| *id)
    }

    /// Iterates over the replicas on the node where the volume is attached.
    pub fn local_replicas(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.replicas
            .iter()
            .filter(|(_, member)| Some(&member.node) == self.owner.as_ref())
            .map(|(id, _)| *id)
    }

    /// Returns whether an operator has made this stale replica the only in-sync one, and the in-sync set has not
    /// changed since. That is recorded as a join at the next membership version, which no [`Change`] produces.
    pub fn is_revived(&self, replica: ReplicaId) -> bool {
        let joined = self.replicas.get(&replica).and_then(|member| member.joined);
        joined == Some(self.view.config.next()) && self.in_sync().eq([replica])
    }

    /// Returns the milestone that every in-sync replica has stored, according to the catalogue (R11).
    pub fn milestone(&self) -> Milestone {
        let members = self
            .replicas
            .values()
            .filter(|member| member.state == SyncState::InSync);
        members.map(|member| member.milestone).max().unwrap_or_default()
    }

    /// Returns whether an engine could reach the minimum in-sync count with only the `usable` replicas. It needs
    /// one that is in sync, and resyncs the others (R18).
    pub fn can_start_with(&self, usable: impl Fn(ReplicaId) -> bool) -> bool {
        self.in_sync().any(&usable)
            && self.replicas.keys().filter(|id| usable(**id)).count() >= self.effective_min_in_sync()
    }

    /// Returns the effective minimum size of the in-sync set: `min_in_sync`, clamped between one and the
    /// number of replicas.
    pub fn effective_min_in_sync(&self) -> usize {
        usize::from(self.min_in_sync).clamp(1, self.replicas.len().max(1))
    }
}
