//! State shared by all parts of a controller: the Raft node with the catalogue, the satellites' reports, and
//! their sessions.

mod callers;
mod context;
mod desired_changes;
mod dry_run;
mod feature_gate;
mod followers;
mod grpc;
mod leases;
mod liveness;
mod pending;
mod registration_limit;
mod removals;
mod request;
mod sessions;
mod triage;
mod user_detaches;

pub use context::Context;
pub(crate) use desired_changes::{ChangeQueue, DesiredChanges, Published};
pub use followers::Followers;
pub use grpc::https;
pub(crate) use grpc::{error_status, is_not_leader, not_leader};
pub(crate) use liveness::{Liveness, ProbeResult};
pub(crate) use request::{Request, RequestError};
pub use sessions::Sessions;
pub(crate) use sessions::{Claim, Outgoing};
pub use triage::Triage;
pub(crate) use triage::ids;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use sqlx::{Sqlite, SqliteConnection, Transaction};
use stor_api::objects::WebhookDelivery;
use stor_attach_token::Signer;
use stor_catalogue::audit::Summary;
use stor_catalogue::command::By;
use stor_catalogue::volume::{NewVolume, Placement};
use stor_catalogue::{Action, Catalogue, Command, Reply, Time, node};
use stor_decisions::observed::{Observations, Observed};
use stor_decisions::policy::Policy;
use stor_host::lock;
use stor_pki::{Connector, Identity, Refusal};
use stor_raft::{MemberInfo, Node, ProposeError};
use thiserror::Error;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use uuid::Uuid;

use crate::credentials::ControllerCredentials;
use crate::io_rates::IoHistory;

/// A proposal that has no result after this time is reported as having an unknown outcome.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);
/// A read fails if it cannot be made linearizable within this time.
const LINEARIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a new leader gives all satellites to reconnect before it considers any of them offline.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(6);
/// During the grace period, the maximum wait for a new report before the caller checks again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

thread_local! {
    static IS_API_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks the current thread as one that serves API clients. Its reads use their own database connections.
pub fn mark_api_thread() {
    IS_API_THREAD.set(true);
}

/// Whether [`mark_api_thread`] was called on the current thread.
pub fn is_api_thread() -> bool {
    IS_API_THREAD.get()
}

/// A controller's shared state.
#[derive(Debug)]
pub struct Cluster {
    /// The Raft node.
    pub raft: Node<Catalogue>,
    /// The state reported by satellites.
    pub observed: Observed,
    /// The open satellite sessions.
    pub sessions: Sessions,
    /// Signs attach tokens.
    pub signer: Signer,
    /// This controller's certificate and trust bundle, and the cluster CA.
    pub credentials: Arc<ControllerCredentials>,
    /// The progress of the other controllers in a CA rotation.
    pub followers: Followers,
    /// The policy for automatic maintenance.
    pub policy: Policy,
    pub(crate) callers: callers::Callers,
    pub(crate) leases: leases::Leases,
    pub(crate) removals: removals::Removals,
    pub(crate) user_detaches: user_detaches::UserDetaches,
    /// When the last lookup for a plan has failed in each remote.
    pub(crate) unreachable_remotes: Mutex<BTreeMap<String, Instant>>,
    /// The IDs of the volumes that have a standby in another cluster, as far as the site files are being read.
    pub(crate) standbys: Mutex<BTreeSet<Uuid>>,
    /// The last plan of a rebalance that was only shown, and until when it is shown again.
    pub(crate) shown_rebalance: Mutex<Option<(Instant, stor_decisions::placement::rebalance::Plan)>>,
    io_history: Mutex<IoHistory>,
    webhook_deliveries: Mutex<BTreeMap<String, WebhookDelivery>>,
    volume_index: triage::SharedIndex,
    /// A feature version that the cluster has reached. It never falls, so most proposals need not read it.
    known_feature_version: AtomicU32,
    /// The term and start time of this controller's current leadership.
    leading: Mutex<Option<(u64, Instant)>>,
    /// Cancelled when this controller is asked to shut down.
    pub stopping: CancellationToken,
    /// A failpoint for tests: a request that has committed a change can no longer read. It holds the last such request,
    /// whose repetition is spared.
    loses_leader_after_commit: Option<Mutex<String>>,
}

/// An error reading or changing the catalogue.
#[derive(Debug, Error)]
pub enum ClusterError {
    /// Another controller is the leader, or there is no leader. Nothing was changed.
    #[error("this controller is not the leader")]
    NotLeader,
    /// The command may have been applied, may be applied later, or may never be applied.
    #[error("the outcome is unknown: {0}")]
    OutcomeUnknown(String),
    /// The command exceeds the maximum size of a Raft log entry.
    #[error("the change is too large for one Raft log entry: {0} bytes")]
    TooLarge(usize),
    /// This controller's database failed.
    #[error("cannot read the catalogue")]
    Database(#[source] sqlx::Error),
}

impl From<sqlx::Error> for ClusterError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            // This controller is shutting down or overloaded. Another controller may be able to handle the
            // request.
            sqlx::Error::PoolClosed | sqlx::Error::PoolTimedOut => Self::NotLeader,
            error => {
                stor_raft::suspect_damage();
                Self::Database(error)
            }
        }
    }
}

/// A consistent read view of the cluster: a read transaction on the catalogue, and the observed state.
pub struct ReadView {
    transaction: Transaction<'static, Sqlite>,
    raft: Node<Catalogue>,
    /// The view has at least the log entries up to this index.
    applied: u64,
    is_overtaken: bool,
    /// The replicas that earlier commands of a draft add, each with its size and the bytes of its data.
    pub(crate) reserved: Vec<(Placement, u64, u64)>,
    /// The client for whom [`Context::read_view`] made this view.
    principal: Option<By>,
    /// The state reported by satellites.
    pub observations: Observations,
}

impl std::fmt::Debug for ReadView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadView")
            .field("observations", &self.observations)
            .finish_non_exhaustive()
    }
}

impl ReadView {
    /// Makes later placements from this view count a volume that is only drafted.
    pub(crate) fn reserve(&mut self, new: &NewVolume, data_bytes: u64) {
        let replicas = new
            .placements
            .iter()
            .map(|at| (at.clone(), new.spec.size, data_bytes));
        self.reserved.extend(replicas);
    }

    /// Ends the transaction and returns the observations.
    pub fn end(self) -> Observations {
        self.observations
    }

    /// Returns the tenant to whose objects the caller is restricted, or `None` if the caller may see all
    /// objects.
    pub fn tenant(&self) -> Option<&str> {
        self.principal.as_ref()?.tenant.as_deref()
    }

    /// Whether the caller may see an object that belongs to `owner`.
    pub fn may_see(&self, owner: Option<&String>) -> bool {
        self.tenant().is_none() || owner.map(String::as_str) == self.tenant()
    }

    /// Returns the transaction's connection, for the queries of [`stor_catalogue`].
    pub fn rows(&mut self) -> &mut SqliteConnection {
        &mut self.transaction
    }
}

impl Cluster {
    /// Creates the shared state for a Raft node.
    pub fn new(
        raft: Node<Catalogue>,
        signer: Signer,
        credentials: Arc<ControllerCredentials>,
        policy: Policy,
    ) -> Self {
        Self {
            raft,
            observed: Observed::default(),
            sessions: Sessions::default(),
            signer,
            credentials,
            followers: Followers::default(),
            policy,
            callers: callers::Callers::default(),
            leases: leases::Leases::default(),
            shown_rebalance: Mutex::default(),
            removals: removals::Removals::default(),
            user_detaches: user_detaches::UserDetaches::default(),
            unreachable_remotes: Mutex::default(),
            standbys: Mutex::default(),
            io_history: Mutex::default(),
            webhook_deliveries: Mutex::default(),
            volume_index: triage::SharedIndex::default(),
            known_feature_version: AtomicU32::new(0),
            leading: Mutex::default(),
            stopping: CancellationToken::new(),
            loses_leader_after_commit: std::env::var_os("STOR_TEST_LOSE_LEADER")
                .filter(|_| cfg!(debug_assertions))
                .map(|_| Mutex::default()),
        }
    }

    /// Proposes a change that the controller itself initiates, which is not audited. Requests use
    /// [`Context::propose`]. Cancel-safe: the change is atomic, but may still be applied.
    pub fn propose(&self, action: Action) -> BoxFuture<'_, Result<Reply, ClusterError>> {
        Box::pin(self.propose_by(None, action))
    }

    async fn propose_by(&self, by: Option<By>, action: Action) -> Result<Reply, ClusterError> {
        if let Some(rejected) = self.reject_unsupported(by.as_ref(), &action).await? {
            return Ok(Err(rejected));
        }
        let command = Command {
            at: now(),
            principal: by,
            action,
        };
        let audit = command
            .principal
            .clone()
            .map(|by| (by, Vec::from_iter(command.action.parts().iter().map(Summary::of))));
        match self.raft.propose_within(command, PROPOSE_TIMEOUT).await {
            Ok(reply) => {
                if let Some((by, summaries)) = audit {
                    for summary in summaries {
                        self.log_change(&by, &summary, &reply).await;
                    }
                }
                Ok(reply)
            }
            Err(ProposeError::NotLeader { .. } | ProposeError::NoLeader { .. }) => {
                Err(ClusterError::NotLeader)
            }
            Err(ProposeError::TooLarge { size }) => Err(ClusterError::TooLarge(size)),
            Err(
                error @ (ProposeError::OutcomeUnknown { .. }
                | ProposeError::Stopped { .. }
                | ProposeError::Encoding { .. }
                | ProposeError::Decoding { .. }),
            ) => Err(ClusterError::OutcomeUnknown(error.to_string())),
        }
    }

    async fn log_change(&self, by: &By, summary: &Summary, reply: &Reply) {
        let named = async {
            let mut view = self.local_read_view().await?;
            summary.change(view.rows()).await.map_err(ClusterError::from)
        };
        let change = named
            .await
            .unwrap_or_else(|error| format!("unknown change (cannot read its object: {error})"));
        let (who, origin, request) = (&by.actor, &by.origin, &by.request);
        let outcome = summary.outcome(reply);
        tracing::info!(target: "audit", who, origin, request, change, outcome);
    }

    /// Connects to another controller, with `limit` as the connect timeout. Cancel-safe.
    pub async fn dial(&self, member: &MemberInfo, limit: Duration) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(https(&member.peer.peer_address))
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .connect_timeout(limit);
        let connector = Connector::to(&self.credentials.trust, &Identity::controller(&member.peer.name))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        endpoint
            .connect_with_connector(connector)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    /// The other controllers that this one refuses, or is refused by.
    pub fn refused_controllers(&self) -> impl Iterator<Item = (Identity, Refusal)> {
        let members = self.raft.members().into_iter();
        members
            .filter(|member| member.peer.id != self.raft.me().id && member.reachable != Some(true))
            .filter_map(|member| {
                let (who, (host, _)) = (
                    Identity::controller(&member.peer.name),
                    member.peer.peer_address.rsplit_once(':')?,
                );
                let refusal = self.credentials.trust.refusals().of(&who, host)?;
                Some((who, refusal))
            })
    }

    /// Returns a linearizable read view, which includes every change acknowledged before this call. Works
    /// only on the leader. Cancel-safe.
    pub fn read_view(&self) -> BoxFuture<'_, Result<ReadView, ClusterError>> {
        Box::pin(async move {
            match self.raft.linearize_within(LINEARIZE_TIMEOUT).await {
                Ok(()) => {
                    let mut view = self.local_read_view().await?;
                    view.observations = view.observations.with_leader_uptime(self.time_as_leader());
                    if !self.grace_period_over() {
                        let online = node::nodes_online(view.rows()).await?;
                        view.observations = view.observations.presume_online(online);
                    }
                    Ok(view)
                }
                // A failed read has no effect, whatever the cause, so it can be retried on another
                // controller.
                Err(_) => Err(ClusterError::NotLeader),
            }
        })
    }

    /// Like [`Self::read_view`], but presumes no node online. That would read all nodes, for each of the many
    /// sessions that a new leader admits. Cancel-safe.
    pub(crate) async fn session_read_view(&self) -> Result<ReadView, ClusterError> {
        let linearized = self.raft.linearize_within(LINEARIZE_TIMEOUT).await;
        linearized.map_err(|_| ClusterError::NotLeader)?;
        let mut view = self.local_read_view().await?;
        view.observations = view.observations.with_leader_uptime(self.time_as_leader());
        Ok(view)
    }

    /// Returns a read view of this controller's local state, which may be stale. Cancel-safe.
    pub fn local_read_view(&self) -> BoxFuture<'_, Result<ReadView, ClusterError>> {
        Box::pin(async move {
            // API clients use a separate connection pool, so that they never delay satellites.
            let reader = if is_api_thread() {
                self.raft.reader_for_clients()
            } else {
                self.raft.reader()
            };
            let applied = *self.raft.applied().borrow();
            Ok(ReadView {
                applied,
                transaction: reader.begin().await?,
                raft: self.raft.clone(),
                is_overtaken: false,
                reserved: Vec::new(),
                principal: None,
                observations: self.observed.snapshot(),
            })
        })
    }

    /// Records the start of a leadership term and clears the observations, which are stale if they come from
    /// an earlier term.
    pub fn begin_leading(&self) {
        let term = self.raft.leadership().borrow().term;
        self.observed.clear();
        self.webhook_deliveries().clear();
        *self.leading() = Some((term, Instant::now()));
    }

    /// Returns whether this controller has been the leader long enough to consider a node without a report
    /// offline.
    pub fn grace_period_over(&self) -> bool {
        self.time_as_leader() >= RECONNECT_GRACE_PERIOD
    }

    /// Returns how long this controller has been the leader, or zero if it has not become the leader in the
    /// current term.
    pub fn time_as_leader(&self) -> Duration {
        let term = self.raft.leadership().borrow().term;
        let leading = self.leading().filter(|(of, _)| *of == term);
        leading.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// For callers that found a node missing from `observations`. If some nodes are still expected to
    /// reconnect, waits briefly for the next report and returns `true`, meaning that the caller should check
    /// again. Cancel-safe.
    pub async fn wait_for_expected_nodes(
        &self,
        observations: &Observations,
        reports: &mut watch::Receiver<u64>,
    ) -> bool {
        if !observations.awaits_nodes() {
            return false;
        }
        // The caller should check again after either a report or a timeout.
        let _changed = tokio::time::timeout(RECHECK_INTERVAL, reports.changed()).await;
        true
    }

    /// Locks the recent I/O rates, which only the leader has.
    pub(crate) fn io_history(&self) -> MutexGuard<'_, IoHistory> {
        lock(&self.io_history)
    }

    /// Locks the latest attempt for each webhook, which only the leader has.
    pub fn webhook_deliveries(&self) -> MutexGuard<'_, BTreeMap<String, WebhookDelivery>> {
        lock(&self.webhook_deliveries)
    }

    fn leading(&self) -> MutexGuard<'_, Option<(u64, Instant)>> {
        lock(&self.leading)
    }

    /// Returns whether this controller considers itself the leader. The result may be stale.
    pub fn is_leader(&self) -> bool {
        self.raft.leadership().borrow().is_self
    }
}

/// Returns the current time, for events and commands.
pub fn now() -> Time {
    jiff::Timestamp::now().into()
}
