//! The snapshot replicas that the node should hold, decoded from the controllers' message.

use stor_attach_token::SignedRight;
use stor_proto::satellite as proto;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};

use super::volume_row::{self, RowError};

/// Whose copy of which snapshot.
pub type CopyKey = (VolumeId, SnapshotId, ReplicaId);

/// What should become of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyWish {
    /// An engine may have it made.
    Make,
    /// It is made anew, of another one.
    Recopy,
    /// It is there and stays.
    Keep,
    /// Remove it.
    Delete,
}

/// A copy the node should hold, or have no more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedCopy {
    /// Pool it is in.
    pub pool: String,
    /// What should become of it.
    pub wish: CopyWish,
    /// Bytes of the snapshot; zero, where controllers don't say it.
    pub size: u64,
    /// Of what, for [`CopyWish::Recopy`].
    pub recopy: Option<Recopied>,
}

/// What a copy is made anew of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recopied {
    /// Bytes of the snapshot.
    pub size: u64,
    /// Who has one.
    pub sources: Vec<Holder>,
    /// To read them.
    pub right: SignedRight,
}

/// A node that has a copy others may read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Whose copy it is.
    pub replica: ReplicaId,
    /// The node's name.
    pub node: String,
    /// `host:port` of its replica server.
    pub address: String,
}

/// Where a replica's first data come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// Volume the snapshot is of.
    pub volume: VolumeId,
    /// Snapshot.
    pub snapshot: SnapshotId,
    /// Whose copy, in the same pool.
    pub replica: ReplicaId,
}

/// Reads a copy from the controllers' message.
pub(super) fn wanted(from: proto::SnapshotCopy) -> Result<(CopyKey, WantedCopy), RowError> {
    let key = (
        volume_row::volume_id(&from.volume_id)?,
        volume_row::snapshot_id(&from.snapshot_id)?,
        ReplicaId(from.replica),
    );
    let recopy = from.recopy.map(recopied).transpose()?;
    let wish = match (from.delete, from.may_make) {
        (true, _) => CopyWish::Delete,
        (false, true) => CopyWish::Make,
        (false, false) if recopy.is_some() => CopyWish::Recopy,
        (false, false) => CopyWish::Keep,
    };
    let pool = from.pool;
    let copy = WantedCopy {
        pool,
        wish,
        size: from.size_bytes,
        recopy,
    };
    Ok((key, copy))
}

fn recopied(from: proto::Recopy) -> Result<Recopied, RowError> {
    let source = |source: proto::CopySource| Holder {
        replica: ReplicaId(source.replica),
        node: source.node,
        address: source.address,
    };
    Ok(Recopied {
        size: volume_row::size(from.size_bytes)?,
        sources: from.sources.into_iter().map(source).collect(),
        right: SignedRight::new(from.right),
    })
}

/// Reads where a replica's first data come from.
pub(super) fn source(from: &proto::SnapshotSource) -> Result<Source, RowError> {
    Ok(Source {
        volume: volume_row::volume_id(&from.volume_id)?,
        snapshot: volume_row::snapshot_id(&from.snapshot_id)?,
        replica: ReplicaId(from.replica),
    })
}
