//! What a verification need not read: the blocks that a snapshot replica shares with data that was just verified.
//!
//! Such a *base* is the volume's replica after a scrub that has found nothing, or another snapshot replica without damage.
//! It counts only if all that it rests on was read after the verification was requested. The replica must also still have
//! the snapshot's checksums: after a crash, it takes new ones from its data, and then finds nothing wrong with old damage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use stor_proto::satellite::SnapshotVerification;
use stor_replication::ids::ReplicaId;
use stor_replication::range::ByteRange;
use stor_satellite_storage::pool::changes::{ChangeMap, merge, within};
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::desired::by_volume::snapshot_keys;

/// Length of the range whose changes are listed at once.
const WINDOW_BYTES: u64 = 256 << 20;

#[derive(Debug)]
struct Request {
    run: u64,
    /// The number of the request among those that this node has seen.
    number: u64,
    /// Once it has started: the last request before anything that it rests on was read.
    read_after: Option<u64>,
}

/// The verifications of the volumes that still have one to do.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    requests: BTreeMap<SnapshotReplicaKey, Request>,
    seen: u64,
}

impl Evidence {
    /// Notes the runs that are requested now. Those that arrive together have the same number.
    pub(super) fn update(&mut self, requested: &BTreeMap<SnapshotReplicaKey, u64>) {
        let volumes: BTreeSet<_> = requested.keys().map(|key| key.0).collect();
        self.requests.retain(|key, _| volumes.contains(&key.0));
        let number = self.seen + 1;
        for (key, &run) in requested {
            if self.requests.get(key).is_none_or(|known| known.run != run) {
                self.requests.insert(
                    *key,
                    Request {
                        run,
                        number,
                        read_after: None,
                    },
                );
                self.seen = number;
            }
        }
    }

    /// Records the start of a verification, and returns its base.
    pub(super) fn start(
        &mut self,
        store: &ReplicaStore,
        key: SnapshotReplicaKey,
        task: SnapshotVerification,
    ) -> Option<Base> {
        let number = self.requests.get(&key)?.number;
        let usable = |(other, request): (&SnapshotReplicaKey, &Request)| {
            let read_after = request.read_after.filter(|read_after| *read_after >= number)?;
            let is_good = store.findings(*other, |found| {
                found.verified_run == request.run
                    && found.has_table
                    && !found.unconfirmed
                    && found.damaged.is_clear()
            });
            (is_good && *other != key).then_some((Base::Snapshot(*other), read_after))
        };
        let all = || self.requests.range(snapshot_keys(key.0));
        let newer = all().filter(|(other, _)| **other > key);
        let nearest = newer
            .chain(all().rev().filter(|(other, _)| **other < key))
            .find_map(usable);
        let scrubbed = task
            .scrubbed_replica
            .filter(|_| store.has_checksums_of_replica(key))
            .map(|replica| (Base::Replica(key.0, ReplicaId(replica)), number));
        let (base, read_after) = nearest.or(scrubbed).unzip();
        self.requests.get_mut(&key)?.read_after = read_after.or(Some(self.seen));
        base
    }
}

/// The parts of a snapshot replica that its base does not vouch for.
#[derive(Debug)]
pub(super) struct Unshared {
    map: ChangeMap,
    /// The tables of two snapshots are compared, which shows data that has become a hole. A replica's table is in use.
    compares_tables: bool,
    window: ByteRange,
    ranges: Vec<ByteRange>,
}

impl Unshared {
    /// Returns `None` if the pool cannot tell what is shared.
    pub(super) fn open(store: &ReplicaStore, key: SnapshotReplicaKey, base: Base) -> Option<Self> {
        Some(Self {
            map: ChangeMap::to_verify(store, key, base)?,
            compares_tables: matches!(base, Base::Snapshot(_)),
            window: ByteRange::default(),
            ranges: Vec::new(),
        })
    }

    /// The sectors of a confirmed region of `own` that must be read. Regions must be asked for in order.
    pub(super) fn of(&mut self, own: &ReplicaData, region: ByteRange) -> io::Result<Vec<ByteRange>> {
        if !own.has_entries(region) || !self.compares_tables && own.has_lost_data(region) {
            return Ok(vec![region]);
        }
        if region.end() > self.window.end() {
            let window = ByteRange::new(region.offset, WINDOW_BYTES.min(own.size - region.offset));
            self.ranges = merge(
                self.map
                    .ranges(window)?
                    .iter()
                    .map(|part| part.widened())
                    .collect(),
            );
            self.window = window;
        }
        Ok(within(&self.ranges, region))
    }
}
