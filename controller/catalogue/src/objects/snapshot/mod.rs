//! Stored snapshots and their queries.
//!
//! ```text
//!              all in-sync replicas have it     so does the rest of its group
//!   creating ----------------------> taken ------------------------------> ready ---+
//!       |                              |                                            | deleted by a user
//!       +---- an engine aborted it or another one of its group: failed ---------> deleting ---> removed
//! ```
//!
//! A *snapshot replica* is the instance of a snapshot in one pool. In a pool that cannot share blocks,
//! copying has only started when the engine reports that every in-sync replica has the snapshot. That
//! snapshot replica stays `creating` in a `taken` snapshot until its node reports it as complete. If it never
//! completes, it is rebuilt.
//!
//! A snapshot replica is identified by the number of the volume replica that it was created for, and outlives
//! that replica. Only its location matters: each pool with a replica of the volume should have one, and no
//! other pool should.

mod check;
mod clones;
mod commands;
mod freeze;
mod grants;
mod life_cycle;
mod overwritten;
mod query;
mod replica;
mod restore;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::snapshot_rebuild::all_replicas_have_snapshot;
use stor_replication::volume_row::{ReplicaEntry, SyncState};
use uuid::Uuid;

use crate::Time;
use crate::db::words;
use crate::objects::checksums::{CopyCondition, Loss};
use crate::objects::replica::{ReplicaLocation, ReplicaPhase};
use crate::objects::scrub;
use crate::objects::volume::Volume;
use crate::outcome::{Kind, Object};
pub use check::*;
pub use commands::*;
pub use grants::*;
pub(crate) use life_cycle::*;
pub use overwritten::*;
pub use query::*;
use replica::INSERT_SNAPSHOT_REPLICA;
use restore::{PlannedReplica, is_ready_at};

/// Maximum number of volumes in a snapshot group. All of them pause writes until the last one has paused.
pub const MAX_GROUP_SIZE: usize = 64;

/// The life cycle phase of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotPhase {
    /// The snapshot was requested and has not been taken yet.
    Creating,
    /// The snapshot was taken, but others of its group were not, or some of its snapshot replicas are
    /// incomplete.
    Taken,
    /// The snapshot can be used.
    Ready,
    /// The snapshot failed. The row is kept so that the user can see the reason.
    Failed,
    /// The snapshot replicas are being deleted. The row is deleted with the last one.
    Deleting,
}

words!(SnapshotPhase {
    Creating = "creating", Taken = "taken", Ready = "ready", Failed = "failed", Deleting = "deleting"
});

/// The life cycle phase of a snapshot replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotReplicaPhase {
    /// The node may create the snapshot replica, or is copying its data.
    Creating,
    /// The snapshot replica is complete.
    Ready,
    /// The node must delete the snapshot replica.
    Deleting,
}

words!(SnapshotReplicaPhase { Creating = "creating", Ready = "ready", Deleting = "deleting" });

/// A snapshot with its snapshot replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// Snapshot ID.
    pub id: SnapshotId,
    /// ID of the source volume.
    pub volume: VolumeId,
    /// Name of the source volume when the snapshot was requested.
    pub volume_name: String,
    /// Snapshot name.
    pub name: String,
    /// Size of the volume when the snapshot was requested, in bytes.
    pub size: u64,
    /// Life cycle phase.
    pub phase: SnapshotPhase,
    /// The reason for the failure, if the snapshot failed.
    pub reason: String,
    /// ID of the group of snapshots that were requested together.
    pub group: Uuid,
    /// Number of snapshots that the group has now.
    pub group_size: u64,
    /// The group has had further ones.
    pub is_group_incomplete: bool,
    /// The group is committed: every engine of the group has paused writes.
    pub committed: bool,
    /// The progress of the file system freeze, if one was requested.
    pub freeze: Option<FreezePhase>,
    /// Index of the log entry that requested the snapshot.
    pub queued: u64,
    /// Time of the request.
    pub created: Time,
    /// Index of the last entry that changed it.
    pub revision: u64,
    /// The clone for which this temporary snapshot exists. The snapshot is deleted when the clone is
    /// complete.
    pub clone: Option<CloneSpec>,
    /// Whether the clone's volume was created.
    pub clone_created: bool,
    /// The owning tenant. `None` if the snapshot belongs to the cluster.
    pub tenant: Option<String>,
    /// The snapshot replicas, by the number of the volume replica that each was created for.
    pub replicas: BTreeMap<ReplicaId, SnapshotReplica>,
    /// Number of extents in which the volume's replicas were known to differ when the snapshot was taken. 0 if only
    /// a later scrub found mismatches, which the snapshot may have too.
    pub mismatches: Option<u32>,
    /// The offsets of the sectors that the volume had lost when the snapshot was taken.
    pub inherited_loss: BTreeSet<u64>,
    /// More than one engine may have attempted the snapshot, each with other content.
    pub is_repeated: bool,
}

impl Snapshot {
    pub(crate) fn object(&self) -> Object {
        Object::new(Kind::Snapshot, self.full_name())
    }

    /// The key by which lists are sorted and paged: the volume name, then the order of the requests.
    pub fn list_key(&self) -> String {
        format!("{} {:020} {}", self.volume_name, self.queued, self.id)
    }

    /// The full name, `VOLUME@NAME`.
    pub fn full_name(&self) -> String {
        format!("{}@{}", self.volume_name, self.name)
    }

    /// Describes its known mismatches, as a phrase that follows "the snapshot was".
    pub fn describe_mismatches(&self) -> Option<String> {
        let extents = scrub::format_extents(self.mismatches.filter(|count| *count > 0)?.into());
        Some(format!(
            "taken while the volume's replicas differed in {extents}, so it may hold wrong data"
        ))
    }

    /// The sectors that no replica of the snapshot has, as far as that is known.
    pub fn loss(&self) -> Option<Loss> {
        self.loss_among(|_| true)
    }

    /// Like [`Self::loss`], for the ready replicas that `counts` selects.
    pub fn loss_among(&self, counts: impl Fn(ReplicaId) -> bool) -> Option<Loss> {
        let all = self.replicas.iter();
        let counted = all.filter(|(id, copy)| counts(**id) && copy.phase == SnapshotReplicaPhase::Ready);
        let found: Vec<_> = counted.map(|(_, copy)| &copy.condition.check).collect();
        Loss::of_snapshot(&self.inherited_loss, &found)
    }

    /// Whether the snapshot is ready or is being created.
    pub fn is_live(&self) -> bool {
        matches!(
            self.phase,
            SnapshotPhase::Creating | SnapshotPhase::Taken | SnapshotPhase::Ready
        )
    }

    /// Whether a snapshot replica must be rebuilt for a volume replica that has none. The snapshot must be
    /// ready and have a complete snapshot replica as a source, and the volume replica must be in sync and not
    /// pending removal.
    //= docs/dev/replication.md#S6
    pub fn needs_rebuild(&self, volume: &Volume, replica: ReplicaId) -> bool {
        let (Some(member), Some(location)) =
            (volume.row.replicas.get(&replica), volume.locations.get(&replica))
        else {
            return false;
        };
        let stays = member.state == SyncState::InSync
            && !member.pending_removal
            && location.phase == ReplicaPhase::Ready;
        let ready = |snap_replica: &SnapshotReplica| snap_replica.phase == SnapshotReplicaPhase::Ready;
        self.phase == SnapshotPhase::Ready
            && stays
            && self.clone.is_none()
            && self.volume == volume.row.volume
            && volume.is_steady()
            && !self
                .replicas
                .values()
                .any(|snap_replica| snap_replica.is_at(&member.node, &location.pool))
            && self.replicas.values().any(ready)
    }

    /// Whether a snapshot replica can be deleted without loss: the volume has no replica in its pool, and
    /// every remaining or planned replica of the volume has its own snapshot replica. One that may be outdated is also
    /// surplus when it can be rebuilt from one that is not.
    //= docs/dev/replication.md#S7
    pub fn is_surplus(&self, volume: &Volume, snap_replica: &SnapshotReplica) -> bool {
        let locations = || {
            let replicas = volume.row.replicas.iter();
            replicas.filter_map(|(replica, member)| Some((member, volume.locations.get(replica)?)))
        };
        let alive = |phase: ReplicaPhase| phase != ReplicaPhase::Deleting;
        let occupied = locations().any(|(member, location)| {
            alive(location.phase) && snap_replica.is_at(&member.node, &location.pool)
        });
        if self.phase != SnapshotPhase::Ready || !volume.is_steady() {
            return false;
        }
        if occupied {
            let is_back = |(member, location): (&ReplicaEntry, &ReplicaLocation)| {
                member.state == SyncState::InSync && snap_replica.is_at(&member.node, &location.pool)
            };
            let is_source = |other: &SnapshotReplica| {
                other.phase == SnapshotReplicaPhase::Ready && !other.condition.is_outdated
            };
            return snap_replica.condition.is_outdated
                && locations().any(is_back)
                && self.replicas.values().any(is_source);
        }
        let staying =
            locations().filter(|(member, location)| alive(location.phase) && !member.pending_removal);
        let held = |node: &str, pool: &str| {
            let mut snap_replicas = self.replicas.values();
            snap_replicas.any(|snap_replica| {
                snap_replica.phase == SnapshotReplicaPhase::Ready && snap_replica.is_at(node, pool)
            })
        };
        snap_replica.phase == SnapshotReplicaPhase::Creating
            || all_replicas_have_snapshot(
                staying.map(|(member, location)| held(&member.node, &location.pool)),
            )
    }

    /// Whether the snapshot has yet to be taken, or its freeze has yet to be confirmed.
    pub fn is_being_taken(&self) -> bool {
        self.phase == SnapshotPhase::Creating
            || self.phase == SnapshotPhase::Taken && self.freeze == Some(FreezePhase::Held)
    }

    /// Whether the snapshot must not be taken yet, because the file systems of its group are not frozen.
    pub fn awaits_freeze(&self) -> bool {
        self.freeze == Some(FreezePhase::Requested)
    }

    /// Whether the engine must pause writes and wait for the group to be committed.
    pub fn awaits_commit(&self) -> bool {
        self.group_size > 1 && !self.committed
    }
}

/// A snapshot replica: the instance of a snapshot in one pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotReplica {
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// Life cycle phase.
    pub phase: SnapshotReplicaPhase,
    /// What is known about its data.
    pub condition: CopyCondition,
}

impl SnapshotReplica {
    /// Whether the snapshot replica is in the given pool, in any phase.
    pub fn is_at(&self, node: &str, pool: &str) -> bool {
        self.node == node && self.pool == pool
    }
}

/// The source of a new replica's initial data: a snapshot replica in the same pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// The replica that is being created.
    pub target: (VolumeId, ReplicaId),
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// The volume of the snapshot.
    pub volume: VolumeId,
    /// The number of the snapshot replica.
    pub replica: ReplicaId,
    /// The snapshot replica is being checked and repaired first.
    pub awaits_check: bool,
}
