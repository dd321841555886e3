//! Tests of an engine process with up to two replica servers. The test acts as the agent and the catalogue.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod exported;
mod local_socket;
mod maintenance;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use stor_attach_token::{AttachToken, Claims, Keyring, Scope, Seconds, Signer, TrustedKey};
use stor_pki::{CertificateAuthority, Credentials, Identity, Trust};
use stor_replication::ids::{CacheId, ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{ReplicaEntry, SyncState, VolumeRow, decide};
use stor_satellite_control::engine_control::{
    Config, Features, FromEngine, Limits, Report, State, ToEngine, Transport,
};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::{ReplicaState, Server};
use stor_satellite_storage::pool::replica::ReplicaSpec;
use stor_satellite_storage::pool::store::ReplicaStore;
use stor_test_support::wait::wait_for;
use stor_transport::nbd::client::Client;
use tempfile::TempDir;
use uuid::Uuid;

const SIZE: u64 = 64 << 20;

/// Replica servers that run in the test process, each with one replica of the volume.
struct Storage {
    servers: Vec<Server>,
    specs: Vec<ReplicaSpec>,
    volume: VolumeId,
    lineage: Lineage,
    signer: Signer,
    ca: CertificateAuthority,
    /// The TLS identity that each server presents.
    trusts: Vec<Trust>,
    /// Whether the engine is configured to use plaintext data connections.
    plaintext: bool,
    /// The engine's node.
    client: &'static str,
}

fn issue_credentials(ca: &CertificateAuthority, node: &str) -> Credentials {
    Credentials::issue(ca, &Identity::node(node), &[]).unwrap()
}

impl Storage {
    fn new(dir: &Path, count: u32) -> Self {
        let (volume, lineage) = (VolumeId(Uuid::new_v4()), Lineage(Uuid::new_v4()));
        let mut storage = Self {
            servers: Vec::new(),
            specs: Vec::new(),
            volume,
            lineage,
            signer: Signer::generate().unwrap().0,
            ca: CertificateAuthority::generate().unwrap(),
            trusts: Vec::new(),
            plaintext: false,
            client: "k1",
        };
        let trusted = TrustedKey {
            key: storage.signer.public(),
            retired: false,
        };
        for number in 1..=count {
            let spec = ReplicaSpec {
                volume,
                replica: ReplicaId(number),
                store: ReplicaStore::directory(dir.to_owned()),
                data: dir.join(format!("r{number}.data")),
                meta: dir.join(format!("r{number}.meta")),
                size: SIZE,
                lineage,
                create: Some(true),
                cache: CacheId(Uuid::new_v4()),
                source: None,
                downloaded: false,
                format: None,
                checksums: Some(true),
                snapshots: std::collections::BTreeSet::new(),
            };
            let peers = Peers::default();
            let trust = Trust::new(issue_credentials(&storage.ca, &format!("s{number}"))).unwrap();
            peers.set_trust(trust.clone());
            storage.trusts.push(trust);
            let socket = dir.join(format!("s{number}.sock"));
            let server = Server::start_with_socket("127.0.0.1:0".parse().unwrap(), Some(&socket), peers)
                .unwrap()
                .with_data_threads(Some(4));
            server.trust(Keyring::new(vec![trusted]));
            server.set(vec![spec.clone()]);
            wait_for("the replica to be ready", || {
                let report = server.report();
                let state = report.first().map(|replica| replica.state.clone());
                assert!(!matches!(state, Some(ReplicaState::Failed(_))), "{state:?}");
                (state == Some(ReplicaState::Ready)).then_some(())
            });
            storage.servers.push(server);
            storage.specs.push(spec);
        }
        storage
    }

    /// Signs an attach token as a controller would, with an issue time of `ago` before now.
    fn attach_token(&self, epoch: Epoch, ago: Duration) -> AttachToken {
        let issued = Seconds(Seconds::now().0 - ago.as_secs());
        self.signer.sign(&Claims {
            scope: Scope::Open,
            volume: self.volume,
            epoch,
            node: self.client.to_owned(),
            read_only: false,
            issued,
            expires: issued.after(Duration::from_mins(10)),
        })
    }

    /// Closes and reopens a replica, which drops the engine's connection to it.
    fn reopen(&self, index: usize) {
        let server = &self.servers[index];
        server.set(Vec::new());
        wait_for("the replica to be closed", || {
            server.report().is_empty().then_some(())
        });
        server.set(vec![self.specs[index].clone()]);
        wait_for("the replica to be ready", || {
            let report = server.report();
            report
                .iter()
                .any(|replica| replica.state == ReplicaState::Ready)
                .then_some(())
        });
    }

    fn row(&self) -> VolumeRow {
        let member = |spec: &ReplicaSpec| ReplicaEntry {
            node: format!("s{}", spec.replica),
            joined: Some(ConfigSeq(0)),
            state: SyncState::InSync,
            pending_removal: false,
            milestone: Milestone(0),
        };
        VolumeRow {
            volume: self.volume,
            size: SIZE,
            revision: 1,
            view: View {
                epoch: Epoch(1),
                config: ConfigSeq(0),
            },
            owner: Some(self.client.to_owned()),
            clean: false,
            clean_before: true,
            lineage: self.lineage,
            min_in_sync: 1,
            replicas: self
                .specs
                .iter()
                .map(|spec| (spec.replica, member(spec)))
                .collect::<BTreeMap<_, _>>(),
        }
    }
}

fn socket_transport(path: PathBuf) -> Transport {
    Transport::Socket { path }
}

/// The engine process, and the test's end of its control socket.
struct Engine {
    child: Child,
    control: UnixStream,
    row: VolumeRow,
    report: Option<Report>,
    socket: PathBuf,
    config: Option<Config>,
}

impl Engine {
    fn start(dir: &Path, storage: &Storage, row: VolumeRow) -> Self {
        let token = storage.attach_token(row.view.epoch, Duration::ZERO);
        Self::start_with(dir, storage, row, token, socket_transport)
    }

    fn start_with(
        dir: &Path,
        storage: &Storage,
        row: VolumeRow,
        token: AttachToken,
        transport: fn(PathBuf) -> Transport,
    ) -> Self {
        let path = dir.join("control.sock");
        let log = std::fs::File::create(dir.join("engine.log")).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_stor-satellite"))
            .args(["engine", "--volume", &row.volume.to_string(), "--control"])
            .arg(&path)
            .stderr(log)
            .spawn()
            .unwrap();
        let control = wait_for("the control socket", || UnixStream::connect(&path).ok());
        control.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let (socket, identity) = (dir.join("nbd.sock"), dir.join("identity.pem"));
        issue_credentials(&storage.ca, storage.client)
            .store(&identity)
            .unwrap();
        let addresses = storage.specs.iter().zip(&storage.servers);
        let config = Config {
            name: "vol".to_owned(),
            epoch: row.view.epoch,
            row: row.clone(),
            addresses: addresses
                .map(|(spec, server)| (spec.replica, server.address().to_string()))
                .collect(),
            transport: transport(socket.clone()),
            read_only: false,
            exported: false,
            limits: Limits::default(),
            timeouts: stor_replication::engine::Timeouts::DEFAULT,
            max_poll: Duration::from_micros(200),
            snapshot: None,
            scrub: None,
            encryption: None,
            attach_token: token,
            data_socket: Some(dir.join("data.sock")),
            identity,
            plain: storage.plaintext,
            forwards: false,
            attachment: 0,
            secondaries: Vec::new(),
            secondaries_revision: 0,
            sector_size: 4096,
            session: 0,
            features: Features::SUPPORTED,
        };
        let mut engine = Self {
            child,
            control,
            row,
            report: None,
            socket,
            config: None,
        };
        engine.send(&ToEngine::Configure(Box::new(config.clone())));
        engine.config = Some(config);
        engine
    }

    /// Sends the engine a new attach token.
    fn renew_token(&mut self, token: AttachToken) {
        let config = self.config.take().unwrap();
        let config = Config {
            attach_token: token,
            ..config
        };
        self.send(&ToEngine::Configure(Box::new(config.clone())));
        self.config = Some(config);
    }

    /// Sends the engine a new address for its only replica.
    fn set_replica_address(&mut self, address: SocketAddr) {
        let mut config = self.config.take().unwrap();
        config.addresses = vec![(ReplicaId(1), address.to_string())];
        self.send(&ToEngine::Configure(Box::new(config.clone())));
        self.config = Some(config);
    }

    fn client(&self) -> Client<UnixStream> {
        let stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Client::negotiate(stream, "vol").unwrap()
    }

    /// Stops or resumes the engine process, and waits until the signal has taken effect.
    fn pause(&self, pause: bool) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        let signal = if pause { Signal::STOP } else { Signal::CONT };
        kill_process(pid, signal).unwrap();
        wait_for("the engine to stop or resume", || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
            let state = stat.rsplit_once(')').unwrap().1.trim_start().chars().next();
            ((state == Some('T')) == pause).then_some(())
        });
    }

    fn send(&mut self, message: &ToEngine) {
        let text = serde_json::to_vec(message).unwrap();
        self.control
            .write_all(&u32::try_from(text.len()).unwrap().to_le_bytes())
            .unwrap();
        self.control.write_all(&text).unwrap();
    }

    /// Receives the engine's next message. Decides a proposal as the catalogue would.
    fn receive(&mut self) -> FromEngine {
        let mut length = [0; 4];
        self.control.read_exact(&mut length).unwrap();
        let mut text = vec![0; u32::from_le_bytes(length) as usize];
        self.control.read_exact(&mut text).unwrap();
        let message: FromEngine = serde_json::from_slice(&text).unwrap();
        match &message {
            FromEngine::Propose { id, change } => {
                let rejection = match decide(&self.row, change) {
                    Ok(row) => {
                        self.row = row;
                        None
                    }
                    Err(rejection) => Some(rejection),
                };
                let (id, row) = (*id, self.row.clone());
                self.send(&ToEngine::Outcome { id, row, rejection });
            }
            FromEngine::Report(report) => self.report = Some(report.clone()),
            FromEngine::Hello { .. } | FromEngine::Client(_) | FromEngine::Stopped { .. } => {}
        }
        message
    }

    fn wait_serving(&mut self) {
        while self.report.as_ref().map(|report| report.state) != Some(State::Serving) {
            self.receive();
        }
    }

    fn uri(&self) -> String {
        format!("nbd+unix:///vol?socket={}", self.socket.display())
    }

    /// Stops the engine gracefully and returns whether the shutdown was clean. Asserts that all replicas are
    /// still in sync.
    fn stop(mut self) -> bool {
        assert_eq!(
            self.row.in_sync().count(),
            self.row.replicas.len(),
            "{:?}",
            self.row
        );
        self.send(&ToEngine::Stop);
        let clean = loop {
            if let FromEngine::Stopped { clean, .. } = self.receive() {
                break clean;
            }
        };
        assert!(self.child.wait().unwrap().success());
        clean
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // If the test passed, the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn run(program: &str, args: &[&str]) {
    let output = Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(
        output.status.success(),
        "{program} {args:?}: {}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

fn directory() -> TempDir {
    // Not /tmp, which may be a tmpfs without direct I/O.
    tempfile::tempdir_in("/var/tmp").unwrap()
}

#[test]
fn written_data_reaches_every_replica_and_reads_back() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let image = dir.path().join("image");
    let bytes: Vec<u8> = (0..SIZE / 8)
        .flat_map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes())
        .collect();
    std::fs::write(&image, &bytes).unwrap();
    let read_back = dir.path().join("back");
    run("nbdcopy", &[image.to_str().unwrap(), &engine.uri()]);
    run("nbdcopy", &[&engine.uri(), read_back.to_str().unwrap()]);
    assert!(
        std::fs::read(&read_back).unwrap() == bytes,
        "the data read back differs from the data written"
    );
    assert!(engine.stop(), "the shutdown was not clean");
    for spec in &storage.specs {
        assert!(
            std::fs::read(&spec.data).unwrap() == bytes,
            "{} differs",
            spec.data.display()
        );
    }
}

#[test]
fn requests_on_connection_abandoned_by_kernel_are_not_started() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let token = storage.attach_token(Epoch(1), Duration::ZERO);
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), token, |path| {
        Transport::Nbd { path }
    });
    engine.wait_serving();
    let mut slow = engine.client();
    slow.write(0, &[1; 4096]).unwrap();
    engine.pause(true);
    slow.send_write(0, &[2; 4096]).unwrap();
    // The kernel closes the connection when a request times out, and resends the request on another
    // connection.
    slow.stream().shutdown(Shutdown::Both).unwrap();
    engine.pause(false);
    let mut next = engine.client();
    next.write(4096, &[3; 4096]).unwrap();
    let mut found = [0; 4096];
    next.read(0, &mut found).unwrap();
    assert_eq!(
        found[0], 1,
        "the engine executed a stale request from a closed connection"
    );
    drop((slow, next));
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn rejected_write_consumes_payload_and_keeps_connection_usable() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let (client, mut other) = (engine.client(), engine.client());
    let mut stream = client.into_stream();
    let mut expect_rejection = |offset: u64, length: u32, error: u32| {
        let mut request = vec![0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1];
        request.extend(7_u64.to_be_bytes());
        request.extend(offset.to_be_bytes());
        request.extend(length.to_be_bytes());
        request.resize(request.len() + length as usize - 1, 0x5a);
        stream.write_all(&request).unwrap();
        // The payload exceeds the socket's buffer, so the engine has read the header by now. A reply to it would
        // be sent before the reply to this flush.
        other.flush().unwrap();
        let mut reply = [0; 16];
        let early = rustix::net::recv(&stream, &mut reply, rustix::net::RecvFlags::DONTWAIT);
        assert_eq!(
            early,
            Err(rustix::io::Errno::AGAIN),
            "the engine replied before the end of the payload"
        );
        stream.write_all(&[0x5a]).unwrap();
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(reply[4..8], error.to_be_bytes());
        assert_eq!(reply[8..], 7_u64.to_be_bytes());
    };
    // Past the end, unaligned, longer than the largest payload, and longer than the volume.
    expect_rejection(SIZE, 4 << 20, 28);
    expect_rejection(1, 4 << 20, 22);
    expect_rejection(0, 40 << 20, 22);
    expect_rejection(0, 80 << 20, 28);
    expect_rejection(SIZE, 1 << 20, 28);
    let mut found = [1; 4096];
    other.read(0, &mut found).unwrap();
    assert_eq!(found, [0; 4096]);
    drop((stream, other));
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn fio_verifies_data_at_low_and_high_queue_depth() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let uri = format!("--uri={}", engine.uri());
    let common = [
        "--ioengine=nbd",
        &uri,
        "--name=verify",
        "--rw=randwrite",
        "--size=64m",
        "--verify=crc32c",
    ];
    for depth in ["--iodepth=1", "--iodepth=32"] {
        let mut args: Vec<&str> = common.to_vec();
        args.extend([
            depth,
            "--bsrange=4k-64k",
            "--io_size=32m",
            "--verify_fatal=1",
            "--verify_state_save=0",
            "--end_fsync=1",
            "--bs_unaligned=0",
        ]);
        args.push("--blockalign=4k");
        run("fio", &args);
    }
    assert!(engine.stop(), "the shutdown was not clean");
    let first = std::fs::read(&storage.specs[0].data).unwrap();
    assert!(
        first == std::fs::read(&storage.specs[1].data).unwrap(),
        "replicas differ"
    );
}

#[test]
fn killed_engine_is_replaced_under_new_epoch() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 0 1M", &engine.uri()]);
    engine.child.kill().unwrap();
    let mut row = engine.row.clone();
    drop(engine);
    row.view.epoch = Epoch(2);
    row.revision += 1;
    row.clean_before = false;
    let mut engine = Engine::start(dir.path(), &storage, row);
    engine.wait_serving();
    run("qemu-io", &["-f", "raw", "-c", "read -P 7 0 1M", &engine.uri()]);
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn replica_is_not_served_while_another_server_holds_its_files() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let first = storage.servers.into_iter().next().unwrap();
    let spec = storage.specs[0].clone();
    let second = Server::start("127.0.0.1:0".parse().unwrap(), Peers::default()).unwrap();
    second.set(vec![spec.clone()]);
    // This is long enough for the second server to retry opening the replica several times.
    for _ in 0..100 {
        std::thread::sleep(Duration::from_millis(5));
        assert!(
            second
                .report()
                .iter()
                .all(|replica| replica.state == ReplicaState::Opening),
            "{:?}",
            second.report()
        );
    }
    first.set(Vec::new());
    wait_for("the second server to open the replica", || {
        second
            .report()
            .iter()
            .any(|replica| replica.state == ReplicaState::Ready)
            .then_some(())
    });
}

/// Reads the raw superblock pages of a replica.
fn superblock(spec: &ReplicaSpec) -> Vec<u8> {
    // Read only the two superblock copies. The rest of the file is mostly holes.
    let mut bytes = vec![0; 2 * stor_replication::metadata_format::PAGE];
    std::fs::File::open(&spec.meta)
        .unwrap()
        .read_exact(&mut bytes)
        .unwrap();
    bytes
}

#[test]
fn engine_reports_invalid_token_and_waits_for_valid_one() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let before: Vec<_> = storage.specs.iter().map(superblock).collect();
    let hour = Duration::from_hours(1);
    let expired = storage.attach_token(Epoch(1), hour);
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), expired, socket_transport);
    for (token, expected_reason) in [
        (AttachToken::default(), "no token was presented"),
        (
            storage.attach_token(Epoch(2), Duration::ZERO),
            "the token is for a different epoch",
        ),
        (storage.attach_token(Epoch(1), hour), "the token has expired"),
    ] {
        engine.renew_token(token);
        while engine
            .report
            .as_ref()
            .is_none_or(|report| !report.reason.contains(expected_reason))
        {
            engine.receive();
        }
        let report = engine.report.clone().unwrap();
        assert_eq!(report.state, State::Starting, "{report:?}");
        // The reason comes from the replica that responded first.
        assert!(report.reason.contains("rejects the attach token"), "{report:?}");
    }
    let after: Vec<_> = storage.specs.iter().map(superblock).collect();
    assert!(before == after, "a rejected Open changed a superblock");
    engine.renew_token(storage.attach_token(Epoch(1), Duration::ZERO));
    engine.wait_serving();
    assert!(engine.stop(), "the shutdown was not clean");
}

/// A peer that accepts the connection gets the same timeout as if there were no TLS handshake, and the
/// replica's last rejection is still reported. A restarting process accepts connections shortly before it can
/// respond.
#[test]
fn peer_counts_as_reachable_before_tls_handshake_completes() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let expired = storage.attach_token(Epoch(1), Duration::from_hours(1));
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), expired, socket_transport);
    let is_rejected = |engine: &Engine| {
        let report = engine.report.as_ref();
        report.is_some_and(|report| report.reason.contains("rejects the attach token"))
    };
    while !is_rejected(&engine) {
        engine.receive();
    }
    // Point the engine at a listener that accepts connections but never sends anything.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    engine.set_replica_address(listener.local_addr().unwrap());
    // The delays between these connection attempts are longer than the engine's report interval.
    for _ in 0..6 {
        drop(wait_for("a connection", || listener.accept().ok()));
    }
    engine.set_replica_address(storage.servers[0].address());
    engine.renew_token(storage.attach_token(Epoch(2), Duration::ZERO));
    let reason = |engine: &Engine| engine.report.as_ref().unwrap().reason.clone();
    while !reason(&engine).contains("the token is for a different epoch") {
        engine.receive();
        assert!(is_rejected(&engine), "{:?}", engine.report);
    }
    engine.renew_token(storage.attach_token(Epoch(1), Duration::ZERO));
    engine.wait_serving();
    assert!(engine.stop(), "the shutdown was not clean");
}

/// No controller may be available to renew the token, and an attached volume must survive a restart of a
/// replica's satellite.
#[test]
fn expired_token_reopens_previously_opened_epoch() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    engine.renew_token(storage.attach_token(Epoch(1), Duration::from_hours(24)));
    storage.reopen(0);
    run(
        "qemu-io",
        &["-f", "raw", "-c", "write -P 7 0 1M", "-c", "flush", &engine.uri()],
    );
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
}

/// The agent may be down during the rotation, so the engine must reload its credentials without it.
#[test]
fn running_engine_survives_ca_rotation() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let new_ca = CertificateAuthority::generate().unwrap();
    issue_credentials(&new_ca, "k1")
        .store(&dir.path().join("identity.pem"))
        .unwrap();
    wait_for("the new certificate to be read", || {
        let log = std::fs::read_to_string(dir.path().join("engine.log")).unwrap();
        (log.matches("loaded the node's certificate for new connections")
            .count()
            == 2)
            .then_some(())
    });
    for (trust, spec) in storage.trusts.iter().zip(&storage.specs) {
        trust
            .replace(issue_credentials(&new_ca, &format!("s{}", spec.replica)))
            .unwrap();
    }
    run("qemu-io", &["-f", "raw", "-c", "write -P 6 0 1M", &engine.uri()]);
    storage.reopen(0);
    let commands = ["-c", "read -P 6 0 1M", "-c", "write -P 7 0 1M", "-c", "flush"];
    run(
        "qemu-io",
        &[&["-f", "raw"], &commands[..], &[&engine.uri()]].concat(),
    );
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
}

#[test]
fn plaintext_connections_replicate_data() {
    let dir = directory();
    let mut storage = Storage::new(dir.path(), 2);
    storage.plaintext = true;
    for server in &storage.servers {
        server.peers().set_plain(true);
    }
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let commands = [
        "-c",
        "write -P 7 0 9M",
        "-c",
        "write -P 8 512 5k",
        "-c",
        "read -P 7 1M 8M",
    ];
    run(
        "qemu-io",
        &[&["-f", "raw"], &commands[..], &[&engine.uri()]].concat(),
    );
    assert!(engine.stop(), "the shutdown was not clean");
    let first = std::fs::read(&storage.specs[0].data).unwrap();
    assert!(first[512..5632].iter().all(|byte| *byte == 8));
    assert!(
        first == std::fs::read(&storage.specs[1].data).unwrap(),
        "replicas differ"
    );
}

/// Any host that can reach the port can open unauthenticated connections.
#[test]
fn unauthenticated_connection_flood_does_not_block_engine() {
    let is_conclusive = (0..10).any(|_| evicts_only_oldest_unauthenticated_connections());
    assert!(is_conclusive, "no attempt ended before the handshake timeout");
}

/// Returns `false` if the attempt took so long that the handshake timeout may have closed the connections.
/// Such an attempt proves nothing about eviction.
fn evicts_only_oldest_unauthenticated_connections() -> bool {
    // The replica server's handshake timeout is 5 s.
    const BEFORE_TIMEOUT: Duration = Duration::from_secs(4);
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let connect = || TcpStream::connect(storage.servers[0].address()).unwrap();
    let mut connections: Vec<TcpStream> = (0..300).map(|_| connect()).collect();
    let connected = Instant::now();
    // The newest connections evict the oldest ones long before the handshake timeout.
    connections[0]
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    assert_eq!(connections[0].read(&mut [0]).unwrap(), 0);
    let evicted_early = connected.elapsed() < BEFORE_TIMEOUT;
    storage.reopen(0);
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 0 1M", &engine.uri()]);
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
    // The newest connection is still open.
    connections[299].set_nonblocking(true).unwrap();
    let read = connections[299].read(&mut [0]).map_err(|error| error.kind());
    let is_open = read == Err(std::io::ErrorKind::WouldBlock);
    assert!(
        is_open || connected.elapsed() >= BEFORE_TIMEOUT,
        "the newest connection was closed: {read:?}"
    );
    evicted_early && is_open
}
