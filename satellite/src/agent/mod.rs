//! The agent of a node: makes it what the catalogue wants, and says what it sees.
//!
//! Data flows one way: a controller says what should be ([`desired`]), [`node`] hands it to those who make
//! it so ([`storage`] for pools and replicas, [`crate::attach`] for volumes), and what they see goes back
//! as status ([`session`]). Everything can be killed at any instant: what should be is on disk, what is
//! can be seen, and the difference is worked off again.

pub mod controller_selection;
pub mod enrollment;
pub mod inventory;
mod local_api;
mod main_loop;
pub mod quarantine;
pub mod session;
mod state_space;
pub mod storage;
pub mod timeline;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stor_pki::Trust;
use stor_proto::satellite as proto;
use thiserror::Error;
use tokio::sync::{Notify, mpsc, watch};

use self::session::{Ends, PROTOCOL, Session};
use self::storage::Storage;
use crate::attach::kernel::KernelDevices;
use crate::attach::{Context, Volumes, transports};
use crate::desired::{Store, StoreError};
use crate::peer_tls::Peers;
use crate::pool::disk::lsblk::Looks;
use crate::replica_server::{Server, StartError};
use crate::state_dir::{Paths, StateDir, StateDirError};
use crate::state_file;
use controller_selection::Dialer;
use enrollment::{MemberError, Papers};
use inventory::{Known, KnownError};
use local_api::Door;
use main_loop::Node;
use quarantine::Quarantine;
use timeline::{Pin, PinError};

/// Messages between the agent's parts; each part is quick to take them.
const QUEUE: usize = 16;

/// How an agent is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's name.
    pub node: String,
    /// Where it keeps its state.
    pub state_dir: PathBuf,
    /// Controllers to dial, `https://host:port`.
    pub controllers: Vec<String>,
    /// Holds the token to join the cluster with, where the node has not, or not with this one.
    pub join_token_file: Option<PathBuf>,
    /// Where replicas are served; `None` on a diskless node.
    pub data_listen: Option<SocketAddr>,
    /// `host:port` by which other nodes reach that.
    pub data_address: Option<String>,
    /// Where the names of devices go.
    pub device_dir: PathBuf,
    /// Restricts the transports.
    pub transports: Option<Vec<String>>,
    /// What is listed beside disks.
    pub looks: Looks,
    /// What is run as an engine.
    pub engine_program: PathBuf,
}

/// How an agent ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// Engines and devices go on; another agent will take over.
    Leave,
    /// The node stops: devices down, engines stopped. The volumes stay attached.
    Halt,
}

/// Why an agent could not run.
#[derive(Debug, Error)]
pub enum AgentError {
    /// See [`StateDirError`].
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// See [`MemberError`].
    #[error(transparent)]
    Member(#[from] MemberError),
    /// See [`StoreError`].
    #[error(transparent)]
    Desired(#[from] StoreError),
    /// See [`KnownError`].
    #[error(transparent)]
    Known(#[from] KnownError),
    /// See [`PinError`].
    #[error(transparent)]
    History(#[from] PinError),
    /// See [`StartError`].
    #[error(transparent)]
    Server(#[from] StartError),
    /// What other nodes would have to dial is not known.
    #[error("--data-listen {address} is no address other nodes can dial: give --data-address HOST:PORT too")]
    NoDataAddress {
        /// Where the server listens.
        address: SocketAddr,
    },
    /// The address for other nodes cannot be dialled.
    #[error("--data-address: {0}; give HOST:PORT under which the other nodes reach this one")]
    DataAddress(#[from] stor_name::address::AddressError),
    /// The kernel does not say which boot this is.
    #[error("cannot read the kernel's boot id: {0}; is /proc mounted?")]
    BootId(#[source] io::Error),
    /// /proc.
    #[error("cannot look for running engines: {0}; is /proc mounted?")]
    Processes(#[source] io::Error),
    /// No thread for the session with the controllers.
    #[error("cannot start a thread for the session with the controllers: {0}")]
    Session(#[source] io::Error),
    /// An epoch could not be noted.
    #[error(transparent)]
    Record(#[from] state_file::ReplaceError),
}

/// Runs an agent until `ending` says how it ends.
/// Not cancel-safe: what it has begun is left as by a kill.
pub async fn run(options: Options, ending: watch::Receiver<Option<Ending>>) -> Result<(), AgentError> {
    crate::failpoint::arm(&options.node);
    check_address(options.data_listen, options.data_address.as_deref())?;
    let state = StateDir::open(&options.state_dir, &options.node)?;
    let paths = state.paths().clone();
    let store = Store::load(&paths.desired())?;
    let known = Known::load(&paths.known())?;
    let pin = Pin::load(&paths.history())?;
    let boot_id = stor_device::clock::boot_id().map_err(AgentError::BootId)?;
    let (trust, peers) = (Papers::in_dir(&paths).load(), Peers::default());
    if let Some(trust) = &trust {
        peers.show(trust.clone());
    }
    let serve = |listen| Server::start(listen, peers.clone());
    let server = options.data_listen.map(serve).transpose()?;
    if let Some(server) = &server {
        tracing::info!(address = %server.address(), "replica server started");
    }
    let hello = proto::Hello {
        protocol: PROTOCOL,
        node: options.node.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        boot_id: boot_id.clone(),
        data_address: data_address(&options, server.as_ref())?,
        transports: transports::probe(options.transports.as_deref()),
        features: stor_proto::Features::SUPPORTED.bits(),
        process: uuid::Uuid::new_v4().to_string(),
        // The session sets it.
        duplicate: false,
    };
    for probe in hello.transports.iter().filter(|probe| !probe.available) {
        tracing::info!(
            transport = probe.name,
            remedy = probe.remedy,
            "transport not available"
        );
    }
    let (asker, asks) = crate::catalogue_requests::channel();
    let changed = Arc::new(Notify::new());
    let devices = Arc::new(KernelDevices::new(paths.clone(), options.device_dir.clone()));
    let (attached, to_tell) = watch::channel(Vec::new());
    let (told, status) = watch::channel(None);
    let door = Door {
        node: options.node.clone(),
        attached: to_tell,
        status: status.clone(),
        devices: Arc::clone(&devices),
        asker: asker.clone(),
    };
    let context = Context {
        node: options.node.clone(),
        paths: paths.clone(),
        engine_program: options.engine_program.clone(),
        asker,
        devices,
        changed: Arc::clone(&changed),
    };
    let volumes = Volumes::find(Arc::new(context)).map_err(AgentError::Processes)?;
    let (done, storage_done) = mpsc::channel(QUEUE);
    let storage = Storage::new(&options.node, &boot_id, known, server, done);
    let (desired, wishes) = mpsc::channel(QUEUE);
    let (orders, ordered) = mpsc::channel(QUEUE);
    let (believe, told_to_believe) = watch::channel(None);
    let (keep, kept) = watch::channel(String::new());
    let ends = Ends {
        status,
        asks,
        desired,
        orders,
        believe,
        kept,
    };
    tracing::info!(
        node = options.node,
        version = env!("CARGO_PKG_VERSION"),
        "satellite started"
    );
    let is_new = store.desired().is_none();
    let member = Member {
        options: options.clone(),
        paths: paths.clone(),
        is_new,
        trust,
        peers,
        believe: told_to_believe,
        kept: keep,
    };
    let socket = paths.local_socket();
    let node = Node::new(
        paths,
        store,
        storage,
        volumes,
        (told, attached),
        changed,
        options.looks,
    );
    tokio::select! {
        () = node.run(wishes, storage_done, ordered, ending) => {}
        () = open(door, &socket) => {}
        error = member.connect(hello, pin, ends) => return Err(error),
    }
    drop(state);
    Ok(())
}

/// Answers programs of this node. What the node holds does not depend on it.
async fn open(door: Door, socket: &Path) {
    if let Err(error) = door.serve(socket).await {
        tracing::error!(socket = %socket.display(), %error, "programs of this node can't ask: no pod gets a volume");
    }
    std::future::pending::<()>().await;
}

/// The node's side towards the controllers. What the node holds does not wait for it.
struct Member {
    options: Options,
    paths: Paths,
    /// It was never told what it should hold.
    is_new: bool,
    /// What it shows, if it has joined.
    trust: Option<Trust>,
    /// Who is shown the same as the controllers.
    peers: Peers,
    /// Whom it is to believe.
    believe: watch::Receiver<Option<proto::Believe>>,
    /// Digest of what it shows and believes, as it is on its disk.
    kept: watch::Sender<String>,
}

impl Member {
    /// Joins where it has to, and keeps a session, until it is dropped. Ends only with a node that never was a member and
    /// can't become one.
    async fn connect(self, hello: proto::Hello, pin: Pin, ends: Ends) -> AgentError {
        let papers = Papers::in_dir(&self.paths);
        let joined = match self.trust {
            Some(trust) => Ok(trust),
            None => papers.join_first(&self.options).await,
        };
        let trust = match joined {
            Ok(trust) => trust,
            Err(error) if self.is_new => return error.into(),
            Err(error) => {
                tracing::error!(
                    %error,
                    "the node keeps what it has, without the controllers; engines on other nodes don't reach its replicas \
                     before it has joined again"
                );
                // Whoever asks them something waits, as for controllers that are away.
                let _ends = ends;
                return std::future::pending().await;
            }
        };
        self.peers.show(trust.clone());
        let kept = papers.kept(&trust, self.kept);
        let dialer = Dialer::new(self.options.controllers.clone(), self.paths.controllers());
        let session = Session::new(hello, dialer, &trust, ends)
            .pinned(pin)
            .with_quarantine(Quarantine::load(&self.paths));
        let _session = match session::run_apart(session) {
            Ok(session) => session,
            Err(error) => return AgentError::Session(error),
        };
        papers
            .tend(self.options, self.paths.controllers(), trust, self.believe, kept)
            .await;
        std::future::pending().await
    }
}

/// Whether other nodes can dial a server that is to listen there.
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
