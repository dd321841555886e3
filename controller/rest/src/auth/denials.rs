//! Rate-limited recording of denied requests in the audit log.
//!
//! The controller that denies a request queues a [`Denial`] and responds without waiting. A background task
//! proposes it, or sends it to the leader. A controller records [`MAX_BURST`] denials at once, and after that
//! one denial and one summary of the suppressed ones for each [`REFILL_INTERVAL`]. Unauthenticated requests have
//! a budget of their own, so that they cannot hide the denials of known callers.
//!
//! Recording is best effort. If there is no leader, the denial is written only to this controller's log.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use stor_catalogue::command::By;
use stor_cluster::cluster::{Cluster, ClusterError, Context};
use stor_host::lock;
use stor_raft::HttpRequest;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::authenticate::{Caller, Principal, missing_token};
use crate::extract::Body;
use crate::problem::{Denied, Failure, shortened};
use crate::response::{HandlerResult, no_content};

/// The route on which the leader receives denials from other controllers. Clients cannot reach it, because
/// only paths below `/api/v1/` are forwarded.
pub(crate) const PEER_PATH: &str = "/peer/v1/denials";
/// Maximum number of denials that are recorded without a pause.
const MAX_BURST: usize = 10;
/// Interval at which the budget grows by one and suppressed denials are summarized.
const REFILL_INTERVAL: Duration = Duration::from_mins(1);
/// Time limit for sending a denial to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of hexadecimal digits in the secret of a token.
const SECRET_DIGITS: usize = 32;

/// A denied request, as it is recorded and sent to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Denial {
    actor: String,
    origin: String,
    request: String,
    reason: String,
}

/// Returns the method and path of a request for the audit log. It omits the query, and any path segment that
/// may be a token given in place of a name.
pub(crate) fn request_line(method: &Method, uri: &Uri) -> String {
    let may_be_secret = |segment: &str| {
        let mut runs = segment.split(|c: char| !c.is_ascii_hexdigit());
        runs.any(|run| run.len() >= SECRET_DIGITS)
    };
    let segments: Vec<&str> = uri
        .path()
        .split('/')
        .map(|segment| {
            if may_be_secret(segment) {
                "REDACTED"
            } else {
                segment
            }
        })
        .collect();
    format!("{:.16} {}", method.as_str(), shortened(&segments.join("/")))
}

/// A token bucket that counts the denials it does not admit.
#[derive(Debug, Default)]
struct Limiter {
    /// Admitted denials that no refill has made up for yet.
    spent: usize,
    suppressed: u64,
    last_suppressed: Option<Denial>,
}

impl Limiter {
    fn admit(&mut self, denial: Denial) -> Option<Denial> {
        if self.spent < MAX_BURST {
            self.spent += 1;
            return Some(denial);
        }
        self.suppress(denial);
        None
    }

    fn suppress(&mut self, denial: Denial) {
        self.suppressed += 1;
        self.last_suppressed = Some(denial);
    }

    /// Ends an interval. Returns the summary of the denials that were suppressed in it.
    fn refill(&mut self) -> Option<Denial> {
        self.spent = self.spent.saturating_sub(1);
        let count = std::mem::take(&mut self.suppressed);
        let last = self.last_suppressed.take()?;
        let reason = format!(
            "{} (the last of {count} suppressed by the rate limit)",
            last.reason
        );
        Some(Denial { reason, ..last })
    }
}

/// The budgets of unauthenticated and of authenticated callers.
#[derive(Debug, Default)]
struct Limiters([Limiter; 2]);

impl Limiters {
    fn of(&mut self, denied: &Denied) -> &mut Limiter {
        let [unauthenticated, authenticated] = &mut self.0;
        if denied.actor.is_some() {
            authenticated
        } else {
            unauthenticated
        }
    }
}

/// One controller's queue of denials.
#[derive(Clone, Debug)]
pub(crate) struct DenialLog {
    limiters: Arc<Mutex<Limiters>>,
    queue: mpsc::Sender<Denial>,
}

impl DenialLog {
    /// Starts the task that records denials. It ends when the controller stops.
    pub(crate) fn start(cluster: Arc<Cluster>, runtime: &Handle) -> Self {
        let (queue, queued) = mpsc::channel(2 * MAX_BURST);
        let limiters = Arc::default();
        let log = Self { limiters, queue };
        let stopping = cluster.stopping.clone();
        runtime.spawn(stopping.run_until_cancelled_owned(log.clone().run(cluster, queued)));
        log
    }

    /// Queues a denial if the rate limit allows it. Never waits.
    pub(crate) fn record(&self, denied: &Denied, origin: String, request: String) {
        let denial = Denial {
            actor: denied.actor.as_deref().unwrap_or("unauthenticated").to_owned(),
            origin,
            request,
            reason: denied.reason.clone(),
        };
        let mut limiters = self.limiters();
        let limiter = limiters.of(denied);
        if let Some(denial) = limiter.admit(denial)
            && let Err(full) = self.queue.try_send(denial)
        {
            limiter.suppress(full.into_inner());
        }
    }

    fn limiters(&self) -> MutexGuard<'_, Limiters> {
        lock(&self.limiters)
    }

    async fn run(self, cluster: Arc<Cluster>, mut queued: mpsc::Receiver<Denial>) {
        let mut refills = tokio::time::interval(REFILL_INTERVAL);
        refills.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let denials = tokio::select! {
                denial = queued.recv() => [denial, None],
                _ = refills.tick() => self.limiters().0.each_mut().map(Limiter::refill),
            };
            for denial in denials.into_iter().flatten() {
                if let Err(error) = store(&cluster, &denial).await {
                    tracing::warn!(target: "audit", ?denial, error, "cannot record a denied request in the audit log");
                }
            }
        }
    }
}

/// Writes a denial to the audit log, through the leader if necessary.
async fn store(cluster: &Arc<Cluster>, denial: &Denial) -> Result<(), String> {
    if cluster.is_leader() {
        return propose(cluster, denial.clone())
            .await
            .map_err(|error| error.to_string());
    }
    let request = HttpRequest {
        method: Method::POST.to_string(),
        path_and_query: PEER_PATH.to_owned(),
        headers: vec![Caller::controller(&cluster.raft.me().name).header()],
        body: serde_json::to_vec(denial).map_err(|error| error.to_string())?,
    };
    match cluster.raft.forward_within(request, FORWARD_TIMEOUT).await {
        Ok(response) if response.status == u32::from(StatusCode::NO_CONTENT.as_u16()) => Ok(()),
        Ok(response) => Err(format!("the leader responded with status {}", response.status)),
        Err(error) => Err(error.to_string()),
    }
}

async fn propose(cluster: &Arc<Cluster>, denial: Denial) -> Result<(), ClusterError> {
    let principal = By {
        actor: denial.actor,
        origin: denial.origin,
        request: denial.request,
        tenant: None,
    };
    let ctx = Context::new(Arc::clone(cluster), principal);
    ctx.audit_denial(&denial.reason).await
}

/// Handler of [`PEER_PATH`]. The sending controller has applied its rate limit.
pub(crate) async fn receive(
    State(cluster): State<Arc<Cluster>>,
    headers: HeaderMap,
    Body(denial): Body<Denial>,
) -> HandlerResult {
    let sender = Caller::of_headers(&headers).map(|caller| caller.principal);
    if !matches!(sender, Some(Principal::Controller(_))) {
        return Err(missing_token());
    }
    propose(&cluster, denial).await.map_err(Failure::from)?;
    Ok(no_content())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flood(limiter: &mut Limiter, count: usize) -> usize {
        let denial = |n| Denial {
            actor: "token ci".to_owned(),
            origin: "127.0.0.1".to_owned(),
            request: format!("GET /{n}"),
            reason: "403 forbidden".to_owned(),
        };
        (1..=count).filter_map(|n| limiter.admit(denial(n))).count()
    }

    #[test]
    fn flood_costs_one_burst_and_then_two_entries_per_interval() {
        let mut limiter = Limiter::default();
        assert_eq!(flood(&mut limiter, 500), MAX_BURST);
        let summary = limiter.refill().unwrap();
        assert_eq!(summary.request, "GET /500");
        assert!(summary.reason.contains("last of 490 suppressed"), "{summary:?}");
        assert_eq!(flood(&mut limiter, 500), 1);
        assert!(limiter.refill().unwrap().reason.contains("last of 499 "));
        for _ in 0..MAX_BURST * 3 {
            assert_eq!(limiter.refill(), None);
        }
        assert_eq!(flood(&mut limiter, 500), MAX_BURST);
    }

    #[test]
    fn unauthenticated_flood_does_not_hide_a_known_caller() {
        let mut limiters = Limiters::default();
        for actor in [None, Some("token ci".to_owned())] {
            let denied = Denied {
                actor,
                reason: String::new(),
            };
            assert_eq!(flood(limiters.of(&denied), 500), MAX_BURST);
        }
    }

    #[test]
    fn request_line_contains_no_secret() {
        let secret = "0a".repeat(16);
        let uri = format!("/api/v1/tokens/stor-1-{secret}-2?token=x")
            .parse()
            .unwrap();
        assert_eq!(
            request_line(&Method::DELETE, &uri),
            "DELETE /api/v1/tokens/REDACTED"
        );
    }
}
