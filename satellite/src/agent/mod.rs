//! The node agent: reconciles the node with the desired state from the catalogue and reports its status.
//!
//! Data flows in one direction. A controller sends the desired state ([`crate::desired`]), the main loop passes it
//! to the reconcilers ([`storage`] for pools and replicas, [`crate::attach`] for volumes), and their status
//! goes back through the [`session`]. The agent can be killed at any time: the desired state is on disk, the
//! actual state can be observed, and reconciliation resumes after a restart.

pub mod controller_selection;
mod disks;
pub mod enrollment;
pub mod inventory;
mod local_api;
mod main_loop;
pub mod probe;
pub mod quarantine;
mod rejoin;
pub mod reset;
pub mod session;
mod state_space;
pub mod status;
mod status_size;
pub mod storage;
pub mod timeline;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stor_pki::Trust;
use stor_proto::Features;
use stor_proto::satellite as proto;
use stor_satellite_control::state_file;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::{Server, StartError};
use stor_satellite_storage::pool::disk::lsblk::ScanOptions;
use thiserror::Error;
use tokio::sync::{Notify, mpsc, watch};

use self::session::{PROTOCOL, Session, SessionChannels};
use self::storage::Storage;
use crate::attach::builds::{BuildError, Builds};
use crate::attach::engine_release::AdoptError;
use crate::attach::kernel::KernelDevices;
use crate::attach::keys::Keys;
use crate::attach::{Context, Volumes, transports};
use crate::check::Checker;
use crate::desired::{Store, StoreError};
use crate::freeze::{Freezer, Freezes};
use crate::state_dir::{Paths, StateDirError};
use controller_selection::Dialer;
use enrollment::{CredentialFiles, EnrollmentError};
use inventory::{Inventory, InventoryError};
use local_api::LocalApi;
use main_loop::Node;
use quarantine::Quarantine;
use rejoin::{Obsolete, StateWatch};
use reset::ResetError;
use timeline::{TimelineError, TimelinePin};

/// Capacity of the channels between the agent's tasks. Every task drains its channel quickly.
const CHANNEL_CAPACITY: usize = 16;

/// The agent's configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's name.
    pub node: String,
    /// The state directory.
    pub state_dir: PathBuf,
    /// The controllers to connect to, as `https://host:port`.
    pub controllers: Vec<String>,
    /// File with the join token. The token is used if the node has not joined yet, or joined with a different
    /// token.
    pub join_token_file: Option<PathBuf>,
    /// Replace state that belongs to another cluster, another node name or a deleted node.
    pub rejoin: bool,
    /// The previous run ended with [`AgentError::Obsolete`].
    pub discard_state: bool,
    /// The listen address of the replica server, or `None` on a diskless node.
    pub data_listen: Option<SocketAddr>,
    /// The `host:port` at which other nodes reach the replica server.
    pub data_address: Option<String>,
    /// The maximum number of data threads, or `None` for the default.
    pub data_threads: Option<usize>,
    /// The memory limit for cached checksums, in bytes.
    pub checksum_cache: usize,
    /// How long engines and data threads may poll before they sleep.
    pub max_poll: Duration,
    /// The directory for the symbolic links to devices.
    pub device_dir: PathBuf,
    /// The directory with the keys of encrypted volumes, or `None` for the default.
    pub key_dir: Option<PathBuf>,
    /// The shell command that prints the key of an encrypted volume.
    pub key_command: Option<String>,
    /// The maximum number of volumes that resync a replica on this node at a time.
    pub max_resyncs: usize,
    /// The transports that may be used, or `None` for all.
    pub transports: Option<Vec<String>>,
    /// Which devices the disk scan lists in addition to disks.
    pub scan_options: ScanOptions,
    /// The binary to run as an engine.
    pub engine_program: PathBuf,
    /// The cgroup for engines, or `None` for that of the satellite.
    pub control_group: Option<PathBuf>,
}

/// How the agent shuts down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownMode {
    /// Leave the engines and devices running for the next agent to adopt.
    Leave,
    /// Stop the node: remove the devices and stop the engines. The volumes stay attached.
    Halt,
}

/// An error that prevents the agent from running.
#[derive(Debug, Error)]
pub enum AgentError {
    /// See [`StateDirError`].
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// See [`EnrollmentError`].
    #[error(transparent)]
    Enrollment(#[from] EnrollmentError),
    /// The state is obsolete. The agent must be run again, in a new process, with [`Options::discard_state`].
    #[error(transparent)]
    Obsolete(Obsolete),
    /// See [`ResetError`].
    #[error(transparent)]
    Reset(#[from] ResetError),
    /// A storage node is configured to discard its state.
    #[error("--rejoin is only for diskless nodes: remove it or --data-listen")]
    RejoinWithStorage,
    /// See [`StoreError`].
    #[error(transparent)]
    Desired(#[from] StoreError),
    /// See [`InventoryError`].
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    /// See [`TimelineError`].
    #[error(transparent)]
    Timeline(#[from] TimelineError),
    /// See [`BuildError`].
    #[error(transparent)]
    Build(#[from] BuildError),
    /// See [`StartError`].
    #[error(transparent)]
    Server(#[from] StartError),
    /// The replica server listens on a wildcard address, and no address for other nodes is configured.
    #[error("other nodes cannot connect to --data-listen {address}: also pass --data-address HOST:PORT")]
    NoDataAddress {
        /// The listen address of the replica server.
        address: SocketAddr,
    },
    /// The address configured for other nodes is invalid.
    #[error("--data-address: {0}; pass the HOST:PORT at which other nodes can reach this node")]
    DataAddress(#[from] stor_name::address::AddressError),
    /// The kernel's boot id cannot be read.
    #[error("cannot read the kernel's boot id: {0}; is /proc mounted?")]
    BootId(#[source] io::Error),
    /// See [`AdoptError`].
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// The thread for the controller session cannot be started.
    #[error("cannot start a thread for the session with the controllers: {0}")]
    Session(#[source] io::Error),
    /// An epoch cannot be recorded on disk.
    #[error(transparent)]
    Record(#[from] state_file::ReplaceError),
}

/// Runs the agent until `shutdown` requests a shutdown. Not cancel-safe: dropping the future leaves work in
/// the same state as a crash.
pub async fn run(
    options: Options,
    mut shutdown: watch::Receiver<Option<ShutdownMode>>,
) -> Result<(), AgentError> {
    stor_satellite_control::failpoint::arm(&options.node);
    check_address(options.data_listen, options.data_address.as_deref())?;
    check_rejoin(options.rejoin, options.data_listen)?;
    let Some(state) = rejoin::open_state(&options, &mut shutdown).await? else {
        return Ok(());
    };
    let paths = state.paths().clone();
    let builds = Builds::new(
        &options.engine_program,
        paths.clone(),
        options.control_group.clone(),
    )?;
    let store = Store::load(&paths.desired())?;
    let inventory = Inventory::load(&paths.inventory())?;
    let pin = TimelinePin::load(&paths.timeline())?;
    let boot_id = stor_device::clock::boot_id().map_err(AgentError::BootId)?;
    let (trust, peers) = (CredentialFiles::in_dir(&paths).load(), Peers::default());
    if let Some(trust) = &trust {
        peers.set_trust(trust.clone());
    }
    let serve = |listen| Server::start_with_socket(listen, Some(&paths.data_socket()), peers.clone());
    let server = options.data_listen.map(serve).transpose()?;
    let server = server.map(|server| {
        server
            .with_data_threads(options.data_threads)
            .with_checksum_cache(options.checksum_cache)
            .with_max_poll(options.max_poll)
    });
    if let Some(server) = &server {
        tracing::info!(address = %server.address(), data_threads = server.data_threads(), checksum_cache = options.checksum_cache, "replica server started");
        server.set_max_resyncs(options.max_resyncs);
    }
    let hello = proto::Hello {
        protocol: PROTOCOL,
        node: options.node.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: builds.own().build.id.clone(),
        boot_id: boot_id.clone(),
        data_address: data_address(&options, server.as_ref())?,
        transports: transports::probe(options.transports.as_deref()),
        features: features(&options).bits(),
        process: uuid::Uuid::new_v4().to_string(),
        // The session sets these fields.
        duplicate: false,
        is_relayed: false,
    };
    for probe in hello.transports.iter().filter(|probe| !probe.available) {
        tracing::info!(
            transport = probe.name,
            remedy = probe.remedy,
            "transport not available"
        );
    }
    let (asker, catalogue_queue) = crate::catalogue_requests::channel();
    let changed = Arc::new(Notify::new());
    let devices = Arc::new(KernelDevices::new(paths.clone(), options.device_dir.clone()));
    let keys = Keys::new(
        options.key_dir.clone().unwrap_or_else(|| paths.keys()),
        options.key_command.clone(),
    );
    let (attached, attached_receiver) = watch::channel(Vec::new());
    let (status_sender, status) = watch::channel(None);
    let renewals = tokio::sync::broadcast::Sender::new(local_api::MAX_CONCURRENT_CALLS);
    let api = LocalApi {
        renewals: renewals.clone(),
        node: options.node.clone(),
        attached: attached_receiver,
        status: status.clone(),
        devices: Arc::clone(&devices),
        keys: Arc::clone(&keys),
        asker: asker.clone(),
    };
    let freezer = Freezer {
        paths: paths.clone(),
        program: Arc::clone(builds.own()),
        devices: Arc::clone(&devices),
        changed: Arc::clone(&changed),
    };
    let freezes = Freezes::recover(freezer, store.desired());
    let context = Context {
        handovers: Arc::default(),
        renewals,
        device_use: Arc::default(),
        max_poll: options.max_poll,
        node: options.node.clone(),
        paths: paths.clone(),
        builds,
        asker,
        devices,
        keys,
        changed: Arc::clone(&changed),
    };
    let volumes = Volumes::find(Arc::new(context)).map_err(AdoptError::Processes)?;
    let (done, storage_done) = mpsc::channel(CHANNEL_CAPACITY);
    let storage = Storage::new(&paths, &boot_id, inventory, server, done);
    let (desired, desired_receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let (commands, command_receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let (trust_updates, trust_update_receiver) = watch::channel(None);
    let (digest_sender, trust_digest) = watch::channel(String::new());
    let channels = SessionChannels {
        status,
        requests: catalogue_queue,
        desired,
        commands,
        trust_updates,
        trust_digest,
    };
    tracing::info!(
        node = options.node,
        version = env!("CARGO_PKG_VERSION"),
        "satellite started"
    );
    let is_new = store.desired().is_none();
    let control_plane = ControlPlaneClient {
        options: options.clone(),
        paths: paths.clone(),
        is_new,
        trust,
        peers,
        trust_updates: trust_update_receiver,
        trust_digest: digest_sender,
    };
    let socket = paths.local_socket();
    let node = Node::new(
        paths,
        store,
        storage,
        (volumes, freezes),
        (status_sender, attached),
        changed,
        options.scan_options,
    );
    let cluster = node.cluster();
    tokio::select! {
        () = node.run(desired_receiver, storage_done, command_receiver, shutdown) => {}
        () = serve_local_api(api, &socket) => {}
        error = control_plane.connect(hello, pin, channels, cluster) => return Err(error),
    }
    drop(state);
    Ok(())
}

/// Serves the local API. A failure is only logged, because the node's replicas and attachments do not depend
/// on it.
async fn serve_local_api(api: LocalApi, socket: &Path) {
    if let Err(error) = api.serve(socket).await {
        tracing::error!(socket = %socket.display(), %error, "cannot serve the local API; pods on this node cannot mount volumes");
    }
    std::future::pending::<()>().await;
}

/// The node's connection to the control plane: enrollment and session. Replicas and attachments do not wait
/// for it.
struct ControlPlaneClient {
    options: Options,
    paths: Paths,
    /// The node has never received a desired state.
    is_new: bool,
    /// The node's credentials, if it has joined.
    trust: Option<Trust>,
    /// TLS settings for data connections, which use the same credentials as the controller session.
    peers: Peers,
    /// The latest trust bundle sent by the controllers.
    trust_updates: watch::Receiver<Option<proto::TrustUpdate>>,
    /// Receives the digest of the trust bundle that is stored on disk.
    trust_digest: watch::Sender<String>,
}

impl ControlPlaneClient {
    /// Joins the cluster if necessary, then maintains a session until the future is dropped. Returns only if
    /// a node that has never been enrolled cannot join, if the session thread cannot be started, or
    /// if the state is obsolete.
    async fn connect(
        self,
        hello: proto::Hello,
        pin: TimelinePin,
        channels: SessionChannels,
        cluster: watch::Receiver<String>,
    ) -> AgentError {
        let files = CredentialFiles::in_dir(&self.paths);
        let joined = match self.trust {
            Some(trust) => Ok(trust),
            None => files.join_first(&self.options).await,
        };
        let trust = match joined {
            Ok(trust) => trust,
            Err(error) if self.is_new => return error.into(),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot join the cluster; the node keeps its current state without the controllers, \
                     and engines on other nodes cannot reach its replicas until it rejoins"
                );
                // Keep the channels open, so that catalogue requests wait as they do while the controllers
                // are offline.
                let _channels = channels;
                return std::future::pending().await;
            }
        };
        self.peers.set_trust(trust.clone());
        let stored = files.track_stored(&trust, self.trust_digest);
        let dialer = Dialer::new(self.options.controllers.clone(), self.paths.controllers());
        let checker = Checker::new(
            self.peers,
            self.options.transports.clone(),
            hello.transports.clone(),
            self.options
                .data_listen
                .map(|address| address.port())
                .filter(|port| *port != 0),
        );
        let session = Session::new(hello, dialer, &trust, channels)
            .pinned(pin)
            .with_checker(checker)
            .with_quarantine(Quarantine::load(&self.paths));
        let state_watch = StateWatch::new(self.paths.clone(), cluster, session.is_established());
        let _session = match session::spawn(session) {
            Ok(session) => session,
            Err(error) => return AgentError::Session(error),
        };
        let obsolete = files
            .maintain(
                self.options,
                self.paths.controllers(),
                trust,
                self.trust_updates,
                stored,
                state_watch,
            )
            .await;
        AgentError::Obsolete(obsolete)
    }
}

fn features(options: &Options) -> Features {
    if options.rejoin {
        Features::SUPPORTED
    } else {
        Features::SUPPORTED.without(Features::REJOIN)
    }
}

/// Checks that only a diskless node is configured to rejoin.
pub fn check_rejoin(rejoin: bool, data_listen: Option<SocketAddr>) -> Result<(), AgentError> {
    if rejoin && data_listen.is_some() {
        return Err(AgentError::RejoinWithStorage);
    }
    Ok(())
}

/// Checks that other nodes will have an address at which to reach a server listening on `listen`.
pub fn check_address(listen: Option<SocketAddr>, address: Option<&str>) -> Result<(), AgentError> {
    address.map(stor_name::address::check_host_and_port).transpose()?;
    match listen.filter(|listen| listen.ip().is_unspecified() && address.is_none()) {
        Some(address) => Err(AgentError::NoDataAddress { address }),
        None => Ok(()),
    }
}

fn data_address(options: &Options, server: Option<&Server>) -> Result<String, AgentError> {
    match (server, &options.data_address) {
        (None, _) => Ok(String::new()),
        (Some(_), Some(address)) => Ok(address.clone()),
        // The port may have been chosen by the kernel.
        (Some(server), None) => {
            let address = server.address();
            check_address(Some(address), None)?;
            Ok(address.to_string())
        }
    }
}
