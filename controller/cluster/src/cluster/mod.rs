//! What every part of a controller shares: the Raft node with the catalogue, what satellites report, and
//! their sessions.

mod context;
mod followers;
mod grpc;
mod liveness;
mod registration_limit;
mod sessions;

pub use context::Context;
pub use followers::Followers;
pub use grpc::https;
pub(crate) use grpc::{not_leader, trouble};
pub(crate) use liveness::{Liveness, Probed};
pub use sessions::Sessions;
pub(crate) use sessions::{Claim, Outgoing};

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use sqlx::{Sqlite, SqliteConnection, Transaction};
use stor_attach_token::Signer;
use stor_catalogue::audit::Summary;
use stor_catalogue::command::By;
use stor_catalogue::{Action, Catalogue, Command, Reply, load};
use stor_pki::{Connector, Identity};
use stor_raft::{MemberInfo, Node, ProposeError};
use thiserror::Error;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::credentials::Papers;
use crate::observed::{Observations, Observed};
use crate::policy::Policy;

/// A proposal without an outcome by then is reported as undecided.
const PROPOSE_WITHIN: Duration = Duration::from_secs(8);
/// A read that can't be made linearizable by then fails.
const LINEARIZE_WITHIN: Duration = Duration::from_secs(5);

/// A new leader takes nobody for lost before all had the time to dial it.
const SETTLE: Duration = Duration::from_secs(6);
/// Until it settled, it looks again after this time even without news.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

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
    /// What satellites report.
    pub observed: Observed,
    /// Their sessions.
    pub sessions: Sessions,
    /// Signs rights to attach.
    pub signer: Signer,
    /// Who it is, whom it believes, and the cluster's authority.
    pub papers: Arc<Papers>,
    /// How far the other controllers are with another authority.
    pub followers: Followers,
    /// What it does by itself.
    pub policy: Policy,
    /// Term and beginning of the present leadership.
    leading: Mutex<Option<(u64, Instant)>>,
    /// Cancelled when this controller is told to stop.
    pub stopping: CancellationToken,
}

/// Why the cluster could not answer.
#[derive(Debug, Error)]
pub enum Trouble {
    /// Another controller leads, or none. Nothing was done.
    #[error("this controller does not lead the cluster")]
    NotLeader,
    /// The command may be done now, later or never.
    #[error("the outcome is not known: {0}")]
    Undecided(String),
    /// More than Raft carries in one entry.
    #[error("the change has {0} bytes, too many for one entry of the log")]
    TooLarge(usize),
    /// This controller's database failed.
    #[error("the catalogue could not be read")]
    Database(#[source] sqlx::Error),
}

impl From<sqlx::Error> for Trouble {
    fn from(error: sqlx::Error) -> Self {
        match error {
            // This controller is stopping, or has more to do than it can: another one may answer.
            sqlx::Error::PoolClosed | sqlx::Error::PoolTimedOut => Self::NotLeader,
            error => Self::Database(error),
        }
    }
}

/// A consistent look at everything: rows from one moment, and the observations.
pub struct Look {
    transaction: Transaction<'static, Sqlite>,
    /// The tenant that [`Context::look`] restricted it to.
    tenant: Option<String>,
    /// What satellites report.
    pub seen: Observations,
}

impl std::fmt::Debug for Look {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Look")
            .field("seen", &self.seen)
            .finish_non_exhaustive()
    }
}

impl Look {
    /// Ends the transaction; the observations stay.
    pub fn end(self) -> Observations {
        self.seen
    }

    /// The tenant whose objects alone the caller may see; `None` if the caller may see everything.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Whether the caller may see an object that belongs to `owner`.
    pub fn may_see(&self, owner: Option<&String>) -> bool {
        self.tenant.is_none() || owner == self.tenant.as_ref()
    }

    /// The reply that the caller would get for proposing an action.
    pub async fn check(&mut self, action: &Action) -> Result<Reply, sqlx::Error> {
        stor_catalogue::check(&mut self.transaction, action, self.tenant.as_deref()).await
    }

    /// For the functions of [`stor_catalogue::load`].
    pub fn rows(&mut self) -> &mut SqliteConnection {
        &mut self.transaction
    }
}

impl Cluster {
    /// Around a Raft node.
    pub fn new(raft: Node<Catalogue>, signer: Signer, papers: Arc<Papers>, policy: Policy) -> Self {
        Self {
            raft,
            observed: Observed::default(),
            sessions: Sessions::default(),
            signer,
            papers,
            followers: Followers::default(),
            policy,
            leading: Mutex::default(),
            stopping: CancellationToken::new(),
        }
    }

    /// Proposes a change of the controller's own, which is not audited; requests use [`Context::propose`].
    /// Cancel-safe in that nothing is left half done: the change may still happen.
    pub fn propose(&self, action: Action) -> BoxFuture<'_, Result<Reply, Trouble>> {
        Box::pin(self.propose_by(None, action))
    }

    async fn propose_by(&self, by: Option<By>, action: Action) -> Result<Reply, Trouble> {
        let command = Command {
            at: now(),
            by,
            action,
        };
        let asked = command.by.clone().map(|by| (by, Summary::of(&command.action)));
        match self.raft.propose_within(command, PROPOSE_WITHIN).await {
            Ok(reply) => {
                if let Some((by, summary)) = asked {
                    self.log_change(&by, &summary, &reply).await;
                }
                Ok(reply)
            }
            Err(ProposeError::NotLeader { .. } | ProposeError::NoLeader { .. }) => Err(Trouble::NotLeader),
            Err(ProposeError::TooLarge { size }) => Err(Trouble::TooLarge(size)),
            Err(
                error @ (ProposeError::OutcomeUnknown { .. }
                | ProposeError::Stopped { .. }
                | ProposeError::Encoding { .. }),
            ) => Err(Trouble::Undecided(error.to_string())),
        }
    }

    async fn log_change(&self, by: &By, summary: &Summary, reply: &Reply) {
        let named = async {
            let mut look = self.look_local().await?;
            summary.change(look.rows()).await.map_err(Trouble::from)
        };
        let change = named
            .await
            .unwrap_or_else(|error| format!("a change whose object can't be read: {error}"));
        let (who, origin, request) = (&by.who, &by.origin, &by.request);
        let outcome = summary.outcome(reply);
        tracing::info!(target: "audit", who, origin, request, change, outcome);
    }

    /// A connection to another controller, made within `limit`. Cancel-safe.
    pub async fn dial(&self, member: &MemberInfo, limit: Duration) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(https(&member.peer.peer_address))
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .connect_timeout(limit);
        let connector = Connector::to(&self.papers.trust, &Identity::controller(&member.peer.name))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        endpoint
            .connect_with_connector(connector)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Everything that was answered to anybody before this call. Leader only. Cancel-safe.
    pub fn look(&self) -> BoxFuture<'_, Result<Look, Trouble>> {
        Box::pin(async move {
            match self.raft.linearize_within(LINEARIZE_WITHIN).await {
                Ok(()) => {
                    let mut look = self.look_local().await?;
                    look.seen = look.seen.listened(self.led_for());
                    if !self.settled() {
                        let online = load::nodes_online(look.rows()).await?;
                        look.seen = look.seen.presuming(online);
                    }
                    Ok(look)
                }
                // A read that failed did nothing, whatever the reason: it can be asked again elsewhere.
                Err(_) => Err(Trouble::NotLeader),
            }
        })
    }

    /// What this controller has, which may be behind. Cancel-safe.
    pub fn look_local(&self) -> BoxFuture<'_, Result<Look, Trouble>> {
        Box::pin(async move {
            // Satellites wait for no client.
            let reader = if is_api_thread() {
                self.raft.reader_for_clients()
            } else {
                self.raft.reader()
            };
            let transaction = reader.begin().await?;
            Ok(Look {
                transaction,
                tenant: None,
                seen: self.observed.look(),
            })
        })
    }

    /// A leadership begins: what was heard in an earlier one says nothing about now.
    pub fn begin_leading(&self) {
        let term = self.raft.leadership().borrow().term;
        self.observed.clear();
        *self.leading() = Some((term, Instant::now()));
    }

    /// Whether this leader has led long enough to take a node that is not heard for lost.
    pub fn settled(&self) -> bool {
        self.led_for() >= SETTLE
    }

    /// How long this leader has led; nothing on others.
    pub fn led_for(&self) -> Duration {
        let term = self.raft.leadership().borrow().term;
        let leading = self.leading().filter(|(of, _)| *of == term);
        leading.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// For whoever found in `seen` that a node is missing: when some are still presumed to come, waits for the next
    /// report (or a moment) and answers that it is worth to look again. Cancel-safe.
    pub async fn may_still_come(&self, seen: &Observations, reports: &mut watch::Receiver<u64>) -> bool {
        if !seen.awaits() {
            return false;
        }
        // Either way there is reason to look again.
        let _changed = tokio::time::timeout(LOOK_AGAIN, reports.changed()).await;
        true
    }

    fn leading(&self) -> MutexGuard<'_, Option<(u64, Instant)>> {
        self.leading.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this controller believes that it leads.
    pub fn leads(&self) -> bool {
        self.raft.leadership().borrow().is_self
    }
}

/// The time as events and commands carry it: RFC 3339, UTC, milliseconds.
pub fn now() -> String {
    format!("{:.3}", jiff::Timestamp::now())
}
