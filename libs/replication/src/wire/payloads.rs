//! Control payloads: the state that a replica reports when it is opened, and the roster that it stores.

use crate::ids::{CacheId, ConfigSeq, Epoch, Lineage, Loss, OpId, ReplicaId, View};
use crate::reader::Reader;
use crate::volume_row::MAX_REPLICAS;

/// A replica's response to [`crate::wire::Kind::Open`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Info {
    /// The current cache identity (R9).
    pub cache: CacheId,
    /// The lost-write marker, if the replica has not been repaired since the loss (R8).
    pub loss: Loss,
    /// The view that the replica had stored before this Open.
    pub stored: View,
    /// Whether the in-sync set of that view contains this replica.
    pub in_sync: bool,
    /// The lineage of the replica's data.
    pub lineage: Lineage,
    /// The capacity of the replica in bytes.
    pub size: u64,
    /// Number of dirty regions.
    pub dirty: u64,
    /// The absent replicas for which it keeps an out-of-sync map, each with the membership version at which
    /// the map starts.
    pub maps: Vec<(ReplicaId, ConfigSeq)>,
}

/// The in-sync and absent replicas of a volume. The payload of [`crate::wire::Kind::StoreView`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roster {
    /// The in-sync set and any joining replica, in ascending order.
    pub in_sync: Vec<ReplicaId>,
    /// The replicas that left the in-sync set, each with the membership version that removed it.
    pub absent: Vec<(ReplicaId, ConfigSeq)>,
}

impl Info {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(80 + self.maps.len() * 12);
        out.extend(self.cache.0.as_bytes());
        out.push(u8::from(self.in_sync));
        out.extend(self.loss.epoch.0.to_le_bytes());
        out.extend(self.loss.op.0.to_le_bytes());
        out.extend(self.stored.epoch.0.to_le_bytes());
        out.extend(self.stored.config.0.to_le_bytes());
        out.extend(self.lineage.0.as_bytes());
        out.extend(self.size.to_le_bytes());
        out.extend(self.dirty.to_le_bytes());
        put_absent(&mut out, &self.maps);
        out
    }

    /// Decodes the output of [`Info::encode`]. Returns `None` for malformed input.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Reader(bytes);
        let info = Self {
            cache: CacheId(from.uuid()?),
            in_sync: from.flag()?,
            loss: Loss {
                epoch: Epoch(from.u64()?),
                op: OpId(from.u64()?),
            },
            stored: View {
                epoch: Epoch(from.u64()?),
                config: ConfigSeq(from.u64()?),
            },
            lineage: Lineage(from.uuid()?),
            size: from.u64()?,
            dirty: from.u64()?,
            maps: from.absent()?,
        };
        from.0.is_empty().then_some(info)
    }
}

impl Roster {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend(
            u16::try_from(self.in_sync.len())
                .unwrap_or(u16::MAX)
                .to_le_bytes(),
        );
        for replica in &self.in_sync {
            out.extend(replica.0.to_le_bytes());
        }
        put_absent(&mut out, &self.absent);
        out
    }

    /// Decodes the output of [`Roster::encode`]. Returns `None` for malformed input.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Reader(bytes);
        let count = from.u16().filter(|count| usize::from(*count) <= MAX_REPLICAS)?;
        let in_sync = (0..count)
            .map(|_| from.u32().map(ReplicaId))
            .collect::<Option<_>>()?;
        let roster = Self {
            in_sync,
            absent: from.absent()?,
        };
        from.0.is_empty().then_some(roster)
    }
}

fn put_absent(out: &mut Vec<u8>, absent: &[(ReplicaId, ConfigSeq)]) {
    out.extend(u16::try_from(absent.len()).unwrap_or(u16::MAX).to_le_bytes());
    for (replica, since) in absent {
        out.extend(replica.0.to_le_bytes());
        out.extend(since.0.to_le_bytes());
    }
}
