use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use stor_attach_token::{Keyring, Seconds, SignedRight, Signer, Statement, TrustedKey, Use};
use stor_pki::Authority;
use stor_replication::ids::{Epoch, Lineage, ReplicaId, SnapshotId, VolumeId};
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, Target as _};
use uuid::Uuid;

use super::*;
use crate::desired::snapshots::{Holder as Theirs, WantedCopy};
use crate::desired::{WantedReplica, Wish};
use crate::pool::file::replica_files;
use crate::replica_server::Server;

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::generate().unwrap());

const UNIT: usize = 64 << 10;
const SIZE: usize = 20 * UNIT;

fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

fn key(snapshot: u128, replica: u32) -> CopyKey {
    (
        volume(),
        SnapshotId(Uuid::from_u128(snapshot)),
        ReplicaId(replica),
    )
}

fn path(pool: &Path, key: CopyKey) -> PathBuf {
    Room::Directory(pool.to_owned()).copy(key)
}

/// A copy in a pool.
fn put(pool: &Path, key: CopyKey, bytes: &[u8]) {
    fs::create_dir_all(pool.join(volume().to_string())).unwrap();
    fs::write(path(pool, key), bytes).unwrap();
}

fn blocks(content: [u8; 20]) -> Vec<u8> {
    content.iter().flat_map(|byte| vec![*byte; UNIT]).collect()
}

/// A node that has copies of replica 0, and who may read those of which snapshot.
struct Holder {
    server: Server,
    signer: Signer,
    pool: tempfile::TempDir,
}

impl Holder {
    fn new(copies: &[(u128, &[u8])]) -> Self {
        let peers = Peers::known_as("s1", &AUTHORITY);
        let server = Server::start("127.0.0.1:0".parse().unwrap(), peers).unwrap();
        let signer = Signer::generate().unwrap().0;
        let pool = tempfile::tempdir_in("/var/tmp").unwrap();
        server.trust(Keyring::new(vec![TrustedKey {
            key: signer.public(),
            retired: false,
        }]));
        for (snapshot, bytes) in copies {
            put(pool.path(), key(*snapshot, 0), bytes);
        }
        let shown = copies.iter().map(|(snapshot, _)| {
            let key = key(*snapshot, 0);
            (key, path(pool.path(), key))
        });
        server.show(shown.collect());
        Self { server, signer, pool }
    }

    fn right(&self, snapshot: u128) -> SignedRight {
        let now = Seconds::now();
        self.signer.sign(&Statement {
            to: Use::Open,
            volume: VolumeId(Uuid::from_u128(snapshot)),
            epoch: Epoch(1),
            node: "s2".into(),
            read_only: true,
            issued: now,
            expires: Seconds(now.0 + 60),
        })
    }

    /// What another node is told of a copy it is to make.
    fn wanted(&self, snapshot: u128) -> WantedCopy {
        WantedCopy {
            pool: "sp01".into(),
            wish: CopyWish::Recopy,
            size: 0,
            recopy: Some(Recopied {
                size: SIZE as u64,
                sources: vec![Theirs {
                    replica: ReplicaId(0),
                    node: "s1".to_owned(),
                    address: self.server.address().to_string(),
                }],
                right: self.right(snapshot),
            }),
        }
    }
}

fn desired(copies: Vec<(CopyKey, WantedCopy)>) -> Desired {
    Desired {
        copies: copies.into_iter().collect(),
        ..Desired::default()
    }
}

fn rooms(pool: &Path) -> BTreeMap<String, Room> {
    BTreeMap::from([("sp01".to_owned(), Room::Directory(pool.to_owned()))])
}

/// Until nothing is under way any more.
fn settle(recopies: &mut Recopies, desired: &Desired, rooms: &BTreeMap<String, Room>) {
    for _ in 0..2000 {
        recopies.tend(desired, rooms);
        if !recopies.any_running() {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("it does not end: {recopies:?}");
}

fn content(seed: u8) -> Vec<u8> {
    blocks(std::array::from_fn(|at| {
        if at % 3 == 0 {
            0
        } else {
            seed.wrapping_add(u8::try_from(at).unwrap())
        }
    }))
}

#[tokio::test]
async fn what_another_node_holds_is_held_here_whatever_was_there() {
    let (first, second) = (content(10), content(90));
    let holder = Holder::new(&[(1, &first), (2, &second)]);
    let own = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::create_dir(own.path().join(volume().to_string())).unwrap();
    // Of an attempt that was cut short, and longer than it should be.
    let unfinished = replica_files::unfinished(&path(own.path(), key(2, 7)));
    fs::write(&unfinished, [content(33), content(44)].concat()).unwrap();
    let desired = desired(vec![(key(1, 7), holder.wanted(1)), (key(2, 7), holder.wanted(2))]);
    let rooms = rooms(own.path());
    let mut recopies = Recopies::new(Peers::known_as("s2", &AUTHORITY));
    recopies.tend(&desired, &rooms);
    assert!(
        recopies.is_running(&key(1, 7)) && !recopies.is_running(&key(2, 7)),
        "the oldest comes first"
    );
    settle(&mut recopies, &desired, &rooms);
    settle(&mut recopies, &desired, &rooms);
    for (snapshot, expected) in [(1, &first), (2, &second)] {
        assert_eq!(recopies.stage(&key(snapshot, 7)), Stage::Done);
        assert!(
            fs::read(path(own.path(), key(snapshot, 7))).unwrap() == *expected,
            "{snapshot}"
        );
    }
    assert!(!unfinished.exists());
    drop(holder.pool);
}

#[test]
fn what_a_failed_flush_has_left_is_not_gone_on_with() {
    let own = tempfile::tempdir_in("/var/tmp").unwrap();
    let left = path(own.path(), key(1, 7));
    put(own.path(), key(2, 7), &[]);
    let all = ByteRange::new(0, SIZE as u64);
    for (spoiled, zeroes) in [(false, 7), (true, 20)] {
        fs::write(replica_files::unfinished(&left), content(10)).unwrap();
        let room = Room::Directory(own.path().to_owned());
        let mut new = NewCopy::new(&room, key(1, 7), SIZE as u64, Vec::new(), spoiled);
        new.begin().unwrap();
        let count = |new: &mut NewCopy| {
            let told = new.digests(all).unwrap();
            told.into_iter().filter(|unit| *unit == Digest::Zero).count()
        };
        assert_eq!((count(&mut new), new.is_spoiled()), (zeroes, false));
        new.discard().unwrap();
        assert_eq!((count(&mut new), new.is_spoiled()), (20, false));
    }
}

#[tokio::test]
async fn one_that_has_its_name_is_compared_all_the_same() {
    let holder = Holder::new(&[(1, &content(1))]);
    let own = tempfile::tempdir_in("/var/tmp").unwrap();
    put(own.path(), key(1, 7), &content(2));
    let desired = desired(vec![(key(1, 7), holder.wanted(1))]);
    let mut recopies = Recopies::new(Peers::known_as("s2", &AUTHORITY));
    settle(&mut recopies, &desired, &rooms(own.path()));
    assert_eq!(recopies.stage(&key(1, 7)), Stage::Done);
    let held = fs::read(path(own.path(), key(1, 7))).unwrap();
    assert!(held == content(1), "it was believed by its name");
}

#[tokio::test]
async fn without_a_right_to_that_snapshot_nothing_is_read() {
    let holder = Holder::new(&[(1, &content(1)), (2, &content(2))]);
    let own = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::create_dir(own.path().join(volume().to_string())).unwrap();
    let other = WantedCopy {
        recopy: Some(Recopied {
            right: holder.right(2),
            ..holder.wanted(1).recopy.unwrap()
        }),
        ..holder.wanted(1)
    };
    let desired = desired(vec![(key(1, 7), other)]);
    let mut recopies = Recopies::new(Peers::known_as("s2", &AUTHORITY));
    settle(&mut recopies, &desired, &rooms(own.path()));
    let Stage::Waiting(why) = recopies.stage(&key(1, 7)) else {
        panic!("{recopies:?}");
    };
    assert!(why.contains("does not accept the right"), "{why}");
    assert!(!path(own.path(), key(1, 7)).exists());
    // Nor on the word of another node.
    let mut posed = holder.wanted(1);
    if let Some(recopy) = &mut posed.recopy {
        recopy.sources[0].node = "s3".to_owned();
    }
    let desired = self::desired(vec![(key(1, 7), posed)]);
    recopies = Recopies::new(Peers::known_as("s2", &AUTHORITY));
    settle(&mut recopies, &desired, &rooms(own.path()));
    let Stage::Waiting(why) = recopies.stage(&key(1, 7)) else {
        panic!("{recopies:?}");
    };
    assert!(why.contains("no connection to node s3"), "{why}");
    // Nor what is not there, nor what is to go.
    let desired = self::desired(vec![(key(3, 7), holder.wanted(3))]);
    settle(&mut recopies, &desired, &rooms(own.path()));
    let Stage::Waiting(why) = recopies.stage(&key(3, 7)) else {
        panic!("{recopies:?}");
    };
    assert!(why.contains("no such copy"), "{why}");
}

#[test]
fn a_copy_begins_as_the_nearest_snapshot_there_is_or_as_the_volume() {
    let kept = |snapshot| {
        let kept = WantedCopy {
            pool: "sp01".into(),
            wish: CopyWish::Keep,
            size: 0,
            recopy: None,
        };
        (key(snapshot, 1), kept)
    };
    let mut desired = desired(vec![kept(2), kept(4), kept(8)]);
    let replica = WantedReplica {
        volume_name: "db1".into(),
        pool: "sp01".into(),
        size: SIZE as u64,
        lineage: Lineage(Uuid::nil()),
        wish: Wish::Serve,
        source: None,
    };
    desired.replicas.insert((volume(), ReplicaId(7)), replica);
    let head = Base::Replica(volume(), ReplicaId(7));
    let of = |snapshot| bases(&desired, "sp01", key(snapshot, 7));
    assert_eq!(of(5), [Base::Copy(key(4, 1)), head]);
    assert_eq!(of(9), [Base::Copy(key(8, 1)), head]);
    assert_eq!(of(1), [Base::Copy(key(2, 1)), head]);
    desired.copies.clear();
    assert_eq!(bases(&desired, "sp01", key(5, 7)), [head]);
    assert_eq!(bases(&desired, "sp02", key(5, 7)), []);
}
