//! The snapshot replicas that the node should hold, decoded from the controllers' message.

use stor_attach_token::AttachToken;
use stor_proto::satellite as proto;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_satellite_storage::pool::snapshots::{SnapshotAction, SnapshotReplicaKey};
use stor_satellite_storage::pool::staged::Base;

use super::volume_row::{self, RowError};

/// A snapshot replica that the node should hold or delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DesiredSnapshotReplica {
    /// The pool that holds the snapshot replica.
    pub pool: String,
    /// What the node should do with it.
    pub action: SnapshotAction,
    /// The snapshot's size in bytes, or zero in a state that an old release has saved.
    pub size: u64,
    /// The rebuild parameters, for [`SnapshotAction::Rebuild`].
    pub rebuild: Option<RebuildSpec>,
    /// Whether a rebuild also builds a checksum table.
    pub checksums: bool,
    /// The scrub for which to read the snapshot replica.
    pub verify: Option<proto::SnapshotVerification>,
    /// The other snapshot replicas, for a verification and for repairs.
    pub repair: Option<RebuildSpec>,
    /// Whether the catalogue lists the snapshot replica as damaged.
    pub is_damage_recorded: bool,
}

/// What a node needs to read the other replicas of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RebuildSpec {
    /// The snapshot's size in bytes.
    pub size: u64,
    /// The nodes that hold a replica of the snapshot.
    pub sources: Vec<RebuildSource>,
    /// The token that authorizes reading from the sources.
    pub token: AttachToken,
    /// Like [`RebuildSource::is_copy`], for this node's snapshot replica.
    pub is_copy: bool,
}

/// A node with a snapshot replica that other nodes may read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RebuildSource {
    /// The volume replica that the snapshot replica belongs to.
    pub replica: ReplicaId,
    /// The node's name.
    pub node: String,
    /// `host:port` of its replica server.
    pub address: String,
    /// It was rebuilt from another snapshot replica, so its agreement with that one proves nothing.
    pub is_copy: bool,
}

/// The snapshot replica that provides a new replica's initial data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// The volume that the snapshot was taken from.
    pub volume: VolumeId,
    /// The snapshot's ID.
    pub snapshot: SnapshotId,
    /// The volume replica that the snapshot replica belongs to. It is in the same pool as the new replica.
    pub replica: ReplicaId,
}

/// Decodes a snapshot replica from the controllers' message.
pub(super) fn decode(
    from: proto::SnapshotReplica,
) -> Result<(SnapshotReplicaKey, DesiredSnapshotReplica), RowError> {
    let key = (
        volume_row::volume_id(&from.volume_id)?,
        volume_row::snapshot_id(&from.snapshot_id)?,
        ReplicaId(from.replica),
    );
    let rebuild = from.rebuild.map(decode_rebuild).transpose()?;
    let action = match (from.delete, from.may_create) {
        (true, _) => SnapshotAction::Delete,
        (false, true) => SnapshotAction::Create,
        (false, false) if rebuild.is_some() => SnapshotAction::Rebuild,
        (false, false) => SnapshotAction::Keep,
    };
    let pool = from.pool;
    let snapshot_replica = DesiredSnapshotReplica {
        pool,
        action,
        size: from.size_bytes,
        rebuild,
        checksums: from.checksums,
        verify: from.verify,
        repair: from.repair.map(decode_rebuild).transpose()?,
        is_damage_recorded: from.damage_recorded,
    };
    Ok((key, snapshot_replica))
}

/// Decodes the sources of a snapshot.
pub(crate) fn decode_rebuild(from: proto::SnapshotRebuild) -> Result<RebuildSpec, RowError> {
    let source = |source: proto::RebuildSource| RebuildSource {
        replica: ReplicaId(source.replica),
        node: source.node,
        address: source.address,
        is_copy: source.is_copy,
    };
    Ok(RebuildSpec {
        size: volume_row::size(from.size_bytes)?,
        sources: from.sources.into_iter().map(source).collect(),
        token: AttachToken::new(from.attach_token),
        is_copy: from.is_copy,
    })
}

/// Decodes the source of a new replica's initial data.
pub(super) fn source(from: &proto::SnapshotSource) -> Result<Source, RowError> {
    Ok(Source {
        volume: volume_row::volume_id(&from.volume_id)?,
        snapshot: volume_row::snapshot_id(&from.snapshot_id)?,
        replica: ReplicaId(from.replica),
    })
}

/// Decodes the data with which a new replica may share blocks.
pub(super) fn relative(from: &proto::SnapshotSource) -> Result<Base, RowError> {
    if from.snapshot_id.is_empty() {
        return Ok(Base::Replica(
            volume_row::volume_id(&from.volume_id)?,
            ReplicaId(from.replica),
        ));
    }
    source(from).map(|source| Base::Snapshot((source.volume, source.snapshot, source.replica)))
}
