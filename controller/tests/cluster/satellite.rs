//! A fake satellite without disks. It reports its desired state as achieved, and responds to a stop request
//! with a clean detach.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_pki::{Connector, Role, Trust};
use stor_proto::satellite::satellites_client::SatellitesClient;
use stor_proto::satellite::{
    ChangeView, ChangedBlocks, CheckRequest, CheckResponse, Desired, Detach, Disk, DiskIdentity,
    EngineActivity, EngineState, EngineStatus, FromController, FromSatellite, GatewayStatus, Hello, Orphan,
    PoolStatus, ProbeResponse, ReplicaState, ReplicaStatus, Reply, Request, ScanResponse,
    SnapshotReplicaState, SnapshotReplicaStatus, Status, StatusKey, Stored, TargetState, TargetStatus,
    TransportProbe, TrustUpdate, change_view, from_controller, from_satellite, request,
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

const GIB: u64 = 1 << 30;

/// State of the fake satellite that a test can inspect and change.
#[derive(Default)]
pub(crate) struct FakeState {
    /// The state to which deltas apply. Tests may clear `desired`.
    received: stor_proto::delta::DesiredState,
    pub(crate) desired: Option<Desired>,
    /// The revision of every `Desired` received, in order.
    pub(crate) revisions: Vec<u64>,
    pub(crate) sessions: usize,
    /// The most recently received list of controllers.
    pub(crate) controllers: Vec<String>,
    /// The trust bundles received, in order.
    pub(crate) trust_bundles: Vec<TrustUpdate>,
    /// The error that ended or rejected the last session.
    pub(crate) rejection: Option<tonic::Status>,
    /// The epoch that the replicas report as stored.
    pub(crate) stored_epoch: u64,
    /// Additional replica reports. Each replaces the default report if the replica is in the desired state.
    pub(crate) extra_replicas: Vec<ReplicaStatus>,
    /// The snapshot replicas to report.
    pub(crate) snapshot_replicas: Vec<SnapshotReplicaStatus>,
    /// Report that some pools could not be scanned.
    pub(crate) scan_incomplete: bool,
    /// Report that the ublk driver is at its device limit.
    pub(crate) ublk_exhausted: bool,
    /// The revoked keys that the node knows.
    pub(crate) revoked: Vec<u8>,
    /// While set, replicas are not created.
    pub(crate) delay_creation: bool,
    /// While set, engines stay in the starting state.
    pub(crate) stuck: bool,
    /// The fingerprint of the disk that is not blank.
    pub(crate) content: String,
    /// The orphans to report in every pool.
    pub(crate) orphans: Vec<Orphan>,
    /// The foreign logical volume to report on the pools' disks.
    pub(crate) occupant: String,
    /// The last node check that the leader requested.
    pub(crate) check_request: Option<CheckRequest>,
    /// The copies that the node confirms when the removal guard asks. By default, those that it reports.
    pub(crate) confirmed: Option<ProbeResponse>,
    /// If not empty, the storage of every pool has failed with this error.
    pub(crate) pool_error: String,
    /// The `Hello` message that starts a session.
    pub(crate) hello: Hello,
    /// Keep the connection open but send nothing, like a machine that has lost power.
    pub(crate) frozen: bool,
    /// End the session and do not reconnect.
    pub(crate) offline: bool,
    /// The protocols and networks to report.
    pub(crate) gateway: Option<GatewayStatus>,
    /// If not empty, every target fails with this error.
    pub(crate) target_error: String,
    /// What the replicas hear from engines.
    pub(crate) engine_activity: EngineActivity,
    requests: Vec<(request::Kind, oneshot::Sender<Reply>)>,
}

pub(crate) struct Satellite {
    pub(crate) state: Arc<Mutex<FakeState>>,
    /// The credentials that the satellite presents.
    pub(crate) trust: Trust,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Satellite {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Satellite {
    pub(crate) fn start(name: &str, controllers: Vec<SocketAddr>, trust: Trust) -> Self {
        Self::start_as(hello(name), controllers, trust)
    }

    pub(crate) fn start_as(hello: Hello, controllers: Vec<SocketAddr>, trust: Trust) -> Self {
        let state = Arc::new(Mutex::new(FakeState {
            hello,
            ..FakeState::default()
        }));
        let (shared, credentials) = (Arc::clone(&state), trust.clone());
        let task = tokio::spawn(async move {
            let mut leader: Option<String> = None;
            for controller in controllers.iter().cycle() {
                let address = leader.take().unwrap_or_else(|| format!("https://{controller}"));
                match session(address, &trust, &shared).await {
                    Ok(()) => {}
                    Err(status) => {
                        leader = status
                            .metadata()
                            .get("stor-leader")
                            .and_then(|value| value.to_str().ok())
                            .map(str::to_owned);
                        let mut state = shared.lock().unwrap();
                        // A satellite that sends a process id remembers that it was rejected as a duplicate.
                        state.hello.duplicate |=
                            status.code() == tonic::Code::AlreadyExists && !state.hello.process.is_empty();
                        state.rejection = Some(status);
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        Self {
            state,
            trust: credentials,
            task,
        }
    }

    pub(crate) fn desired(&self) -> Desired {
        self.state.lock().unwrap().desired.clone().unwrap_or_default()
    }

    pub(crate) async fn request(&self, kind: request::Kind) -> Reply {
        let (sender, receiver) = oneshot::channel();
        self.state.lock().unwrap().requests.push((kind, sender));
        tokio::time::timeout(crate::controllers::TEST_TIMEOUT, receiver)
            .await
            .unwrap()
            .unwrap()
    }

    pub(crate) async fn change(&self, volume_id: &str, change: change_view::Change) -> Reply {
        let change = ChangeView {
            volume_id: volume_id.into(),
            change: Some(change),
            lost_offsets: Vec::new(),
        };
        self.request(request::Kind::Change(change)).await
    }
}

/// Returns a blank disk.
fn disk(path: &str) -> Disk {
    Disk {
        path: path.into(),
        size_bytes: GIB,
        identity: Some(identity()),
        ..Disk::default()
    }
}

/// Returns a disk with data on it, which can be used after a wipe confirmation.
fn wipeable_disk(content: &str) -> Disk {
    Disk {
        in_use: "has a signature (ext4)".into(),
        wipeable: true,
        fingerprint: content.into(),
        ..disk("/dev/sdc")
    }
}

/// Returns the identity that all fake disks report.
pub(crate) fn identity() -> DiskIdentity {
    DiskIdentity {
        wwid: "naa.5000c500a".into(),
        boot_id: "b".into(),
        number: 7,
    }
}

pub(crate) fn hello(name: &str) -> Hello {
    let transport = |name: &str, available, remedy: &str| TransportProbe {
        name: name.into(),
        available,
        remedy: remedy.into(),
    };
    Hello {
        protocol: 1,
        node: name.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        boot_id: "b".into(),
        // Storage nodes get deltas, and the others whole states.
        features: stor_proto::Features::PREVIOUS_RELEASE.bits()
            | if name.starts_with('s') {
                stor_proto::Features::DELTAS.bits()
            } else {
                0
            },
        data_address: if name.starts_with('s') {
            format!("127.0.0.1:3{name}")
        } else {
            String::new()
        },
        transports: vec![
            transport("fuse", false, "load the module fuse"),
            transport("socket", true, ""),
        ],
        ..Hello::default()
    }
}

/// An unchanged status is repeated after this many ticks.
const HEARTBEAT_TICKS: u64 = 25;

async fn session(address: String, trust: &Trust, state: &Arc<Mutex<FakeState>>) -> Result<(), tonic::Status> {
    if state.lock().unwrap().offline {
        return Ok(());
    }
    let hello = state.lock().unwrap().hello.clone();
    let connector = Connector::to_any(trust, Role::Controller);
    let channel = Endpoint::from_shared(address)
        .unwrap()
        .connect_with_connector(connector)
        .await
        .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let mut client = SatellitesClient::new(channel);
    let (out, outgoing) = mpsc::channel(64);
    let send = |kind| FromSatellite { kind: Some(kind) };
    out.send(send(from_satellite::Kind::Hello(hello))).await.unwrap();
    let mut incoming = client.session(ReceiverStream::new(outgoing)).await?.into_inner();
    state.lock().unwrap().sessions += 1;
    let mut waiting: BTreeMap<u64, oneshot::Sender<Reply>> = BTreeMap::new();
    let mut next = 1;
    let mut tick = tokio::time::interval(Duration::from_millis(20));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut reported, mut ticks) = (Default::default(), 0);
    loop {
        while state.lock().unwrap().frozen {
            tick.tick().await;
        }
        if state.lock().unwrap().offline {
            return Ok(());
        }
        tokio::select! {
            message = incoming.next() => match message {
                None => return Ok(()),
                Some(message) => if let Some(reply) = handle_message(message?, state, &mut waiting) {
                    out.send(send(reply)).await.ok();
                },
            },
            _ = tick.tick() => {
                let closed = |_| tonic::Status::cancelled("session closed");
                // Repeating these on every tick would keep a slow leader from ever catching up.
                let report = status(state);
                if report != reported || ticks % HEARTBEAT_TICKS == 0 {
                    reported.clone_from(&report);
                    let (status, stops) = report;
                    out.send(send(from_satellite::Kind::Status(status))).await.map_err(closed)?;
                    for request in stops {
                        out.send(send(from_satellite::Kind::Request(request))).await.map_err(closed)?;
                    }
                }
                ticks += 1;
                let requests = std::mem::take(&mut state.lock().unwrap().requests);
                for (kind, reply) in requests {
                    waiting.insert(next, reply);
                    let request = Request { id: next, kind: Some(kind) };
                    out.send(send(from_satellite::Kind::Request(request))).await.map_err(closed)?;
                    next += 1;
                }
            }
        }
    }
}

fn handle_message(
    message: FromController,
    state: &Mutex<FakeState>,
    waiting: &mut BTreeMap<u64, oneshot::Sender<Reply>>,
) -> Option<from_satellite::Kind> {
    match message.kind.unwrap() {
        from_controller::Kind::Welcome(welcome) => state.lock().unwrap().controllers = welcome.controllers,
        from_controller::Kind::Desired(desired) => {
            let mut state = state.lock().unwrap();
            state.revisions.push(desired.revision);
            state.received = desired.clone().into();
            state.desired = Some(desired);
        }
        from_controller::Kind::DesiredDelta(delta) => {
            let mut state = state.lock().unwrap();
            state.received.apply(&delta).unwrap();
            let desired = state.received.to_message();
            state.revisions.push(desired.revision);
            state.desired = Some(desired);
        }
        from_controller::Kind::Reply(reply) => {
            if let Some(sender) = waiting.remove(&reply.id) {
                sender.send(reply).ok();
            }
        }
        from_controller::Kind::TrustUpdate(bundle) => state.lock().unwrap().trust_bundles.push(bundle),
        from_controller::Kind::FindChangedBlocks(find) if find.volume_id.is_empty() => {
            return Some(from_satellite::Kind::ChangedBlocks(ChangedBlocks {
                id: find.id,
                error: "no volume".into(),
                ..ChangedBlocks::default()
            }));
        }
        from_controller::Kind::CheckRequest(request) => {
            let response = CheckResponse {
                id: request.id,
                findings: b"[]".to_vec(),
                received_unix_ms: std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64,
                duration_ms: 0,
            };
            state.lock().unwrap().check_request = Some(request);
            return Some(from_satellite::Kind::CheckResponse(response));
        }
        from_controller::Kind::RemoteRequest(request) => {
            return Some(from_satellite::Kind::RemoteResponse(remote_response(&request)));
        }
        from_controller::Kind::ProbeRequest(request) => {
            let confirmed = state.lock().unwrap().confirmed.clone();
            let mut response =
                confirmed.unwrap_or_else(|| reported_copies(&status(state).0, &request.volume_id));
            response.id = request.id;
            return Some(from_satellite::Kind::ProbeResponse(response));
        }
        from_controller::Kind::ScanRequest(request) => {
            let (id, disks) = (request.id, status(state).0.disks);
            return Some(from_satellite::Kind::ScanResponse(ScanResponse { id, disks }));
        }
        from_controller::Kind::RemoveOrphans(_)
        | from_controller::Kind::ResyncNow(_)
        | from_controller::Kind::Shares(_)
        | from_controller::Kind::UsageRequest(_)
        | from_controller::Kind::FindChangedBlocks(_)
        | from_controller::Kind::ChunkRequest(_)
        | from_controller::Kind::BackupJobs(_) => {}
    }
    None
}

/// The replicas and snapshot replicas of a volume that a status shows as usable.
fn reported_copies(status: &Status, volume_id: &str) -> ProbeResponse {
    let replicas = status
        .replicas
        .iter()
        .filter(|one| one.volume_id == volume_id && one.state() == ReplicaState::Ready);
    let snapshots = status
        .snapshots
        .iter()
        .filter(|one| one.state() == SnapshotReplicaState::Present);
    ProbeResponse {
        id: 0,
        replicas: replicas.map(|one| one.replica).collect(),
        snapshots: snapshots
            .map(|one| StatusKey {
                snapshot_id: one.snapshot_id.clone(),
                replica: one.replica,
                ..StatusKey::default()
            })
            .collect(),
    }
}

/// Builds the node's status report, and the detach requests for the engines that must stop.
fn status(fake: &Mutex<FakeState>) -> (Status, Vec<Request>) {
    let fake = fake.lock().unwrap();
    let desired = fake.desired.clone().unwrap_or_default();
    let mut status = Status {
        desired_revision: desired.revision,
        disks: vec![disk("/dev/sdb"), wipeable_disk(&fake.content)],
        timeline: desired.timeline.clone(),
        searched: desired.keep && !fake.scan_incomplete,
        revoked: fake.revoked.clone(),
        gateway: fake.gateway.clone(),
        ublk_exhausted: fake.ublk_exhausted,
        ..Status::default()
    };
    status.replicas.extend(fake.extra_replicas.iter().cloned());
    status.snapshots.clone_from(&fake.snapshot_replicas);
    for pool in &desired.pools {
        status.pools.push(PoolStatus {
            name: pool.name.clone(),
            revision: pool.revision,
            error: fake.pool_error.clone(),
            storage_failed: !fake.pool_error.is_empty(),
            capacity_bytes: 100 * GIB,
            free_bytes: 90 * GIB,
            snapshots: "reflink".into(),
            filesystem: String::new(),
            orphans: fake.orphans.clone(),
            occupant: fake.occupant.clone(),
            ..PoolStatus::default()
        });
    }
    for replica in &desired.replicas {
        let state = match (replica.delete, replica.create && fake.delay_creation) {
            (true, _) => ReplicaState::Deleted,
            (false, true) => continue,
            (false, false) => ReplicaState::Ready,
        };
        let same = |extra: &&ReplicaStatus| {
            (&extra.volume_id, extra.replica) == (&replica.volume_id, replica.replica)
        };
        if fake.extra_replicas.iter().any(|extra| same(&extra)) {
            continue;
        }
        status.replicas.push(ReplicaStatus {
            volume_id: replica.volume_id.clone(),
            replica: replica.replica,
            state: state.into(),
            allocated_bytes: 4096,
            engine_activity: fake.engine_activity.into(),
            stored_epoch: fake.stored_epoch,
            stored: desired.keep.then(|| Stored {
                format: None,
                fence_epoch: fake.stored_epoch,
                size_bytes: replica.size_bytes,
                lineage: replica.lineage.clone(),
                in_sync: vec![0, 1],
                pool: replica.pool.clone(),
            }),
            ..ReplicaStatus::default()
        });
    }
    let mut stops = Vec::new();
    for engine in &desired.engines {
        let volume = engine.volume.clone().unwrap();
        let state = if fake.stuck {
            EngineState::Starting
        } else {
            EngineState::Serving
        };
        status.engines.push(EngineStatus {
            volume_id: volume.volume_id.clone(),
            epoch: volume.epoch,
            state: state.into(),
            nbd_uri: format!("nbd+unix:///{}?socket=/run/{}", volume.name, volume.name),
            target: engine.target.as_ref().map(|target| TargetStatus {
                revision: target.revision,
                state: if fake.target_error.is_empty() {
                    TargetState::Serving.into()
                } else {
                    TargetState::Failed.into()
                },
                error: fake.target_error.clone(),
            }),
            secondaries_revision: volume.revision,
            ..EngineStatus::default()
        });
        if engine.stop && !fake.stuck {
            let detach = Detach {
                expect_epoch: volume.epoch,
                clean: true,
                milestone: 0,
            };
            let change = ChangeView {
                volume_id: volume.volume_id,
                change: Some(change_view::Change::Detach(detach)),
                lost_offsets: Vec::new(),
            };
            stops.push(Request {
                id: 0,
                kind: Some(request::Kind::Change(change)),
            });
        }
    }
    (status, stops)
}

/// Answers for a remote in which the volume `db1` has a backup of every name.
fn remote_response(request: &stor_proto::satellite::RemoteRequest) -> stor_proto::satellite::RemoteResponse {
    use stor_backup::job::{Operation, Request, Response};

    let mut listing = stor_backup::Listing::default();
    if let Operation::List(query) = serde_json::from_slice::<Request>(&request.request)
        .unwrap()
        .operation
        && query.volume.is_none_or(|volume| volume == "db1")
    {
        let mut record = stor_backup::Record::default();
        record.description.size_bytes = 1 << 20;
        record.description.backup = stor_backup::BackupName {
            volume: "db1".into(),
            name: query.name.unwrap_or_else(|| "nightly".into()),
            tenant: query.tenant,
        };
        listing.entries.push(stor_backup::Entry {
            backup: record.description.backup.clone(),
            record: Ok(record),
            is_pinned: false,
        });
    }
    stor_proto::satellite::RemoteResponse {
        id: request.id,
        response: serde_json::to_vec(&Response::Ok(stor_backup::job::Reply {
            listing,
            ..Default::default()
        }))
        .unwrap(),
    }
}
