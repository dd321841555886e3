//! Tests of a server with several volumes and data threads. The test acts as the engines.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use stor_attach_token::{Claims, Scope, Seconds, Signer, TrustedKey};
use stor_device::{BackendChoice, Reactor};
use stor_pki::{CertificateAuthority, DataStream};
use stor_replication::ids::{CacheId, ConfigSeq, OpId};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{Framed, HEADER, Header, Kind, Status, crc32c, flags};
use stor_test_support::wait::wait_for;
use tempfile::TempDir;
use uuid::Uuid;

use super::event_loop::Loop;
use super::*;

const REPLICA: ReplicaId = ReplicaId(1);
const BLOCK: u32 = 4096;
const TIMEOUT: Duration = Duration::from_mins(1);

fn volume(number: u8) -> VolumeId {
    VolumeId(Uuid::from_u128(number.into()))
}

/// A replica server with one pool.
struct Node {
    server: Server,
    pool: TempDir,
    signer: Signer,
    /// The credentials of the engines' node.
    client: Peers,
}

impl Node {
    fn new(threads: usize) -> Self {
        let shared = Shared::new();
        threads::start_data_thread(&shared).unwrap();
        Self::on(shared, threads)
    }

    /// Creates a server whose first data thread is already in `shared`.
    fn on(shared: Arc<Shared>, threads: usize) -> Self {
        let (ca, signer) = (
            CertificateAuthority::generate().unwrap(),
            Signer::generate().unwrap().0,
        );
        let (socket, peers) = (
            TcpListener::bind("127.0.0.1:0").unwrap(),
            Peers::for_node("s1", &ca).unwrap(),
        );
        let address = socket.local_addr().unwrap();
        let (waker, backend) = threads::start_listener(socket, None, &shared, peers.clone()).unwrap();
        let server = Server {
            address,
            backend,
            shared,
            waker,
            peers,
        };
        server.trust(Keyring::new(vec![TrustedKey {
            key: signer.public(),
            retired: false,
        }]));
        Self {
            server: server.with_data_threads(Some(threads)),
            pool: tempfile::tempdir_in("/var/tmp").unwrap(),
            signer,
            client: Peers::for_node("k1", &ca).unwrap(),
        }
    }

    fn set(&self, volumes: &[u8]) {
        let spec = |number: &u8| ReplicaSpec {
            volume: volume(*number),
            replica: REPLICA,
            store: ReplicaStore::directory(self.pool.path().to_owned()),
            data: self.pool.path().join(format!("{number}.data")),
            meta: self.pool.path().join(format!("{number}.meta")),
            size: 16 << 20,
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
        };
        self.server.set(volumes.iter().map(spec).collect());
    }

    fn serve(&self, volumes: &[u8]) {
        self.set(volumes);
        wait_for("exactly these replicas are ready", || {
            let report = self.server.report();
            let ready = |one: &ReplicaReport| {
                one.state == ReplicaState::Ready && volumes.iter().any(|number| volume(*number) == one.volume)
            };
            (report.len() == volumes.len() && report.iter().all(ready)).then_some(())
        });
    }

    fn replicas_per_thread(&self) -> Vec<usize> {
        let threads = self.server.shared.threads();
        threads
            .map(|thread| lock(&thread.published).report.len())
            .collect()
    }

    /// Connects, and sends a first request with an attach token for `epoch`.
    fn connect(&self, kind: Kind, number: u8, epoch: u64) -> Engine {
        let socket = TcpStream::connect(self.server.address()).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(TIMEOUT)).unwrap();
        let mut engine = Engine {
            stream: self.client.stream("s1", socket).unwrap(),
            volume: volume(number),
            epoch: Epoch(epoch),
            op: 0,
        };
        let issued = Seconds::now();
        let token = self.signer.sign(&Claims {
            scope: Scope::Open,
            volume: engine.volume,
            epoch: engine.epoch,
            node: "k1".to_owned(),
            read_only: false,
            issued,
            expires: issued.after(Duration::from_mins(10)),
        });
        engine.send(kind, flags::IN_SYNC, 0, token.bytes());
        engine
    }

    /// Opens a replica and makes it the only one in the in-sync set.
    fn open(&self, number: u8, epoch: u64) -> Engine {
        let mut engine = self.connect(Kind::Open, number, epoch);
        assert_eq!(engine.receive().unwrap().0, Status::Ok);
        let roster = Roster {
            in_sync: vec![REPLICA],
            absent: Vec::new(),
        };
        engine.send(
            Kind::StoreView,
            flags::IN_SYNC | flags::AUTHORITATIVE,
            0,
            &roster.encode(),
        );
        assert_eq!(engine.receive().unwrap().0, Status::Ok);
        engine
    }
}

/// An engine's connection to one replica.
struct Engine {
    stream: DataStream,
    volume: VolumeId,
    epoch: Epoch,
    op: u64,
}

impl Engine {
    fn encode(&mut self, kind: Kind, flags: u16, length: u32, payload: &[u8]) -> Vec<u8> {
        self.op += 1;
        let header = Header {
            kind,
            flags,
            volume: self.volume,
            replica: REPLICA,
            view: View {
                epoch: self.epoch,
                config: ConfigSeq(0),
            },
            op: OpId(self.op),
            offset: 0,
            length,
            status: Status::Ok,
        };
        let header = header.encode(u32::try_from(payload.len()).unwrap(), crc32c(payload));
        [&header, payload].concat()
    }

    fn send(&mut self, kind: Kind, flags: u16, length: u32, payload: &[u8]) {
        let message = self.encode(kind, flags, length, payload);
        self.stream.write_all(&message).unwrap();
    }

    fn receive(&mut self) -> io::Result<(Status, Vec<u8>)> {
        let mut header = [0; HEADER];
        self.stream.read_exact(&mut header)?;
        let framed = Framed::try_from(&header).unwrap();
        let mut payload = vec![0; framed.payload as usize];
        self.stream.read_exact(&mut payload)?;
        Ok((framed.header.status, payload))
    }

    fn write_and_read(&mut self, content: u8) {
        let block = vec![content; BLOCK as usize];
        self.send(Kind::Write, 0, BLOCK, &block);
        assert_eq!(self.receive().unwrap().0, Status::Ok);
        self.send(Kind::Read, 0, BLOCK, &[]);
        assert_eq!(self.receive().unwrap(), (Status::Ok, block));
    }

    fn has_response(&self) -> bool {
        rustix::io::ioctl_fionread(self.stream.tcp()).unwrap() > 0
    }
}

#[test]
fn replicas_are_spread_over_threads_that_start_on_demand() {
    let node = Node::new(3);
    node.serve(&[1, 2]);
    assert_eq!(node.replicas_per_thread(), [1, 1]);
    node.serve(&[1, 2, 3, 4, 5, 6]);
    assert_eq!(node.replicas_per_thread(), [2, 2, 2]);
    let mut engines: Vec<_> = (1..=6).map(|number| node.open(number, 1)).collect();
    for (content, engine) in (1..).zip(&mut engines) {
        engine.write_and_read(content);
    }
    let connections = || node.server.shared.connections.in_use();
    assert_eq!((node.server.sessions(), connections()), (6, 6));
    // Volumes 2 and 5 were on the second thread.
    node.serve(&[1, 3, 4, 6, 7]);
    assert_eq!(node.replicas_per_thread(), [2, 1, 2]);
    assert!(node.connect(Kind::Open, 2, 1).receive().is_err());
    assert!(node.connect(Kind::Open, 9, 1).receive().is_err());
    drop(engines);
    wait_for("all connections are closed", || {
        (connections() + node.server.sessions() == 0).then_some(())
    });
}

#[test]
fn stalled_thread_delays_only_its_own_volumes() {
    let node = Node::new(2);
    node.serve(&[1, 2]);
    let stalled = node.server.shared.thread_of(volume(1)).unwrap();
    // Each loop iteration takes this lock before it answers a request.
    let stall = lock(&stalled.inbox);
    stalled.waker.wake();
    let mut waiting = node.connect(Kind::Open, 1, 1);
    node.open(2, 1).write_and_read(7);
    assert_eq!(node.server.report().len(), 2);
    assert!(
        !waiting.has_response(),
        "the engine must detect the stall by the silence"
    );
    drop(stall);
    assert_eq!(waiting.receive().unwrap().0, Status::Ok);
}

#[test]
fn relay_rejects_a_primary_that_a_replica_on_another_thread_has_fenced() {
    let node = Node::new(2);
    node.serve(&[1, 2]);
    let _engine = node.open(2, 5);
    let status = |number, epoch| node.connect(Kind::Serve, number, epoch).receive().unwrap().0;
    assert_eq!(
        [status(2, 4), status(2, 5), status(1, 4)],
        [Status::Fenced, Status::Ok, Status::Ok]
    );
}

#[test]
fn busy_volume_does_not_starve_another_on_its_thread() {
    const BACKLOG: u64 = 2000;
    // The test steps the data thread's loop, so that it can count.
    let shared = Shared::new();
    let mut server = Loop::new(Reactor::new(BackendChoice::Auto).unwrap(), &shared);
    let node = Node::on(Arc::clone(&shared), 1);
    let mut step = || {
        server.reactor.waker().wake();
        server.run_once(&mut Vec::new());
        std::thread::sleep(Duration::from_micros(200));
        server.pending.completed()
    };
    let (mut busy, mut quiet) = std::thread::scope(|scope| {
        let engines = scope.spawn(|| {
            node.serve(&[1, 2]);
            (node.open(1, 1), node.open(2, 1))
        });
        while !engines.is_finished() {
            step();
        }
        engines.join().unwrap()
    });
    let before = step();
    let backlog: Vec<u8> = (0..BACKLOG)
        .flat_map(|_| busy.encode(Kind::Read, 0, BLOCK, &[]))
        .collect();
    busy.stream.write_all(&backlog).unwrap();
    while step() == before {}
    quiet.send(Kind::Read, 0, BLOCK, &[]);
    let mut completed = 0;
    while !quiet.has_response() {
        completed = step() - before;
    }
    assert_eq!(quiet.receive().unwrap().0, Status::Ok);
    assert!(
        completed < BACKLOG / 2,
        "the read waited for {completed} reads of the busy volume"
    );
}

#[test]
fn request_of_an_old_release_closes_its_connection_and_changes_nothing() {
    let node = Node::new(1);
    node.serve(&[1]);
    let mut engine = node.open(1, 1);
    engine.write_and_read(7);
    // These are the features of release 0.4.0.
    let mut write = engine.encode(Kind::Write, 0, BLOCK, &[9; BLOCK as usize]);
    write[70..72].copy_from_slice(&0x2007_u16.to_le_bytes());
    let checksum = crc32c(&write[..HEADER - 4]);
    write[HEADER - 4..HEADER].copy_from_slice(&checksum.to_le_bytes());
    engine.stream.write_all(&write).unwrap();
    assert!(engine.receive().is_err());
    let mut engine = node.open(1, 1);
    engine.send(Kind::Read, 0, BLOCK, &[]);
    assert_eq!(engine.receive().unwrap(), (Status::Ok, vec![7; BLOCK as usize]));
}
