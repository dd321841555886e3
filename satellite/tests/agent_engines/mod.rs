//! Tests of the agent's engine management, with real processes (`fake-engine`), an in-memory catalogue and
//! fake devices that record their calls.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod devices;
mod engines;
mod nbd;
mod transports;
mod ublk;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_attach_token::AttachToken;
use stor_device::blockdev::{self, Claim};
use stor_name::TransportKind;
use stor_proto::satellite::{EngineState, EngineStatus};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, ReplicaEntry, SyncState, VolumeRow, decide};
use stor_satellite::attach::device::{
    Connected, DeviceError, DeviceSpec, Devices, DrbdLink, ExistingDevice, Teardown,
};
use stor_satellite::attach::process::{self, ProcessId};
use stor_satellite::attach::{Context, Volumes, engine_release};
use stor_satellite::catalogue_requests::{self, CatalogueRequest, PendingRequest, Reply};
use stor_satellite::desired::volume_row::Volume;
use stor_satellite::desired::{Desired, DesiredEngine};
use stor_satellite::state_dir::{Paths, StateDir};
use stor_satellite_control::engine_control::Limits;
use stor_test_support::wait;
use tempfile::TempDir;
use tokio::sync::{Notify, broadcast, mpsc};
use uuid::Uuid;

const NODE: &str = "k1";

/// Much longer than any step of these tests, so it expires only if there is a bug.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn until<T>(condition: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    wait::eventually(WAIT_TIMEOUT, condition, async || poll()).await
}

/// An in-memory catalogue with one volume.
#[derive(Debug)]
struct Catalogue {
    row: Mutex<VolumeRow>,
    requests: Mutex<Vec<Change>>,
    /// Simulates that no controller responds.
    offline: Mutex<bool>,
}

impl Catalogue {
    /// Force-attaches the volume to another node and then back to this node.
    fn force_attach_elsewhere_and_back(&self) {
        self.force_attach("k2", 1);
        self.force_attach(NODE, 2);
    }

    /// Force-attaches the volume to `owner`, fencing the engine of `epoch`.
    fn force_attach(&self, owner: &str, epoch: u64) {
        let mut row = self.row.lock().unwrap();
        let attach = Change::Attach {
            owner: owner.to_owned(),
            expect: Epoch(epoch),
            force: true,
        };
        *row = decide(&row, &attach).unwrap();
    }

    fn requests(&self) -> Vec<Change> {
        self.requests.lock().unwrap().clone()
    }

    fn row(&self) -> VolumeRow {
        self.row.lock().unwrap().clone()
    }

    async fn serve(self: Arc<Self>, name: String, mut receiver: mpsc::Receiver<PendingRequest>) {
        while let Some(request) = receiver.recv().await {
            while *self.offline.lock().unwrap() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let CatalogueRequest::Change(change) = request.request else {
                panic!("{request:?}");
            };
            self.requests.lock().unwrap().push(change.clone());
            let mut row = self.row.lock().unwrap();
            let rejected = match decide(&row, &change) {
                Ok(next) => {
                    *row = next;
                    None
                }
                Err(rejection) => Some(rejection),
            };
            let volume = Box::new(Volume {
                name: name.clone(),
                row: row.clone(),
                addresses: Vec::new(),
                attach_token: token_for(row.view.epoch),
                blank: false,
            });
            let reply = match rejected {
                None => Reply::Row(volume),
                Some(rejection) => Reply::Rejected {
                    code: "refused".to_owned(),
                    message: rejection.to_string(),
                    volume: Some(volume),
                },
            };
            drop(request.reply.send(reply));
        }
    }
}

/// Fake devices that only record the calls made to them. The FUSE connection is a pipe.
#[derive(Debug, Default)]
struct FakeDevices {
    calls: Mutex<Vec<String>>,
    found: Mutex<Option<ExistingDevice>>,
    busy: Mutex<bool>,
    /// The device cannot be resized.
    fixed_size: Mutex<bool>,
    /// The number of upcoming `find` calls that fail.
    find_failures: Mutex<usize>,
    links: Links,
}

/// Sends notifications about lost nbd connections.
#[derive(Debug)]
struct Links(broadcast::Sender<u32>);

impl Default for Links {
    fn default() -> Self {
        Self(broadcast::Sender::new(16))
    }
}

impl FakeDevices {
    fn record(&self, call: &str) {
        self.calls.lock().unwrap().push(call.to_owned());
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

impl Devices for FakeDevices {
    fn resize(&self, _: VolumeId, size: u64, _: Duration) -> Result<(), DeviceError> {
        self.record(&format!("resize to {size}"));
        if *self.fixed_size.lock().unwrap() {
            return Err(DeviceError::NotResizable("it keeps its size".to_owned()));
        }
        Ok(())
    }

    fn prepare_ublk(&self, _: VolumeId, spec: &DeviceSpec) -> Result<(u32, bool), DeviceError> {
        let new = self.found.lock().unwrap().is_none();
        self.record(if new { "make" } else { "recover" });
        *self.found.lock().unwrap() = Some(ExistingDevice::Ublk {
            index: 7,
            read_only: spec.read_only,
        });
        Ok((7, new))
    }

    fn find(&self, _: VolumeId) -> Result<ExistingDevice, DeviceError> {
        let mut failures = self.find_failures.lock().unwrap();
        if *failures > 0 {
            *failures -= 1;
            return Err(DeviceError::Failed("too many open files".to_owned()));
        }
        Ok(self
            .found
            .lock()
            .unwrap()
            .clone()
            .unwrap_or(ExistingDevice::Nothing))
    }

    fn mount(&self, _: VolumeId) -> Result<OwnedFd, DeviceError> {
        self.record("mount");
        *self.found.lock().unwrap() = Some(ExistingDevice::Mount);
        let (reader, _) = std::io::pipe().unwrap();
        Ok(reader.into())
    }

    fn attach(&self, _: VolumeId, name: &str, _: u32, read_only: bool) -> Result<PathBuf, DeviceError> {
        self.record("attach");
        *self.found.lock().unwrap() = Some(ExistingDevice::Loop { read_only });
        Ok(Path::new("/dev/stor").join(name))
    }

    fn connect(&self, _: VolumeId, spec: &DeviceSpec) -> Result<Connected, DeviceError> {
        let (index, read_only) = (7, spec.read_only);
        let found = if spec.transport == TransportKind::Ublk {
            self.record("start");
            ExistingDevice::Ublk { index, read_only }
        } else {
            self.record("connect");
            ExistingDevice::Nbd { index, read_only }
        };
        *self.found.lock().unwrap() = Some(found);
        Ok(Connected {
            path: Path::new("/dev/stor").join(&spec.name),
            index,
            size: spec.size,
        })
    }

    fn dead_links(&self) -> Option<broadcast::Receiver<u32>> {
        Some(self.links.0.subscribe())
    }

    fn claim(&self, _: VolumeId) -> Result<Option<Claim>, DeviceError> {
        if *self.busy.lock().unwrap() {
            return Err(DeviceError::Busy("/dev/nbd7: mounted on /data".to_owned()));
        }
        self.record("write out");
        // Any file can be claimed.
        let claimed = blockdev::claim(&std::env::current_exe().unwrap()).unwrap();
        Ok(Some(claimed.unwrap()))
    }

    fn open(&self, _: VolumeId) -> Result<(PathBuf, std::fs::File), DeviceError> {
        Err(DeviceError::Failed("a fake device cannot be opened".to_owned()))
    }

    fn set_drbd_link(&self, _: VolumeId, _: Option<&str>) -> Result<Option<DrbdLink>, DeviceError> {
        Ok(None)
    }

    fn take_down(&self, _: VolumeId, _: &str, mode: Teardown) -> Result<(), DeviceError> {
        if *self.busy.lock().unwrap() {
            return Err(DeviceError::Busy("/dev/loop7: mounted on /data".to_owned()));
        }
        self.record(match mode {
            Teardown::Forced => "force down",
            Teardown::Graceful(Some(_)) => "down with the claim",
            Teardown::Graceful(None) => "down",
        });
        *self.found.lock().unwrap() = None;
        Ok(())
    }

    fn leftovers(&self) -> Result<Vec<VolumeId>, DeviceError> {
        Ok(Vec::new())
    }
}

struct World {
    // Must be dropped first, because the engines of a failed test are found through the state directory.
    engines: Reaper,
    volumes: Volumes,
    volume: VolumeId,
    name: &'static str,
    transport: TransportKind,
    read_only: bool,
    /// An attach token for the desired state that overrides the epoch's default token.
    token: Option<AttachToken>,
    catalogue: Arc<Catalogue>,
    devices: Arc<FakeDevices>,
    paths: Paths,
    catalogue_task: tokio::task::JoinHandle<()>,
    _state: StateDir,
    _directory: TempDir,
}

/// Kills the engines of a test on drop, whether the test passes or fails.
struct Reaper(Paths);

impl Drop for Reaper {
    fn drop(&mut self) {
        for (volume, process) in process::running(&self.0).unwrap_or_default() {
            process.kill(volume, &self.0).unwrap();
        }
    }
}

fn fake_engine() -> PathBuf {
    let engine = stor_test_support::build::directory()
        .unwrap()
        .join("examples/fake-engine");
    assert!(engine.exists(), "build the examples of this crate first");
    engine
}

/// Returns a placeholder attach token for an epoch. These tests never verify it.
fn token_for(epoch: Epoch) -> AttachToken {
    AttachToken::new(epoch.0.to_le_bytes().to_vec())
}

fn first_row(volume: VolumeId) -> VolumeRow {
    let member = |node: &str| ReplicaEntry {
        node: node.to_owned(),
        joined: Some(ConfigSeq(0)),
        state: SyncState::InSync,
        pending_removal: false,
        milestone: Milestone(0),
    };
    VolumeRow {
        volume,
        size: 1 << 30,
        revision: 1,
        view: View {
            epoch: Epoch(1),
            config: ConfigSeq(0),
        },
        owner: Some(NODE.to_owned()),
        clean: false,
        clean_before: true,
        lineage: Lineage(Uuid::new_v4()),
        min_in_sync: 1,
        replicas: BTreeMap::from([(ReplicaId(1), member("s1")), (ReplicaId(2), member("s2"))]),
    }
}

impl World {
    fn new(name: &'static str, transport: TransportKind) -> Self {
        // The log is shown when a test fails. The error is ignored because another test may have installed
        // the subscriber.
        drop(
            tracing_subscriber::fmt()
                .with_test_writer()
                .with_max_level(tracing::Level::DEBUG)
                .try_init(),
        );
        let directory = TempDir::new().unwrap();
        let state = StateDir::open(&directory.path().join("state"), NODE).unwrap();
        let paths = state.paths().clone();
        let volume = VolumeId(Uuid::new_v4());
        let catalogue = Arc::new(Catalogue {
            row: Mutex::new(first_row(volume)),
            requests: Mutex::default(),
            offline: Mutex::default(),
        });
        let devices = Arc::new(FakeDevices::default());
        let (volumes, catalogue_task) = agent(name, &paths, &catalogue, &devices);
        Self {
            engines: Reaper(paths.clone()),
            volumes,
            volume,
            name,
            transport,
            read_only: false,
            token: None,
            catalogue,
            devices,
            paths,
            catalogue_task,
            _state: state,
            _directory: directory,
        }
    }

    /// Simulates killing the agent and starting a new one.
    async fn restart_agent(&mut self) {
        self.catalogue_task.abort();
        let (volumes, catalogue_task) = agent(self.name, &self.paths, &self.catalogue, &self.devices);
        (self.volumes, self.catalogue_task) = (volumes, catalogue_task);
        tokio::task::yield_now().await;
    }

    fn set_desired(&mut self, row: VolumeRow, stop: bool) {
        let volume = Volume {
            name: self.name.to_owned(),
            attach_token: self.token.clone().unwrap_or_else(|| token_for(row.view.epoch)),
            row,
            addresses: Vec::new(),
            blank: false,
        };
        let engine = DesiredEngine {
            target: None,
            snapshot: None,
            freeze: None,
            scrub: None,
            transport: self.transport,
            read_only: self.read_only,
            plain: false,
            stop,
            attachment: 0,
            forwards: false,
            secondaries: Vec::new(),
            limits: Limits::default(),
            timeouts: stor_replication::engine::Timeouts::DEFAULT,
            volume,
            sector_size: 4096,
            wrapped_key: None,
            change: None,
            drbd_name: None,
            filesystem: None,
        };
        let engines = BTreeMap::from([(self.volume, engine)]);
        self.volumes.set(&Desired {
            engines,
            ..Desired::default()
        });
    }

    fn serve(&mut self) {
        let row = self.catalogue.row();
        self.set_desired(row, false);
    }

    fn stop(&mut self) {
        let row = self.catalogue.row();
        self.set_desired(row, true);
    }

    fn status(&self) -> Option<EngineStatus> {
        self.volumes.status().into_iter().next()
    }

    /// A volume that is served in its first epoch.
    async fn serving(transport: TransportKind) -> Self {
        let mut world = Self::new("db", transport);
        world.serve();
        world.wait_for_state(EngineState::Serving, 1).await;
        world
    }

    /// Ends both processes, so that neither sees what happens to the catalogue `meanwhile`.
    async fn crash_engine_and_agent(&mut self, meanwhile: fn(&Self)) {
        *self.catalogue.offline.lock().unwrap() = true;
        self.kill();
        self.wait_for_exit().await;
        meanwhile(self);
        self.restart_agent().await;
        *self.catalogue.offline.lock().unwrap() = false;
    }

    async fn wait_for_state(&self, state: EngineState, epoch: u64) -> EngineStatus {
        let reached = |status: &EngineStatus| status.state() == state && status.epoch == epoch;
        until(&format!("{state:?} in epoch {epoch}"), || {
            tracing::trace!(status = ?self.status());
            self.status().filter(reached)
        })
        .await
    }

    fn processes(&self) -> Vec<ProcessId> {
        let running = process::running(&self.engines.0).unwrap();
        running.into_iter().map(|(_, process)| process).collect()
    }

    fn process(&self) -> ProcessId {
        let processes = self.processes();
        assert_eq!(processes.len(), 1, "{processes:?}");
        processes[0]
    }

    async fn wait_for_exit(&self) {
        until("no engine is running", || {
            self.processes().is_empty().then_some(())
        })
        .await;
    }

    fn kill(&self) {
        self.process().kill(self.volume, &self.paths).unwrap();
    }

    fn engine_log(&self) -> String {
        let path = self.paths.engine_sockets(self.volume).join("heard");
        std::fs::read_to_string(path).unwrap_or_default()
    }

    fn restart(expect: u64) -> Change {
        Change::Restart {
            owner: NODE.to_owned(),
            expect: Epoch(expect),
        }
    }

    fn detach(expect: u64, clean: bool) -> Change {
        Change::Detach {
            expect: Epoch(expect),
            clean,
            milestone: Milestone(0),
        }
    }
}

fn agent(
    name: &str,
    paths: &Paths,
    catalogue: &Arc<Catalogue>,
    devices: &Arc<FakeDevices>,
) -> (Volumes, tokio::task::JoinHandle<()>) {
    let (client, requests) = catalogue_requests::channel();
    let catalogue_task = tokio::spawn(Arc::clone(catalogue).serve(name.to_owned(), requests));
    let context = Context {
        handovers: Arc::default(),
        renewals: broadcast::Sender::new(1),
        device_use: Arc::default(),
        max_poll: Duration::ZERO,
        node: NODE.to_owned(),
        paths: paths.clone(),
        builds: stor_satellite::attach::builds::Builds::new(&fake_engine(), paths.clone(), None).unwrap(),
        asker: client,
        devices: Arc::<FakeDevices>::clone(devices),
        keys: stor_satellite::attach::keys::Keys::new(paths.keys(), None),
        changed: Arc::new(Notify::new()),
    };
    (Volumes::find(Arc::new(context)).unwrap(), catalogue_task)
}
