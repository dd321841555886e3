//! Tests that step the server's loop manually. They start copy-on-write snapshots directly, so they do not
//! depend on reflink support.

#![allow(clippy::panic, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stor_device::BackendChoice;
use stor_replication::ids::{CacheId, Lineage, ReplicaId, VolumeId};
use stor_replication::range::BLOCK;
use stor_replication::time::Time;
use stor_satellite_storage::pool::file::{replica_files, snapshot};
use stor_satellite_storage::pool::replica::ReplicaSpec;
use stor_satellite_storage::pool::store::ReplicaStore;
use tempfile::TempDir;
use uuid::Uuid;

use super::*;
use crate::copy_on_write::MAX_IN_FLIGHT_BYTES;
use crate::replica_server::shared::Shared as ServerShared;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 100 * MIB;
const SNAPSHOT: SnapshotId = SnapshotId(Uuid::from_u128(7));

fn key() -> Key {
    (VolumeId(Uuid::from_u128(1)), ReplicaId(1))
}

fn spec(pool: &Path) -> ReplicaSpec {
    let (volume, replica) = key();
    ReplicaSpec {
        volume,
        replica,
        store: ReplicaStore::directory(pool.to_owned()),
        data: pool.join("r1.data"),
        meta: pool.join("r1.meta"),
        size: SIZE,
        lineage: Lineage(Uuid::from_u128(3)),
        create: Some(true),
        source: None,
        relative: None,
        downloaded: false,
        fills_from: None,
        format: None,
        checksums: None,
        cache: CacheId(Uuid::from_u128(4)),
        snapshots: BTreeSet::new(),
    }
}

/// Non-zero contents for the first and the last MiB of the replica.
fn content(from: u64) -> Vec<u8> {
    vec![if from == 0 { 1 } else { 2 }; usize::try_from(MIB).unwrap()]
}

struct Fixture<'a> {
    server: Loop<'a>,
    snapshot_path: PathBuf,
}

impl<'a> Fixture<'a> {
    /// Creates a replica with some data and starts a snapshot of it.
    fn new(pool: &TempDir, shared: &'a Arc<ServerShared>) -> Self {
        let spec = spec(pool.path());
        let copy = replica_files::snapshot_path(&spec.data, SNAPSHOT, spec.replica);
        let mut bench = Self {
            server: Loop::new(Reactor::new(BackendChoice::Auto).unwrap(), shared),
            snapshot_path: copy.clone(),
        };
        bench
            .server
            .mailbox
            .post(|inbox| inbox.change_wanted(1, vec![(key(), Some(spec.clone()))]));
        bench.until(|server| matches!(server.slots.get(&key()), Some(Slot::Served(_))));
        for from in [0, SIZE - MIB] {
            let data = File::options().write(true).open(&spec.data).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&data, &content(from), from).unwrap();
            data.sync_all().unwrap();
        }
        let begun = NewCowSnapshot::new(
            snapshot::begin(&copy, SIZE, snapshot::Fill::Copy { allocated: 2 * MIB }).unwrap(),
        );
        let begun = bench.server.begin_cow(key(), SNAPSHOT, begun);
        assert_eq!(begun, Ok(SnapshotProgress::Started));
        bench
    }

    fn until(&mut self, condition: impl Fn(&Loop<'_>) -> bool) {
        let mut completions = Vec::new();
        while !condition(&self.server) {
            self.server.run_once(&mut completions);
        }
    }

    fn served(&mut self) -> &mut Served {
        match self.server.slots.get_mut(&key()) {
            Some(Slot::Served(served)) => served,
            _ => panic!("the replica is not being served"),
        }
    }

    /// Submits a discard as the state machine would.
    fn discard(&mut self, op: u64, range: ByteRange) {
        let Some(Slot::Served(served)) = self.server.slots.get_mut(&key()) else {
            panic!("the replica is not being served");
        };
        let (reactor, pool) = (&mut self.server.reactor, &self.server.pool);
        let mut tokens = ForReplica(&mut self.server.pending, key());
        let action = DiskAction::Zero {
            range,
            discard: true,
            fua: false,
        };
        served.pending += 1;
        if let Some(action) = served.copy_before_write(op, action, reactor, pool, &mut tokens) {
            served.begin(op, action, reactor, pool, &mut tokens);
        }
    }

    fn assert_complete(&self) {
        let copy = fs::read(&self.snapshot_path).unwrap();
        let (mib, last) = (
            usize::try_from(MIB).unwrap(),
            usize::try_from(SIZE - MIB).unwrap(),
        );
        assert_eq!(copy.len() as u64, SIZE);
        assert!(copy[..mib] == content(0) && copy[last..] == content(last as u64));
        assert!(!replica_files::unfinished(&self.snapshot_path).exists());
    }
}

fn is_idle(server: &Loop<'_>) -> bool {
    matches!(server.slots.get(&key()), Some(Slot::Served(served)) if served.is_idle() && served.cow.is_idle())
}

#[test]
fn large_discard_uses_bounded_memory_and_snapshot_is_complete() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    for part in 0..3 {
        bench.discard(part, ByteRange::new(part * 32 * MIB, 32 * MIB));
    }
    let in_flight = |served: &Served| served.cow.in_flight();
    assert_eq!(in_flight(bench.served()), MAX_IN_FLIGHT_BYTES);
    bench.discard(3, ByteRange::new(SIZE - 4096, 4096));
    assert_eq!(
        in_flight(bench.served()),
        MAX_IN_FLIGHT_BYTES + BLOCK,
        "a small write must not queue behind a large discard"
    );
    assert_eq!(bench.served().cow.waiting().len(), 4);
    bench.until(is_idle);
    bench.assert_complete();
    let data = fs::read(pool.path().join("r1.data")).unwrap();
    assert_eq!(data[0], 0, "the range was not discarded");
}

#[test]
fn blocked_write_aborts_snapshot_instead_of_failing_volume() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    bench.discard(0, ByteRange::new(0, 4096));
    bench.server.abort_slow_cow(key());
    let cow = &mut bench.served().cow;
    assert!(cow.write_deadline().is_some() && cow.progress().len() == 1);
    cow.waiting()[0].since = Time::default();
    bench.server.abort_slow_cow(key());
    let cow = &mut bench.served().cow;
    assert!(cow.progress().is_empty() && cow.waiting().is_empty());
    bench.until(is_idle);
    assert!(!bench.snapshot_path.exists());
    let size = fs::metadata(replica_files::unfinished(&bench.snapshot_path))
        .unwrap()
        .len();
    assert_eq!(size, 0, "the aborted snapshot still occupies space");
}

#[test]
fn write_that_waits_for_a_busy_disk_keeps_the_snapshot() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    bench.discard(0, ByteRange::new(0, 4096));
    let cow = &mut bench.served().cow;
    cow.waiting()[0].since = Time::default();
    let noticed = now();
    cow.note_waiting_turn(noticed);
    assert_eq!(cow.too_slow(noticed).first(), None);
    assert_eq!(cow.too_slow(cow.write_deadline().unwrap()).len(), 1);
    bench.until(is_idle);
    bench.assert_complete();
}

#[test]
fn replica_closes_after_its_snapshots_complete() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    bench
        .server
        .mailbox
        .post(|inbox| inbox.change_wanted(2, vec![(key(), None)]));
    bench.until(|server| server.slots.is_empty());
    bench.assert_complete();
}

#[test]
fn closing_replica_does_not_wait_for_deleted_snapshot() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    bench.server.mailbox.post(|inbox| {
        inbox.change_wanted(2, vec![(key(), None)]);
        inbox.unwanted = BTreeSet::from([(key().0, SNAPSHOT, key().1)]);
    });
    bench.until(|server| server.slots.is_empty());
    assert!(!bench.snapshot_path.exists());
}

#[test]
fn full_pool_reclaims_space_by_aborting_snapshots() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    assert!(bench.server.can_reclaim_space(key()));
    bench.server.reclaim_space(key());
    assert!(bench.served().cow.progress().is_empty());
    assert!(
        bench.server.can_reclaim_space(key()),
        "the file is still being truncated"
    );
    bench.until(is_idle);
    assert!(!bench.server.can_reclaim_space(key()));
}

#[test]
fn snapshot_space_is_reserved_and_reclaimed_across_threads() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    bench.server.publish();
    let spec = ReplicaSpec {
        volume: VolumeId(Uuid::from_u128(2)),
        data: pool.path().join("other.data"),
        meta: pool.path().join("other.meta"),
        ..spec(pool.path())
    };
    let other_key = (spec.volume, spec.replica);
    let mut other = Loop::new(Reactor::new(BackendChoice::Auto).unwrap(), &shared);
    other
        .mailbox
        .post(|inbox| inbox.change_wanted(1, vec![(other_key, Some(spec))]));
    while !matches!(other.slots.get(&other_key), Some(Slot::Served(_))) {
        other.run_once(&mut Vec::new());
    }
    assert_eq!(other.reserved_in_pool(other_key), 2 * MIB);
    assert!(other.can_reclaim_space(other_key));
    other.reclaim_space(other_key);
    bench.until(is_idle);
    assert!(!bench.snapshot_path.exists(), "the snapshot was not aborted");
    assert_eq!(other.reserved_in_pool(other_key), 0);
    assert!(!other.can_reclaim_space(other_key));
}

#[test]
fn reserved_space_is_bounded_by_replica_allocation() {
    let (pool, shared) = (TempDir::new().unwrap(), ServerShared::new());
    let mut bench = Fixture::new(&pool, &shared);
    assert_eq!(bench.server.reserved_in_pool(key()), 2 * MIB);
    bench.discard(0, ByteRange::new(0, MIB));
    bench.until(|server| server.reserved_in_pool(key()) <= MIB);
    bench.until(is_idle);
    assert_eq!(bench.server.reserved_in_pool(key()), 0);
}
