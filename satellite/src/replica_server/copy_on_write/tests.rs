//! A server's loop, turned by hand, with a replica whose copies are begun here: whatever the file system can.

#![allow(clippy::panic, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use stor_device::Choice;
use stor_replication::ids::{CacheId, Lineage, ReplicaId, VolumeId};
use stor_replication::range::BLOCK;
use stor_replication::time::Time;
use tempfile::TempDir;
use uuid::Uuid;

use super::*;
use crate::peer_tls::Peers;
use crate::pool::backing::Room;
use crate::pool::file::replica_files;
use crate::replica_server::{ReplicaSpec, Shared as ServerShared};
use crate::snapshot::copy_on_write::MOVING;
use crate::snapshot::create;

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
        room: Room::Directory(pool.to_owned()),
        data: pool.join("r1.data"),
        meta: pool.join("r1.meta"),
        size: SIZE,
        lineage: Lineage(Uuid::from_u128(3)),
        create: Some(true),
        source: None,
        cache: CacheId(Uuid::from_u128(4)),
        snapshots: BTreeSet::new(),
    }
}

/// The first and the last MiB of the replica: not zero.
fn content(from: u64) -> Vec<u8> {
    vec![if from == 0 { 1 } else { 2 }; usize::try_from(MIB).unwrap()]
}

struct Bench<'a> {
    server: Loop<'a>,
    copy: PathBuf,
}

impl<'a> Bench<'a> {
    /// A replica that has some data, and of which a copy is begun.
    fn new(pool: &TempDir, shared: &'a Mutex<ServerShared>) -> Self {
        let mut reactor = Reactor::new(Choice::Auto).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = reactor.register(listener.into()).unwrap();
        let spec = spec(pool.path());
        shared.lock().unwrap().wanted = Some(vec![spec.clone()]);
        let copy = replica_files::snapshot_path(&spec.data, SNAPSHOT, spec.replica);
        let mut bench = Self {
            server: Loop::new(reactor, listener, shared, Peers::default()),
            copy: copy.clone(),
        };
        bench.server.reactor.waker().wake();
        bench.until(|server| matches!(server.slots.get(&key()), Some(Slot::Served(_))));
        for from in [0, SIZE - MIB] {
            let data = File::options().write(true).open(&spec.data).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&data, &content(from), from).unwrap();
            data.sync_all().unwrap();
        }
        let begun = create::begin(&copy, SIZE, 2 * MIB).unwrap();
        let begun = bench.server.begin_filling(key(), SNAPSHOT, begun);
        assert_eq!(begun, Ok(Copied::Begun));
        bench
    }

    fn until(&mut self, is_so: impl Fn(&Loop<'_>) -> bool) {
        let mut completions = Vec::new();
        while !is_so(&self.server) {
            self.server.turn(&mut completions);
        }
    }

    fn served(&mut self) -> &mut Served {
        match self.server.slots.get_mut(&key()) {
            Some(Slot::Served(served)) => served,
            _ => panic!("it is not served"),
        }
    }

    /// As the state machine has it done.
    fn discard(&mut self, op: u64, range: ByteRange) {
        let Some(Slot::Served(served)) = self.server.slots.get_mut(&key()) else {
            panic!("it is not served");
        };
        let (reactor, pool) = (&mut self.server.reactor, &self.server.pool);
        let mut tokens = ForReplica(&mut self.server.pending, key());
        let action = DiskAction::Zero {
            range,
            discard: true,
            fua: false,
        };
        served.pending += 1;
        if let Some(action) = served.keep_old(op, action, reactor, pool, &mut tokens) {
            served.begin(op, action, reactor, pool, &mut tokens);
        }
    }

    fn assert_whole(&self) {
        let copy = fs::read(&self.copy).unwrap();
        let (mib, last) = (
            usize::try_from(MIB).unwrap(),
            usize::try_from(SIZE - MIB).unwrap(),
        );
        assert_eq!(copy.len() as u64, SIZE);
        assert!(copy[..mib] == content(0) && copy[last..] == content(last as u64));
        assert!(!replica_files::unfinished(&self.copy).exists());
    }
}

fn is_idle(server: &Loop<'_>) -> bool {
    matches!(server.slots.get(&key()), Some(Slot::Served(served)) if served.is_idle() && served.fillings.is_over())
}

#[test]
fn a_volume_that_is_discarded_takes_little_memory_and_its_copy_is_whole() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    for part in 0..3 {
        bench.discard(part, ByteRange::new(part * 32 * MIB, 32 * MIB));
    }
    let moving = |served: &Served| served.fillings.moving();
    assert_eq!(moving(bench.served()), MOVING);
    bench.discard(3, ByteRange::new(SIZE - 4096, 4096));
    assert_eq!(
        moving(bench.served()),
        MOVING + BLOCK,
        "a small one does not stand in line"
    );
    assert_eq!(bench.served().fillings.waiting().len(), 4);
    bench.until(is_idle);
    bench.assert_whole();
    let data = fs::read(pool.path().join("r1.data")).unwrap();
    assert_eq!(data[0], 0, "it was not discarded");
}

#[test]
fn a_write_that_waits_for_long_costs_the_snapshot_and_not_the_volume() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    bench.discard(0, ByteRange::new(0, 4096));
    bench.server.end_patience(key());
    let fillings = &mut bench.served().fillings;
    assert!(fillings.patience_ends().is_some() && fillings.progress().len() == 1);
    fillings.waiting()[0].since = Time::default();
    bench.server.end_patience(key());
    let fillings = &mut bench.served().fillings;
    assert!(fillings.progress().is_empty() && fillings.waiting().is_empty());
    bench.until(is_idle);
    assert!(!bench.copy.exists());
    let left = fs::metadata(replica_files::unfinished(&bench.copy))
        .unwrap()
        .len();
    assert_eq!(left, 0, "it keeps its space");
}

#[test]
fn a_replica_is_closed_when_its_copies_are_whole() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    shared.lock().unwrap().wanted = Some(Vec::new());
    bench.server.reactor.waker().wake();
    bench.until(|server| server.slots.is_empty());
    bench.assert_whole();
}

#[test]
fn one_that_is_closed_does_not_wait_for_a_copy_that_is_not_wanted() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    {
        let mut shared = shared.lock().unwrap();
        shared.wanted = Some(Vec::new());
        shared.unwanted = BTreeSet::from([(key().0, SNAPSHOT, key().1)]);
    }
    bench.server.reactor.waker().wake();
    bench.until(|server| server.slots.is_empty());
    assert!(!bench.copy.exists());
}

#[test]
fn a_full_pool_has_room_as_long_as_copies_can_go() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    assert!(bench.server.can_make_room(key()));
    bench.server.make_room(key());
    assert!(bench.served().fillings.progress().is_empty());
    assert!(bench.server.can_make_room(key()), "it is being emptied");
    bench.until(is_idle);
    assert!(!bench.server.can_make_room(key()));
}

#[test]
fn no_more_room_is_promised_than_the_replica_takes() {
    let (pool, shared) = (TempDir::new().unwrap(), Mutex::default());
    let mut bench = Bench::new(&pool, &shared);
    assert_eq!(bench.server.promised_beside(key()), 2 * MIB);
    bench.discard(0, ByteRange::new(0, MIB));
    bench.until(|server| server.promised_beside(key()) <= MIB);
    bench.until(is_idle);
    assert_eq!(bench.server.promised_beside(key()), 0);
}
