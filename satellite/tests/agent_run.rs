//! Tests of the `stor-satellite run` binary as a storage node, against a fake controller.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use stor_host::process::has_open;
use stor_pki::Identity;
use stor_proto::satellite as proto;
use stor_proto::satellite::from_controller::Kind as FromController;
use tempfile::TempDir;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::fake_controller::{self, FakeSession, accept_session, credentials, leader};

const NODE: &str = "s1";

/// The heartbeat interval in milliseconds. It is short so that tests see each status change quickly.
const HEARTBEAT_MS: u32 = 100;

/// The satellite's deadline for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

struct Satellite {
    child: Child,
}

impl Drop for Satellite {
    fn drop(&mut self) {
        // Errors are ignored, because some tests have already stopped the process.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Satellite {
    fn signal(mut self, signal: rustix::process::Signal) -> std::process::ExitStatus {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).unwrap();
        self.child.wait().unwrap()
    }
}

fn command(state: &Path, node: &str, controller: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stor-satellite"));
    command.args([
        "run",
        "--node",
        node,
        "--data-listen",
        "127.0.0.1:0",
        "--controller",
        controller,
    ]);
    command
        .arg("--state-dir")
        .arg(state)
        .stdin(Stdio::null())
        .stderr(Stdio::piped());
    command
}

/// Writes credentials, as if the node had already joined the cluster.
fn join(state: &Path, node: &str) {
    let identity = state.join("identity.pem");
    if !identity.exists() {
        fs::create_dir_all(state).unwrap();
        credentials(&Identity::node(node)).store(&identity).unwrap();
    }
}

fn start(state: &Path, controller: &str) -> Satellite {
    join(state, NODE);
    let mut command = command(state, NODE, controller);
    Satellite {
        child: command.stderr(Stdio::inherit()).spawn().unwrap(),
    }
}

fn run_expecting_failure(state: &Path, node: &str) -> Output {
    join(state, node);
    let output = command(state, node, "https://127.0.0.1:1").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    output
}

struct World {
    directory: TempDir,
    controller: String,
    incoming: mpsc::Receiver<FakeSession>,
    volume: Uuid,
}

impl World {
    async fn new() -> Self {
        let (controller, incoming) = leader().await;
        let directory = TempDir::new_in("/var/tmp").unwrap();
        fs::create_dir(directory.path().join("pool")).unwrap();
        Self {
            directory,
            controller,
            incoming,
            volume: Uuid::new_v4(),
        }
    }

    fn state(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    fn start(&self) -> Satellite {
        start(&self.state(), &self.controller)
    }

    async fn session(&mut self) -> (FakeSession, proto::Hello) {
        let mut connection = accept_session(&mut self.incoming).await;
        let hello = connection.welcome(&[], HEARTBEAT_MS).await;
        (connection, hello)
    }

    fn pool(&self, name: &str) -> proto::Pool {
        proto::Pool {
            name: name.to_owned(),
            kind: "file".to_owned(),
            path: self.directory.path().join(name).display().to_string(),
            create: true,
            ..Default::default()
        }
    }

    fn replica(&self) -> proto::Replica {
        proto::Replica {
            volume_id: self.volume.to_string(),
            volume_name: "db".to_owned(),
            replica: 0,
            pool: "pool".to_owned(),
            size_bytes: 64 << 20,
            lineage: Uuid::from_u128(5).to_string(),
            create: true,
            in_sync: true,
            delete: false,
            relative: None,
            source: None,
            awaits_data: false,
            serves_early: false,
            terms: None,
            format: None,
            checksums: None,
            import: None,
        }
    }

    fn files(&self) -> [PathBuf; 2] {
        let directory = self.directory.path().join("pool").join(self.volume.to_string());
        [directory.join("r0.data"), directory.join("r0.meta")]
    }
}

fn desired(revision: u64, pools: Vec<proto::Pool>, replicas: Vec<proto::Replica>) -> FromController {
    FromController::Desired(proto::Desired {
        revision,
        pools,
        replicas,
        ..Default::default()
    })
}

async fn until(connection: &mut FakeSession, reached: impl Fn(&proto::Status) -> bool) -> proto::Status {
    let mut last = None;
    let found = tokio::time::timeout(fake_controller::TEST_TIMEOUT, async {
        loop {
            let status = connection.receive_status().await;
            if reached(&status) {
                return status;
            }
            last = Some(status);
        }
    });
    match found.await {
        Ok(status) => status,
        Err(elapsed) => panic!("{elapsed}; last: {last:#?}"),
    }
}

async fn wait_for_replica(connection: &mut FakeSession, state: proto::ReplicaState) -> proto::ReplicaStatus {
    let status = until(connection, |status| {
        status.replicas.iter().any(|replica| replica.state() == state)
    })
    .await;
    status.replicas[0].clone()
}

#[tokio::test]
async fn replica_is_created_served_and_deleted() {
    let mut world = World::new().await;
    let _satellite = world.start();
    let (mut connection, hello) = world.session().await;
    assert_eq!((hello.node.as_str(), hello.protocol), (NODE, 1));
    TcpStream::connect(&hello.data_address).unwrap();
    assert!(
        hello
            .transports
            .iter()
            .any(|probe| probe.name == "socket" && probe.available)
    );
    let mut replica = world.replica();
    connection
        .send(desired(1, vec![world.pool("pool")], vec![replica.clone()]))
        .await;
    let status = wait_for_replica(&mut connection, proto::ReplicaState::Ready).await;
    assert_eq!(
        (status.volume_id.clone(), status.replica),
        (world.volume.to_string(), 0)
    );
    assert!(world.files().iter().all(|file| file.exists()));
    let status = until(&mut connection, |status| {
        status.pools.iter().any(|pool| pool.capacity_bytes > 0)
    })
    .await;
    assert_eq!((status.desired_revision, status.pools[0].error.as_str()), (1, ""));
    assert!(status.pools[0].free_bytes > 0 && !status.pools[0].snapshots.is_empty());
    (replica.create, replica.delete) = (false, true);
    connection
        .send(desired(2, vec![world.pool("pool")], vec![replica]))
        .await;
    wait_for_replica(&mut connection, proto::ReplicaState::Deleted).await;
    assert!(world.files().iter().all(|file| !file.exists()));
    connection.send(desired(3, Vec::new(), Vec::new())).await;
    until(&mut connection, |status| {
        status.desired_revision == 3 && status.pools.is_empty()
    })
    .await;
}

/// Sends `count` probes at once. Each must list the `expected` number of replicas and of snapshot replicas.
///
/// At its deadline a probe responds with what it has confirmed so far. Such a response may list less, which says
/// nothing about the files, so that probe is sent again.
async fn probe(connection: &mut FakeSession, volume: Uuid, count: u64, expected: (usize, usize)) {
    let mut undecided: BTreeSet<u64> = (0..count).collect();
    let probing = async {
        while !undecided.is_empty() {
            let (mut open, deadline) = (std::mem::take(&mut undecided), Instant::now() + PROBE_TIMEOUT);
            for &id in &open {
                let volume_id = volume.to_string();
                let request = proto::ProbeRequest { id, volume_id };
                connection.send(FromController::ProbeRequest(request)).await;
            }
            while !open.is_empty() {
                if let proto::from_satellite::Kind::ProbeResponse(response) = connection.receive().await {
                    assert!(open.remove(&response.id));
                    let found = (response.replicas.len(), response.snapshots.len());
                    let is_partial = found != expected && found.0 <= expected.0 && found.1 <= expected.1;
                    if is_partial && Instant::now() >= deadline {
                        undecided.insert(response.id);
                    } else {
                        assert_eq!(found, expected);
                    }
                }
            }
        }
    };
    tokio::time::timeout(fake_controller::TEST_TIMEOUT, probing)
        .await
        .unwrap();
}

#[tokio::test]
async fn probe_lists_only_what_is_usable_now() {
    let mut world = World::new().await;
    let _satellite = world.start();
    let (mut connection, _) = world.session().await;
    let snapshot = proto::SnapshotReplica {
        volume_id: world.volume.to_string(),
        snapshot_id: Uuid::from_u128(6).to_string(),
        pool: "pool".to_owned(),
        size_bytes: 8192,
        ..Default::default()
    };
    let [data, _] = world.files();
    let snapshot_file = data.with_file_name(format!("s{}.r0.data", snapshot.snapshot_id));
    let desired = proto::Desired {
        revision: 1,
        pools: vec![world.pool("pool")],
        replicas: vec![world.replica()],
        snapshots: vec![snapshot],
        ..Default::default()
    };
    connection.send(FromController::Desired(desired)).await;
    wait_for_replica(&mut connection, proto::ReplicaState::Ready).await;
    probe(&mut connection, Uuid::nil(), 1, (0, 0)).await;
    probe(&mut connection, world.volume, 300, (1, 0)).await;
    fs::write(&snapshot_file, [1; 8192]).unwrap();
    probe(&mut connection, world.volume, 1, (1, 1)).await;
    fs::write(&snapshot_file, [1; 4096]).unwrap();
    probe(&mut connection, world.volume, 1, (1, 0)).await;
    fs::write(&data, [1; 4096]).unwrap();
    probe(&mut connection, world.volume, 1, (0, 0)).await;
    // Opening a FIFO blocks like a hung disk.
    fs::remove_file(&snapshot_file).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &snapshot_file, rustix::fs::Mode::RWXU).unwrap();
    probe(&mut connection, world.volume, 300, (0, 0)).await;
}

#[tokio::test]
async fn lost_replica_is_not_recreated() {
    let mut world = World::new().await;
    let satellite = world.start();
    let (mut connection, _) = world.session().await;
    connection
        .send(desired(1, vec![world.pool("pool")], vec![world.replica()]))
        .await;
    wait_for_replica(&mut connection, proto::ReplicaState::Ready).await;
    drop(satellite);
    fs::remove_dir_all(world.files()[0].parent().unwrap()).unwrap();
    let _satellite = world.start();
    let (mut connection, _) = world.session().await;
    // The controller has not learned that the replica was ready, so it still requests its creation.
    connection
        .send(desired(1, vec![world.pool("pool")], vec![world.replica()]))
        .await;
    wait_for_replica(&mut connection, proto::ReplicaState::Missing).await;
    assert!(world.files().iter().all(|file| !file.exists()));
}

#[tokio::test]
async fn nothing_is_created_in_an_unmounted_pool_directory() {
    let mut world = World::new().await;
    let satellite = world.start();
    let (mut connection, _) = world.session().await;
    connection
        .send(desired(1, vec![world.pool("pool")], Vec::new()))
        .await;
    until(&mut connection, |status| !status.pools.is_empty()).await;
    drop(satellite);
    let pool = world.directory.path().join("pool");
    fs::rename(&pool, world.directory.path().join("unmounted")).unwrap();
    fs::create_dir(&pool).unwrap();
    let _satellite = world.start();
    let (mut connection, _) = world.session().await;
    connection
        .send(desired(2, vec![world.pool("pool")], vec![world.replica()]))
        .await;
    let status = wait_for_replica(&mut connection, proto::ReplicaState::Failed).await;
    assert!(
        status.error.contains("check that its file system is mounted"),
        "{}",
        status.error
    );
    assert_eq!(fs::read_dir(&pool).unwrap().count(), 0);
}

#[tokio::test]
async fn failed_pool_does_not_affect_other_pools() {
    let mut world = World::new().await;
    let _satellite = world.start();
    let (mut connection, _) = world.session().await;
    let mut in_missing_pool = world.replica();
    (in_missing_pool.volume_id, in_missing_pool.pool) =
        (Uuid::from_u128(1).to_string(), "missing".to_owned());
    let mut in_unknown_pool = world.replica();
    (in_unknown_pool.volume_id, in_unknown_pool.pool) =
        (Uuid::from_u128(2).to_string(), "unheard-of".to_owned());
    let pools = vec![world.pool("missing"), world.pool("pool")];
    connection
        .send(desired(
            1,
            pools,
            vec![in_missing_pool, in_unknown_pool, world.replica()],
        ))
        .await;
    let healthy_volume = world.volume.to_string();
    let status = until(&mut connection, |status| {
        let ready = status
            .replicas
            .iter()
            .any(|replica| replica.state() == proto::ReplicaState::Ready);
        ready && status.replicas.len() == 3 && status.pools.len() == 2
    })
    .await;
    let error = |volume: &str| {
        let replica = status
            .replicas
            .iter()
            .find(|replica| replica.volume_id == volume)
            .unwrap();
        (replica.state(), replica.error.clone())
    };
    assert_eq!(
        error(&healthy_volume),
        (proto::ReplicaState::Ready, String::new())
    );
    let (state, text) = error(&Uuid::from_u128(1).to_string());
    assert!(
        state == proto::ReplicaState::Failed && text.contains("does not exist"),
        "{text}"
    );
    let (state, text) = error(&Uuid::from_u128(2).to_string());
    assert_eq!(
        (state, text.as_str()),
        (
            proto::ReplicaState::Failed,
            "pool unheard-of not found on this node"
        )
    );
    let pool = |name: &str| {
        status
            .pools
            .iter()
            .find(|pool| pool.name == name)
            .unwrap()
            .error
            .clone()
    };
    assert_eq!(pool("pool"), "");
    assert!(pool("missing").contains("does not exist"), "{}", pool("missing"));
}

#[tokio::test]
async fn replicas_are_served_without_any_controller() {
    let mut world = World::new().await;
    let satellite = world.start();
    let (mut connection, _) = world.session().await;
    connection
        .send(desired(1, vec![world.pool("pool")], vec![world.replica()]))
        .await;
    wait_for_replica(&mut connection, proto::ReplicaState::Ready).await;
    drop(satellite);
    let satellite = start(&world.state(), "https://127.0.0.1:1");
    let data = world.files()[0].clone();
    let served = tokio::time::timeout(fake_controller::TEST_TIMEOUT, async {
        while !has_open(satellite.child.id().cast_signed(), &data) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    served
        .await
        .expect("timed out waiting for the satellite to open the replica");
}

#[tokio::test]
async fn sigterm_and_sigint_shut_down_cleanly() {
    use rustix::process::Signal;
    let mut world = World::new().await;
    for signal in [Signal::TERM, Signal::INT] {
        let satellite = world.start();
        world.session().await;
        assert!(satellite.signal(signal).success(), "{signal:?}");
    }
}

#[tokio::test]
async fn startup_failures_are_reported_with_their_cause() {
    let mut world = World::new().await;
    let satellite = world.start();
    world.session().await;
    let stderr_of = |output: Output| String::from_utf8(output.stderr).unwrap();
    let text = stderr_of(run_expecting_failure(&world.state(), NODE));
    let pid = satellite.child.id();
    assert!(
        text.contains(&format!("is in use by another stor-satellite (pid {pid})")),
        "{text}"
    );
    drop(satellite);
    let text = stderr_of(run_expecting_failure(&world.state(), "s9"));
    assert!(
        text.contains("belongs to node s1, but this satellite was started as node s9"),
        "{text}"
    );
    fs::write(world.state().join("satellite.json"), r#"{"version":7}"#).unwrap();
    let text = stderr_of(run_expecting_failure(&world.state(), NODE));
    assert!(
        text.contains("has format version 7, but this stor-satellite supports only up to 1"),
        "{text}"
    );
    assert_eq!(text.lines().count(), 1, "{text}");
}
