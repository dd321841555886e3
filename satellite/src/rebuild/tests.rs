use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use stor_attach_token::{AttachToken, Claims, Keyring, Scope, Seconds, Signer, TrustedKey};
use stor_pki::CertificateAuthority;
use stor_replication::checksum::Verdict;
use stor_replication::ids::{Epoch, Lineage, ReplicaId, SnapshotId, VolumeId};
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, Target as _};
use stor_satellite_server::replica_server::Server;
use stor_satellite_storage::pool::file::replica_files;
use uuid::Uuid;

use super::*;
use crate::desired::snapshots::RebuildSpec;
use crate::desired::snapshots::{DesiredSnapshotReplica, RebuildSource as ProtoSource};
use crate::desired::{DesiredReplica, ReplicaAction};

static CA: LazyLock<CertificateAuthority> = LazyLock::new(|| CertificateAuthority::generate().unwrap());

const UNIT: usize = 64 << 10;
const SIZE: usize = 20 * UNIT;

fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

fn key(snapshot: u128, replica: u32) -> SnapshotReplicaKey {
    (
        volume(),
        SnapshotId(Uuid::from_u128(snapshot)),
        ReplicaId(replica),
    )
}

fn path(pool: &Path, key: SnapshotReplicaKey) -> PathBuf {
    ReplicaStore::directory(pool.to_owned()).snapshot_path(key)
}

/// Writes a snapshot replica into a pool.
fn put(pool: &Path, key: SnapshotReplicaKey, bytes: &[u8]) {
    fs::create_dir_all(pool.join(volume().to_string())).unwrap();
    fs::write(path(pool, key), bytes).unwrap();
}

fn blocks(content: [u8; 20]) -> Vec<u8> {
    content.iter().flat_map(|byte| vec![*byte; UNIT]).collect()
}

/// A source node that serves the snapshots of replica 0, with a signer that issues tokens to read them.
struct SourceNode {
    server: Server,
    signer: Signer,
    pool: tempfile::TempDir,
}

impl SourceNode {
    fn new(snapshots: &[(u128, &[u8])]) -> Self {
        let peers = Peers::for_node("s1", &CA).unwrap();
        let server = Server::start("127.0.0.1:0".parse().unwrap(), peers)
            .unwrap()
            .with_data_threads(Some(4));
        let signer = Signer::generate().unwrap().0;
        let pool = tempfile::tempdir_in("/var/tmp").unwrap();
        server.trust(Keyring::new(vec![TrustedKey {
            key: signer.public(),
            retired: false,
        }]));
        for (snapshot, bytes) in snapshots {
            put(pool.path(), key(*snapshot, 0), bytes);
        }
        let readable = snapshots.iter().map(|(snapshot, _)| {
            let key = key(*snapshot, 0);
            (key, ReplicaStore::directory(pool.path().to_owned()))
        });
        server.set_readable_snapshots(readable.collect());
        Self { server, signer, pool }
    }

    fn token(&self, snapshot: u128) -> AttachToken {
        let now = Seconds::now();
        self.signer.sign(&Claims {
            scope: Scope::Open,
            volume: VolumeId(Uuid::from_u128(snapshot)),
            epoch: Epoch(1),
            node: "s2".into(),
            read_only: true,
            issued: now,
            expires: Seconds(now.0 + 60),
        })
    }

    /// Returns the desired state that makes another node rebuild a snapshot from this node.
    fn desired_rebuild(&self, snapshot: u128) -> DesiredSnapshotReplica {
        DesiredSnapshotReplica {
            pool: "sp01".into(),
            action: SnapshotAction::Rebuild,
            size: 0,
            checksums: true,
            verify: None,
            repair: None,
            is_damage_recorded: false,
            rebuild: Some(RebuildSpec {
                size: SIZE as u64,
                sources: vec![ProtoSource {
                    replica: ReplicaId(0),
                    node: "s1".to_owned(),
                    address: self.server.address().to_string(),
                    is_copy: false,
                }],
                is_copy: true,
                token: self.token(snapshot),
            }),
        }
    }
}

fn desired(snapshots: Vec<(SnapshotReplicaKey, DesiredSnapshotReplica)>) -> Desired {
    Desired {
        snapshot_replicas: snapshots.into_iter().collect(),
        ..Desired::default()
    }
}

fn stores(pool: &Path) -> BTreeMap<String, ReplicaStore> {
    BTreeMap::from([("sp01".to_owned(), ReplicaStore::directory(pool.to_owned()))])
}

/// Reconciles until no rebuild is running.
fn run_until_idle(
    rebuilder: &mut SnapshotRebuilder,
    desired: &Desired,
    stores: &BTreeMap<String, ReplicaStore>,
) {
    for _ in 0..2000 {
        rebuilder.reconcile(desired, stores);
        if !rebuilder.any_running() {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("timed out waiting for the rebuilds to finish: {rebuilder:?}");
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
async fn rebuild_matches_the_source_regardless_of_leftover_data() {
    let (first, second) = (content(10), content(90));
    let source = SourceNode::new(&[(1, &first), (2, &second)]);
    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::create_dir(target_pool.path().join(volume().to_string())).unwrap();
    // Leftover data of an interrupted attempt, longer than the snapshot.
    let unfinished = replica_files::unfinished(&path(target_pool.path(), key(2, 7)));
    fs::write(&unfinished, [content(33), content(44)].concat()).unwrap();
    let desired = desired(vec![
        (key(1, 7), source.desired_rebuild(1)),
        (key(2, 7), source.desired_rebuild(2)),
    ]);
    let pools = stores(target_pool.path());
    let mut rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    rebuilder.reconcile(&desired, &pools);
    assert!(
        rebuilder.is_running(&key(2, 7)) && !rebuilder.is_running(&key(1, 7)),
        "the newest snapshot must be rebuilt first"
    );
    run_until_idle(&mut rebuilder, &desired, &pools);
    run_until_idle(&mut rebuilder, &desired, &pools);
    for (snapshot, expected) in [(1, &first), (2, &second)] {
        assert_eq!(rebuilder.stage(&key(snapshot, 7)), Stage::Done);
        assert!(
            fs::read(path(target_pool.path(), key(snapshot, 7))).unwrap() == *expected,
            "{snapshot}"
        );
    }
    assert!(!unfinished.exists());
    drop(source.pool);
}

#[test]
fn partial_data_is_discarded_after_a_failed_flush() {
    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    let leftover = path(target_pool.path(), key(1, 7));
    put(target_pool.path(), key(2, 7), &[]);
    let all = ByteRange::new(0, SIZE as u64);
    for (tainted, zeroes) in [(false, 7), (true, 20)] {
        fs::write(replica_files::unfinished(&leftover), content(10)).unwrap();
        let store = ReplicaStore::directory(target_pool.path().to_owned());
        let mut target = RebuildTarget::new(&store, key(1, 7), SIZE as u64, Vec::new(), tainted, true);
        target.begin().unwrap();
        let count = |target: &mut RebuildTarget| {
            let digests = target.digests(all).unwrap();
            digests.into_iter().filter(|unit| *unit == Digest::Zero).count()
        };
        assert_eq!((count(&mut target), target.is_tainted()), (zeroes, false));
        target.discard().unwrap();
        assert_eq!((count(&mut target), target.is_tainted()), (20, false));
    }
}

#[tokio::test]
async fn replica_with_its_final_name_is_still_compared() {
    let source = SourceNode::new(&[(1, &content(1))]);
    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    put(target_pool.path(), key(1, 7), &content(2));
    let desired = desired(vec![(key(1, 7), source.desired_rebuild(1))]);
    let mut rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    run_until_idle(&mut rebuilder, &desired, &stores(target_pool.path()));
    assert_eq!(rebuilder.stage(&key(1, 7)), Stage::Done);
    let rebuilt = fs::read(path(target_pool.path(), key(1, 7))).unwrap();
    assert!(
        rebuilt == content(1),
        "the existing file was accepted without comparison"
    );
}

#[tokio::test]
async fn rebuild_needs_matching_token_node_identity_and_snapshot() {
    let source = SourceNode::new(&[(1, &content(1)), (2, &content(2))]);
    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::create_dir(target_pool.path().join(volume().to_string())).unwrap();
    let other = DesiredSnapshotReplica {
        rebuild: Some(RebuildSpec {
            token: source.token(2),
            ..source.desired_rebuild(1).rebuild.unwrap()
        }),
        ..source.desired_rebuild(1)
    };
    let desired = desired(vec![(key(1, 7), other)]);
    let mut rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    run_until_idle(&mut rebuilder, &desired, &stores(target_pool.path()));
    let Stage::Waiting(reason) = rebuilder.stage(&key(1, 7)) else {
        panic!("{rebuilder:?}");
    };
    assert!(reason.contains("rejected the attach token"), "{reason}");
    assert!(!path(target_pool.path(), key(1, 7)).exists());
    // The rebuild also fails if the source's certificate names a different node.
    let mut wrong_node = source.desired_rebuild(1);
    if let Some(rebuild) = &mut wrong_node.rebuild {
        rebuild.sources[0].node = "s3".to_owned();
    }
    let desired = self::desired(vec![(key(1, 7), wrong_node)]);
    rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    run_until_idle(&mut rebuilder, &desired, &stores(target_pool.path()));
    let Stage::Waiting(reason) = rebuilder.stage(&key(1, 7)) else {
        panic!("{rebuilder:?}");
    };
    assert!(reason.contains("cannot connect to node s3"), "{reason}");
    // It also fails for a snapshot replica that the source does not serve.
    let desired = self::desired(vec![(key(3, 7), source.desired_rebuild(3))]);
    run_until_idle(&mut rebuilder, &desired, &stores(target_pool.path()));
    let Stage::Waiting(reason) = rebuilder.stage(&key(3, 7)) else {
        panic!("{rebuilder:?}");
    };
    assert!(reason.contains("snapshot replica not found"), "{reason}");
}

#[test]
fn base_is_the_nearest_snapshot_then_the_volume() {
    let kept = |snapshot| {
        let kept = DesiredSnapshotReplica {
            pool: "sp01".into(),
            action: SnapshotAction::Keep,
            size: 0,
            rebuild: None,
            checksums: false,
            verify: None,
            repair: None,
            is_damage_recorded: false,
        };
        (key(snapshot, 1), kept)
    };
    let mut desired = desired(vec![kept(2), kept(4), kept(8)]);
    let replica = DesiredReplica {
        volume_name: "db1".into(),
        pool: "sp01".into(),
        size: SIZE as u64,
        lineage: Lineage(Uuid::nil()),
        action: ReplicaAction::Serve,
        source: None,
        relative: None,
        awaits_data: false,
        serves_early: false,
        terms: stor_replication::pool_queue::Terms::default(),
        format: None,
        checksums: None,
        import: None,
    };
    desired.replicas.insert((volume(), ReplicaId(7)), replica);
    let head = Base::Replica(volume(), ReplicaId(7));
    let bases_for = |snapshot| bases(&desired, "sp01", key(snapshot, 7), |_| false);
    assert_eq!(bases_for(5), [Base::Snapshot(key(8, 1)), head]);
    assert_eq!(bases_for(9), [Base::Snapshot(key(8, 1)), head]);
    assert_eq!(bases_for(1), [Base::Snapshot(key(2, 1)), head]);
    desired.snapshot_replicas.clear();
    assert_eq!(bases(&desired, "sp01", key(5, 7), |_| false), [head]);
    assert_eq!(bases(&desired, "sp02", key(5, 7), |_| false), []);
}

#[tokio::test]
async fn rebuild_takes_damaged_sectors_from_another_source_and_marks_those_that_none_has() {
    let (source, good) = (SourceNode::new(&[]), content(10));
    let store = ReplicaStore::directory(source.pool.path().to_owned());
    let (all, lost) = (ByteRange::new(0, SIZE as u64), UNIT + 2 * 4096);
    for replica in [0, 1] {
        let staged = store
            .stage_snapshot(key(1, replica), all.len, &[], false, true)
            .unwrap();
        staged.data.write(all, &good).unwrap();
        staged.data.seal().unwrap();
        store.publish_snapshot(key(1, replica), staged).unwrap();
        let mut damaged = good.clone();
        damaged[UNIT + replica as usize * 4096] ^= 1;
        damaged[lost] ^= 1;
        put(source.pool.path(), key(1, replica), &damaged);
    }
    source
        .server
        .set_readable_snapshots([0, 1].map(|replica| (key(1, replica), store.clone())).into());
    let mut wanted = source.desired_rebuild(1);
    let sources = &mut wanted.rebuild.as_mut().unwrap().sources;
    sources.push(ProtoSource {
        replica: ReplicaId(1),
        ..sources[0].clone()
    });

    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    let pools = stores(target_pool.path());
    let mut rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    run_until_idle(&mut rebuilder, &desired(vec![(key(1, 7), wanted)]), &pools);
    assert_eq!(rebuilder.stage(&key(1, 7)), Stage::Done);
    let rebuilt = pools["sp01"].open_snapshot(key(1, 7)).unwrap();
    for (offset, expected) in (0..).step_by(4096).zip(good.chunks(4096)) {
        let actual = rebuilt.read(ByteRange::new(offset, 4096)).ok();
        assert!(
            actual.as_deref() == (offset != lost as u64).then_some(expected),
            "{offset}"
        );
    }
}

#[tokio::test]
async fn rebuild_does_not_vouch_for_data_that_its_source_cannot_verify() {
    let source = SourceNode::new(&[(1, &content(1))]);
    let target_pool = tempfile::tempdir_in("/var/tmp").unwrap();
    let pools = stores(target_pool.path());
    let mut rebuilder = SnapshotRebuilder::new(Peers::for_node("s2", &CA).unwrap());
    run_until_idle(
        &mut rebuilder,
        &desired(vec![(key(1, 7), source.desired_rebuild(1))]),
        &pools,
    );
    let rebuilt = pools["sp01"].open_snapshot(key(1, 7)).unwrap();
    let sectors = rebuilt.inspect(ByteRange::new(0, SIZE as u64)).unwrap();
    assert!(sectors.data == content(1));
    assert_eq!(sectors.verdicts, [Verdict::Unverified; SIZE / 4096]);
}
