//! Startup and shutdown of a controller: its listeners, its Raft node and its background loops.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::signing_key::AddSigningKey;
use stor_catalogue::{Action, Catalogue, Command, Rejected, feature_version};
use stor_cluster::cluster::{Cluster, now};
use stor_cluster::credentials::{self, ControllerCredentials, IdentityError};
use stor_cluster::security::signing_key::{self, SigningKeyError};
use stor_cluster::security::{ca_rotation, enrollment, signing_key_sync};
use stor_cluster::{reconcile, session, upgrade};
use stor_pki::{ApiCertificate, ApiCertificateError, JoinToken};
use stor_raft::{
    InitializeError, JoinError, Node, OpenError, Options, PeerHandler, ProposeError, ServeError, Timing,
};
use stor_rest::ApiRuntime;
use stor_rest::{ApiListener, app};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use uuid::Uuid;

use crate::settings::{Settings, SettingsError};

/// Time that requests in progress get to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for transferring leadership when the leader shuts down.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a controller cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The settings are unusable.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The Raft storage cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The controller's credentials cannot be loaded or obtained.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The signing key for attach tokens cannot be loaded.
    #[error(transparent)]
    SigningKey(#[from] SigningKeyError),
    /// The administrator's certificate for the API cannot be used.
    #[error(transparent)]
    Certificate(#[from] ApiCertificateError),
    /// The peer port cannot be bound.
    #[error("{source}; if another process uses the port, choose a different one with --peer-listen")]
    Peer {
        /// The underlying error.
        source: ServeError,
    },
    /// The API port cannot be bound.
    #[error(
        "cannot listen for API requests on {address}: {source}; if another process uses the port, choose a \
         different one with --api-listen"
    )]
    Api {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The API runtime cannot start.
    #[error("cannot start the API threads: {0}; check the limit on the number of processes")]
    Threads(#[source] std::io::Error),
    /// Raft could not initialize the cluster.
    #[error("cannot create the cluster: {0}")]
    RaftInit(#[from] InitializeError),
    /// An initial command of the new cluster could not be committed.
    #[error("cannot initialize the catalogue of the new cluster: {0}")]
    Init(#[source] ProposeError),
    /// The catalogue rejected an initial command of the new cluster.
    #[error("cannot create the cluster: {0}")]
    Rejected(#[from] Rejected),
    /// The controller could not join the existing cluster.
    #[error("cannot join the cluster: {0}")]
    Join(#[from] JoinError),
}

/// A running controller. Call [`Running::stop`] to shut it down; dropping it stops only the API.
#[derive(Debug)]
pub struct Running {
    cluster: Arc<Cluster>,
    api: SocketAddr,
    api_runtime: ApiRuntime,
    stop: CancellationToken,
    servers: Vec<JoinHandle<()>>,
    workers: Vec<JoinHandle<()>>,
}

pub(crate) async fn open(
    dir: &Path,
    settings: &Settings,
    creds: &ControllerCredentials,
    timing: Timing,
) -> Result<Node<Catalogue>, OpenError> {
    let trust = creds.trust.clone();
    let mut options = Options::new(dir, settings.peer_listen, settings.peer(), trust);
    options.timing = timing;
    options.seeds.clone_from(&settings.seeds);
    Node::open(options).await
}

/// Checks that both ports can be bound. Called before a cluster is created, to avoid leaving behind a cluster
/// that cannot run.
pub async fn check_ports(api: SocketAddr, peers: SocketAddr) -> Result<(), StartError> {
    let address = api;
    let _api = TcpListener::bind(address)
        .await
        .map_err(|source| StartError::Api { address, source })?;
    let address = peers;
    let _peers = TcpListener::bind(address)
        .await
        .map_err(|source| StartError::Peer {
            source: ServeError::Bind { address, source },
        })?;
    Ok(())
}

impl StartError {
    /// Returns true if it is certain that no other controller knows about the controller that failed to
    /// start.
    pub fn is_unknown_to_cluster(&self) -> bool {
        matches!(
            self,
            Self::Api { .. }
                | Self::Peer { .. }
                | Self::Join(JoinError::Rejected { .. })
                | Self::Identity(IdentityError::Join(
                    stor_pki::JoinError::Rejected { .. } | stor_pki::JoinError::Address { .. }
                ))
        )
    }
}

/// Creates a single-controller cluster, or resumes an interrupted attempt. Not cancel-safe: await it to
/// completion.
pub async fn init(dir: &Path, settings: Settings, timing: Timing) -> Result<Settings, StartError> {
    credentials::ensure_ca(dir)?;
    let node = open(
        dir,
        &settings,
        &credentials::open(dir, &settings.subject())?,
        timing,
    )
    .await?;
    let work = async {
        if !node.is_initialized().await {
            node.initialize().await?;
        }
        let command = Command {
            at: now(),
            principal: None,
            action: Action::InitCluster { id: Uuid::new_v4() },
        };
        // An existing cluster id is not rejected: it comes from an interrupted earlier attempt.
        node.propose(command).await.map_err(StartError::Init)??;
        let command = Command {
            at: now(),
            principal: None,
            action: Action::RaiseFeatureVersion {
                to: feature_version::NEWEST,
            },
        };
        node.propose(command).await.map_err(StartError::Init)??;
        let command = Command {
            at: now(),
            principal: None,
            action: Action::AddSigningKey(AddSigningKey {
                controller: node.me().id,
                name: node.me().name.clone(),
                key: signing_key::open(dir)?.public(),
            }),
        };
        if let Err(rejection) = node.propose(command).await.map_err(StartError::Init)? {
            tracing::warn!(%rejection, "the controller's signing key is not registered yet; it will be registered when the \
                 controller runs");
        }
        Ok::<(), StartError>(())
    };
    let result = work.await;
    node.shutdown().await;
    result?;
    Ok(settings.complete(dir)?)
}

/// Joins the cluster of `seeds` and keeps running. Not cancel-safe: await it to completion.
pub async fn join(
    dir: &Path,
    settings: Settings,
    seeds: &[String],
    token: &JoinToken,
    timing: Timing,
) -> Result<Running, StartError> {
    let seeds: Vec<String> = seeds
        .iter()
        .map(|seed| stor_pki::host_and_port(seed).to_owned())
        .collect();
    // Check the ports before the single-use token is consumed.
    check_ports(settings.api_listen, settings.peer_listen).await?;
    credentials::join(dir, &settings.subject(), &seeds, token).await?;
    let running = start(dir, &settings, timing).await?;
    let joined = stor_raft::join(&seeds, &settings.peer(), &running.cluster.credentials.trust).await;
    let complete = match joined {
        Ok(()) => settings.complete(dir).map(drop).map_err(StartError::from),
        Err(error) => Err(error.into()),
    };
    match complete {
        Ok(()) => Ok(running),
        Err(error) => {
            running.stop().await;
            Err(error)
        }
    }
}

/// Starts a controller. The API port is bound before any storage is opened, so that a second start with the
/// same settings does not disturb the first. Not cancel-safe: await it to completion.
pub async fn start(dir: &Path, settings: &Settings, timing: Timing) -> Result<Running, StartError> {
    let certificate = settings.api_certificate.as_ref().map(ApiCertificate::load);
    let certificate = certificate.transpose()?.map(Arc::new);
    let address = settings.api_listen;
    let api_runtime = ApiRuntime::start().map_err(StartError::Threads)?;
    let listening = {
        let _guard = api_runtime.enter();
        stor_rest::listen(address)
    };
    let api = listening.map_err(|source| StartError::Api { address, source })?;
    let api_address = api
        .local_addr()
        .map_err(|source| StartError::Api { address, source })?;
    let creds = Arc::new(credentials::open(dir, &settings.subject())?);
    let node = open(dir, settings, &creds, timing).await?;
    let signer = match signing_key::open(dir) {
        Ok(signer) => signer,
        Err(error) => {
            node.shutdown().await;
            return Err(error.into());
        }
    };
    stor_cluster::catalogue_backup::remove_temp_backups(dir);
    let listening = {
        let _guard = api_runtime.enter();
        stor_rest::listen_local(dir)
    };
    let local = match listening {
        Ok(local) => Some(local),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "cannot create the local API socket; continuing without it");
            None
        }
    };
    let peers = match node.bind().await {
        Ok(listener) => listener,
        Err(source) => {
            node.shutdown().await;
            return Err(StartError::Peer { source });
        }
    };
    let cluster = Arc::new(Cluster::new(
        node.clone(),
        signer,
        Arc::clone(&creds),
        settings.policy,
    ));
    let proxy = Arc::new(stor_rest::new_leader_proxy(
        Arc::clone(&cluster),
        api_runtime.handle().clone(),
    ));
    let stop = cluster.stopping.clone();
    let handler: Arc<dyn PeerHandler> = Arc::clone(&proxy) as Arc<dyn PeerHandler>;
    let satellites = Routes::new(session::SizeLimitedService::new(Arc::clone(&cluster)))
        .add_service(session::RelayService::server(Arc::clone(&cluster)))
        .add_service(signing_key_sync::Service::new(Arc::clone(&cluster)))
        .add_service(enrollment::Service::new(Arc::clone(&cluster)));
    let peer_server = tokio::spawn(async move {
        if let Err(error) = node.serve_with(peers, handler, satellites).await {
            tracing::error!(%error, "the server for peers and satellites has stopped");
        }
    });
    let api_listener = ApiListener {
        app: stor_console::add_to(stor_linstor::add_to(app(Arc::clone(&proxy)), proxy)),
        trust: creds.trust.clone(),
        certificate: certificate.clone(),
        allow_plaintext: settings.api_plain,
        stop: stop.clone(),
    };
    let api_server = api_runtime.handle().spawn(api_listener.serve(api, local));
    let mut workers = vec![
        tokio::spawn(session::watch_desired_state(Arc::clone(&cluster))),
        tokio::spawn(reconcile::run(Arc::clone(&cluster))),
        tokio::spawn(signing_key_sync::run(Arc::clone(&cluster))),
        tokio::spawn(ca_rotation::run(Arc::clone(&cluster))),
        tokio::spawn(stor_cluster::state_space::run(Arc::clone(&cluster))),
        tokio::spawn(stor_cluster::io_sampler::run(Arc::clone(&cluster))),
        tokio::spawn(upgrade::run(Arc::clone(&cluster))),
    ];
    workers.extend(certificate.map(|certificate| tokio::spawn(certificate.watch())));
    tracing::info!(name = %settings.name, api = %api_address, peers = %settings.peer_listen, "controller started");
    Ok(Running {
        cluster,
        api: api_address,
        api_runtime,
        stop,
        servers: vec![api_server, peer_server],
        workers,
    })
}

impl Running {
    /// Returns the controller's shared state.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Returns the address on which the API is served.
    pub fn api(&self) -> SocketAddr {
        self.api
    }

    /// Waits for a fatal error and returns its message. Cancel-safe.
    pub async fn failed(&self) -> String {
        self.cluster.raft.failed().await
    }

    /// Transfers leadership, lets requests in progress finish, and shuts down. Not cancel-safe.
    pub async fn stop(self) {
        self.transfer_leadership().await;
        self.stop_now().await;
    }

    /// Like [`Running::stop`], but without transferring leadership. The other controllers have to detect the
    /// shutdown.
    pub async fn stop_now(self) {
        self.stop.cancel();
        for task in &self.workers {
            task.abort();
        }
        let mut servers = self.servers.into_iter();
        if let Some(mut api) = servers.next()
            && tokio::time::timeout(DRAIN_TIMEOUT, &mut api).await.is_err()
        {
            // A client is keeping a stream open.
            api.abort();
        }
        self.cluster.raft.shutdown().await;
        for task in servers {
            task.abort();
        }
        drop(self.api_runtime);
    }

    async fn transfer_leadership(&self) {
        if !self.cluster.is_leader() {
            return;
        }
        let members = self.cluster.raft.members();
        let successor = members
            .iter()
            .find(|member| member.voter && !member.leader && member.reachable == Some(true));
        let Some(successor) = successor else { return };
        match tokio::time::timeout(
            LEADER_TRANSFER_TIMEOUT,
            self.cluster.raft.transfer_leader(successor.peer.id),
        )
        .await
        {
            Ok(Ok(())) => tracing::info!(to = %successor.peer.name, "transferred leadership"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot transfer leadership"),
            Err(_) => tracing::warn!("the leadership transfer timed out"),
        }
    }
}
