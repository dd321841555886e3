//! A test fixture for the full resync of a volume of any size, which advances in round trips.

use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::engine::Event;
use stor_replication::extents::{self, Extent};
use stor_replication::ids::ReplicaId;
use stor_replication::range::ByteRange;
use stor_replication::resync_queue::is_slot_request;
use stor_replication::volume_row::{EjectReason, SyncState};
use stor_replication::wire::{Header, Kind, Status};

use super::bench::{B, Rig, row};

pub(crate) const MIB: u64 = 1 << 20;

/// An engine that resyncs the new replica B.
pub(crate) struct FullResync {
    pub(crate) rig: Rig,
    /// The sorted ranges that hold data on the in-sync replicas, and on the target before the resync.
    data: Vec<ByteRange>,
    pub(crate) target_data: Vec<ByteRange>,
    /// The requests that were answered.
    pub(crate) log: Vec<Header>,
}

impl FullResync {
    pub(crate) fn new(size: u64, members: &[ReplicaId], data: &[ByteRange]) -> Self {
        let mut row = row(members, &[B], 1);
        row.size = size;
        row.replicas.get_mut(&B).unwrap().state = SyncState::Stale {
            since: None,
            reason: EjectReason::Unreachable,
        };
        let mut rig = Rig::new(row, true, None);
        rig.info.values_mut().for_each(|info| info.size = size);
        Self {
            rig,
            data: data.to_vec(),
            target_data: Vec::new(),
            log: Vec::new(),
        }
    }

    /// Advances time and answers the pending requests, but not those that follow from them. The target echoes
    /// slot requests, which grants them.
    pub(crate) fn round(&mut self, millis: u64) {
        self.round_with(millis, |_| {});
    }

    /// Like [`FullResync::round`]. `driver` may change each plain response of the target.
    pub(crate) fn round_with(&mut self, millis: u64, mut driver: impl FnMut(&mut Header)) {
        self.rig.now = self.rig.now + Duration::from_millis(millis);
        for mut sent in std::mem::take(&mut self.rig.sent) {
            self.log.push(sent.header);
            let mut response = sent.header.reply(Status::Ok);
            if sent.replica == B {
                driver(&mut response);
            }
            if is_slot_request(&response) {
                sent.header.offset = response.offset;
            }
            if sent.header.kind == Kind::Extents {
                let data = if sent.replica == B {
                    &self.target_data
                } else {
                    &self.data
                };
                let first = first_extent(data, sent.header.range());
                self.rig
                    .respond_with(&sent, Status::Ok, Body::Bytes(extents::encode(&[first])));
            } else {
                self.rig.respond(&sent);
            }
        }
        self.rig.step(Event::Tick);
    }

    /// Returns whether the engine has proposed to add the target.
    pub(crate) fn is_finished(&self) -> bool {
        !self.rig.proposed.is_empty()
    }

    pub(crate) fn finish(&mut self) {
        while !self.is_finished() {
            assert!(self.log.len() < 10_000, "the resync does not finish");
            self.round(1);
        }
    }

    /// Returns the ranges of the answered requests of `kind` to `replica`.
    pub(crate) fn ranges(&self, replica: ReplicaId, kind: Kind) -> impl Iterator<Item = ByteRange> + '_ {
        let matching = self
            .log
            .iter()
            .filter(move |header| (header.replica, header.kind) == (replica, kind));
        matching.map(Header::range)
    }

    pub(crate) fn bytes(&self, replica: ReplicaId, kind: Kind) -> u64 {
        self.ranges(replica, kind).map(|range| range.len).sum()
    }

    /// Returns the number of copy jobs that are reading or writing. Client requests must be shorter than a
    /// job.
    pub(crate) fn jobs(&self) -> usize {
        let headers = self.rig.sent.iter().map(|sent| sent.header);
        headers
            .filter(|header| matches!(header.kind, Kind::Read | Kind::Write) && header.length == 256 << 10)
            .count()
    }
}

fn first_extent(data: &[ByteRange], range: ByteRange) -> Extent {
    let (end, hole) = match data.iter().find(|data| data.overlaps(range)) {
        Some(data) if data.offset <= range.offset => (data.end().min(range.end()), false),
        Some(data) => (data.offset, true),
        None => (range.end(), true),
    };
    let length = u32::try_from(end - range.offset).unwrap();
    Extent { length, hole }
}
