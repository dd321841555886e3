//! Tests of an engine process with up to two replica servers. The test acts as the agent and the catalogue.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod exported;
mod io;
mod local_socket;
mod maintenance;
mod security;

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
                relative: None,
                downloaded: false,
                fills_from: None,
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
            writes_through: false,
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
