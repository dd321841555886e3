//! A controller at work: its listeners, its Raft node, its loops.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::feature_version;
use stor_catalogue::{Action, Catalogue, Command, Refused};
use stor_cluster::cluster::{Cluster, now};
use stor_cluster::credentials::{self, IdentityError, Papers};
use stor_cluster::security::signing_key::{self, SigningKeyError};
use stor_cluster::security::{ca_rotation, enrollment, signing_key_sync};
use stor_cluster::{reconcile, session, upgrade};
use stor_pki::JoinToken;
use stor_raft::{
    InitializeError, JoinError, Node, OpenError, Options, PeerHandler, ProposeError, ServeError, Timing,
};
use stor_rest::Threads;
use stor_rest::{Entrance, app};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use uuid::Uuid;

use crate::settings::{Settings, SettingsError};

/// Requests under way when the process ends get this long.
const DRAIN: Duration = Duration::from_secs(3);
/// A leader that ends hands over first, if somebody takes it in this time.
const HAND_OVER: Duration = Duration::from_secs(3);

/// A controller does not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// Its settings.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Its storage.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Who it is.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Its key for rights.
    #[error(transparent)]
    SigningKey(#[from] SigningKeyError),
    /// The peers' port.
    #[error("{source}; is another program on it? choose another port with --peer-listen")]
    Peer {
        /// Why.
        source: ServeError,
    },
    /// The API's port.
    #[error(
        "cannot listen for API requests on {address}: {source}; is another program on it? choose another port \
         with --api-listen"
    )]
    Api {
        /// Address.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// The API's threads.
    #[error("the API's threads do not start: {0}; are there too many processes?")]
    Threads(#[source] std::io::Error),
    /// Raft made no cluster.
    #[error("no cluster was made: {0}")]
    Make(#[from] InitializeError),
    /// The new cluster did not take its identity.
    #[error("the new cluster does not work: {0}")]
    Init(#[source] ProposeError),
    /// The new cluster refused its identity.
    #[error("no cluster was made: {0}")]
    Refused(#[from] Refused),
    /// The cluster did not take it in.
    #[error("the controller could not join: {0}")]
    Join(#[from] JoinError),
}

/// A controller that runs. Call [`Running::stop`]; dropping it leaves all but the API running.
#[derive(Debug)]
pub struct Running {
    cluster: Arc<Cluster>,
    api: SocketAddr,
    threads: Threads,
    stop: CancellationToken,
    serving: Vec<JoinHandle<()>>,
    working: Vec<JoinHandle<()>>,
}

pub(crate) async fn open(
    dir: &Path,
    settings: &Settings,
    papers: &Papers,
    timing: Timing,
) -> Result<Node<Catalogue>, OpenError> {
    let trust = papers.trust.clone();
    let mut options = Options::new(dir, settings.peer_listen, settings.peer(), trust);
    options.timing = timing;
    options.seeds.clone_from(&settings.seeds);
    Node::open(options).await
}

/// Whether both ports could be listened on. Asked before a cluster is made, which nobody wants to be left with when it
/// can't run.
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
    /// Whether it can be said for certain that no other controller knows of the one that did not start.
    pub fn nobody_heard(&self) -> bool {
        matches!(
            self,
            Self::Api { .. }
                | Self::Peer { .. }
                | Self::Join(JoinError::Refused { .. })
                | Self::Identity(IdentityError::Join(stor_pki::JoinError::Refused { .. }))
        )
    }
}

/// Makes a cluster of one. Continues what an earlier attempt left; not cancel-safe: await it to the end.
pub async fn init(dir: &Path, settings: Settings, timing: Timing) -> Result<Settings, StartError> {
    credentials::make(dir)?;
    let node = open(
        dir,
        &settings,
        &credentials::open(dir, &settings.subject())?,
        timing,
    )
    .await?;
    let done = async {
        if !node.is_initialized().await {
            node.initialize().await?;
        }
        let command = Command {
            at: now(),
            by: None,
            action: Action::InitCluster { id: Uuid::new_v4() },
        };
        // One that is there already is no refusal: an attempt before was cut off.
        node.propose(command).await.map_err(StartError::Init)??;
        let command = Command {
            at: now(),
            by: None,
            action: Action::RaiseLevel {
                to: feature_version::NEWEST,
            },
        };
        node.propose(command).await.map_err(StartError::Init)??;
        let command = Command {
            at: now(),
            by: None,
            action: Action::AddSigner {
                controller: node.me().id,
                name: node.me().name.clone(),
                key: signing_key::open(dir)?.public(),
            },
        };
        if let Err(refused) = node.propose(command).await.map_err(StartError::Init)? {
            tracing::warn!(%refused, "the controller's signing key is not registered yet; it is when it runs");
        }
        Ok::<(), StartError>(())
    };
    let result = done.await;
    node.shutdown().await;
    result?;
    Ok(settings.complete(dir)?)
}

/// Joins the cluster of `seeds` and goes on running. Not cancel-safe: await it to the end.
pub async fn join(
    dir: &Path,
    settings: Settings,
    seeds: &[String],
    token: &JoinToken,
    timing: Timing,
) -> Result<Running, StartError> {
    let seeds: Vec<String> = seeds.iter().map(|seed| stor_pki::bare(seed).to_owned()).collect();
    // Before the token is used.
    check_ports(settings.api_listen, settings.peer_listen).await?;
    credentials::join(dir, &settings.subject(), &seeds, token).await?;
    let running = start(dir, &settings, timing).await?;
    let joined = stor_raft::join(&seeds, &settings.peer(), &running.cluster.papers.trust).await;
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

/// Starts a controller. Both ports are bound before anything is opened, so that a second start in the same place
/// leaves the first alone. Not cancel-safe: await it to the end.
pub async fn start(dir: &Path, settings: &Settings, timing: Timing) -> Result<Running, StartError> {
    let address = settings.api_listen;
    let threads = Threads::start().map_err(StartError::Threads)?;
    let listening = {
        let _theirs = threads.enter();
        stor_rest::listen(address)
    };
    let api = listening.map_err(|source| StartError::Api { address, source })?;
    let api_address = api
        .local_addr()
        .map_err(|source| StartError::Api { address, source })?;
    let papers = Arc::new(credentials::open(dir, &settings.subject())?);
    let node = open(dir, settings, &papers, timing).await?;
    let signer = match signing_key::open(dir) {
        Ok(signer) => signer,
        Err(error) => {
            node.shutdown().await;
            return Err(error.into());
        }
    };
    stor_rest::sweep(dir);
    let listening = {
        let _theirs = threads.enter();
        stor_rest::local(dir)
    };
    let local = match listening {
        Ok(local) => Some(local),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "there is no local socket for the API; it goes on without");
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
        Arc::clone(&papers),
        settings.policy,
    ));
    let front = Arc::new(stor_rest::front(Arc::clone(&cluster), threads.handle().clone()));
    let stop = cluster.stopping.clone();
    let handler: Arc<dyn PeerHandler> = Arc::clone(&front) as Arc<dyn PeerHandler>;
    let satellites = Routes::new(session::Measured::new(Arc::clone(&cluster)))
        .add_service(signing_key_sync::Service::new(Arc::clone(&cluster)))
        .add_service(enrollment::Service::new(Arc::clone(&cluster)));
    let peer_server = tokio::spawn(async move {
        if let Err(error) = node.serve_with(peers, handler, satellites).await {
            tracing::error!(%error, "peers and satellites are not served any more");
        }
    });
    let entrance = Entrance {
        app: app(front),
        trust: papers.trust.clone(),
        plain: settings.api_plain,
        stop: stop.clone(),
    };
    let api_server = threads.handle().spawn(entrance.serve(api, local));
    let working = vec![
        tokio::spawn(session::follow_desired(Arc::clone(&cluster))),
        tokio::spawn(reconcile::run(Arc::clone(&cluster))),
        tokio::spawn(signing_key_sync::run(Arc::clone(&cluster))),
        tokio::spawn(ca_rotation::run(Arc::clone(&cluster))),
        tokio::spawn(stor_cluster::state_space::run(Arc::clone(&cluster))),
        tokio::spawn(upgrade::run(Arc::clone(&cluster))),
    ];
    tracing::info!(name = %settings.name, api = %api_address, peers = %settings.peer_listen, "controller runs");
    Ok(Running {
        cluster,
        api: api_address,
        threads,
        stop,
        serving: vec![api_server, peer_server],
        working,
    })
}

impl Running {
    /// What it shares.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Where the API is served.
    pub fn api(&self) -> SocketAddr {
        self.api
    }

    /// Waits until the controller can't go on; says why. Cancel-safe.
    pub async fn failed(&self) -> String {
        self.cluster.raft.failed().await
    }

    /// Hands over the leadership, lets requests under way end, closes everything. Not cancel-safe.
    pub async fn stop(self) {
        self.hand_over().await;
        self.stop_now().await;
    }

    /// As [`Running::stop`], without handing over: the others have to find out.
    pub async fn stop_now(self) {
        self.stop.cancel();
        for task in &self.working {
            task.abort();
        }
        let mut serving = self.serving.into_iter();
        if let Some(mut api) = serving.next()
            && tokio::time::timeout(DRAIN, &mut api).await.is_err()
        {
            // A stream that its client keeps open.
            api.abort();
        }
        self.cluster.raft.shutdown().await;
        for task in serving {
            task.abort();
        }
        drop(self.threads);
    }

    async fn hand_over(&self) {
        if !self.cluster.leads() {
            return;
        }
        let members = self.cluster.raft.members();
        let heir = members
            .iter()
            .find(|member| member.voter && !member.leader && member.heard == Some(true));
        let Some(heir) = heir else { return };
        match tokio::time::timeout(HAND_OVER, self.cluster.raft.transfer_leader(heir.peer.id)).await {
            Ok(Ok(())) => tracing::info!(to = %heir.peer.name, "handed over the leadership"),
            Ok(Err(error)) => tracing::warn!(%error, "the leadership was not handed over"),
            Err(_) => tracing::warn!("the leadership was not handed over in time"),
        }
    }
}
