//! Leader proxy. Accepts a request on any controller and handles it locally or forwards it to the leader.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use stor_api::objects::{CONFIRMED_HEADER, CatalogueInfo};
use stor_cluster::cluster::Cluster;
use stor_raft::{ForwardError, Header, HttpRequest, HttpResponse, MAX_RESPONSE_BODY_BYTES, PeerHandler};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tower::ServiceExt;

use super::response_counts::ResponseCounts;
use super::watch;
use crate::auth::authenticate::Caller;
use crate::auth::denials::DenialLog;
use crate::auth::token_cache::TokenCache;
use crate::limits::admission::{self, AdmissionControl};
use crate::limits::per_client::PerClientLimit;
use crate::problem::{Failure, OUTCOME_HEADER, Outcome};
use crate::response::unpacked;

/// Time limit for a request, long enough for an election and a retry. A request fails sooner if no election
/// can succeed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for catching up with the leader. If a controller lags further behind, the client should use
/// another one.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a lost quorum is confirmed. Within two heartbeats, every reachable peer has responded.
const QUORUM_RECHECK_DELAY: Duration = Duration::from_millis(500);
/// Delay between attempts that had no definite outcome.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const LEADER_LOST_DETAIL: &str =
    "The leader was lost while it was handling the request, and no new leader has been elected.";
/// Maximum number of open watch streams on one controller.
const MAX_WATCHERS: usize = 256;
/// Maximum number of open watch streams for one token on one controller.
pub(crate) const MAX_WATCHERS_PER_CLIENT: usize = MAX_WATCHERS / 4;
/// The request headers that are passed on to the handlers.
const FORWARDED_HEADERS: [HeaderName; 4] = [
    header::CONTENT_TYPE,
    header::IF_MATCH,
    header::ACCEPT,
    HeaderName::from_static(CONFIRMED_HEADER),
];

/// Routes API requests to the leader and holds the per-controller state of the API: limits, caches and
/// counters.
pub struct LeaderProxy {
    pub(crate) cluster: Arc<Cluster>,
    router: Router,
    /// The API runtime, which also handles requests that other controllers forward.
    runtime: Handle,
    pub(crate) watchers: Arc<Semaphore>,
    /// Open watch streams for each token.
    pub(crate) watchers_per_client: PerClientLimit<String>,
    /// Logins in progress from each origin, and under `None` from all.
    pub(crate) logins: PerClientLimit<Option<String>>,
    pub(crate) token_cache: TokenCache,
    pub(crate) denials: DenialLog,
    pub(crate) admission: AdmissionControl,
    pub(crate) response_counts: ResponseCounts,
    /// The cached public metrics page and the time when it was built.
    pub(crate) metrics: tokio::sync::Mutex<Option<(std::time::Instant, Bytes)>>,
}

impl std::fmt::Debug for LeaderProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaderProxy").finish_non_exhaustive()
    }
}

impl LeaderProxy {
    /// Creates the proxy for a cluster. Forwarded requests run on `runtime`.
    pub(crate) fn new(cluster: Arc<Cluster>, router: Router, denials: DenialLog, runtime: Handle) -> Self {
        Self {
            cluster,
            router,
            runtime,
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
            watchers_per_client: PerClientLimit::default(),
            logins: PerClientLimit::default(),
            token_cache: TokenCache::default(),
            denials,
            admission: AdmissionControl::default(),
            response_counts: ResponseCounts::default(),
            metrics: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until this controller has applied everything that was acknowledged before the call. Cancel-safe.
    pub(crate) async fn catch_up(&self) -> Result<(), Response> {
        let controller_name = &self.cluster.raft.me().name;
        let request = HttpRequest {
            method: "GET".into(),
            path_and_query: "/api/v1/catalogue".into(),
            headers: vec![Caller::controller(controller_name).header()],
            body: Vec::new(),
        };
        let response = self.dispatch(request).await;
        if response.status != u32::from(StatusCode::OK.as_u16()) {
            return Err(unpacked(response));
        }
        let info: CatalogueInfo = serde_json::from_slice(&response.body).map_err(|error| {
            tracing::error!(%error, "cannot decode the leader's catalogue information");
            Failure::internal().into_response()
        })?;
        let mut applied = self.cluster.raft.applied();
        let caught_up = applied.wait_for(|at| *at >= info.applied);
        match tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Failure::no_leader().into_response()),
        }
    }

    /// Handles a request locally or through the leader, with retries. Cancel-safe, but a cancelled change may
    /// still be applied.
    pub(crate) async fn dispatch(&self, request: HttpRequest) -> HttpResponse {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        // Set once an attempt may have been applied.
        let mut ambiguous = false;
        loop {
            let mut response = self.attempt_while_led(&request, deadline).await;
            let outcome = take_outcome(&mut response);
            ambiguous |= outcome == Some(Outcome::Unknown);
            let quorum_error = match outcome {
                Some(_) => self.no_quorum().await,
                None => None,
            };
            let retry = match outcome {
                None => false,
                Some(_) => {
                    repeatable(&request, ambiguous)
                        && !self.cluster.stopping.is_cancelled()
                        && Instant::now() + RETRY_INTERVAL < deadline
                        && quorum_error.is_none()
                }
            };
            if !retry {
                // An earlier attempt may have deleted the object, so "not found" counts as success.
                if ambiguous && request.method == Method::DELETE.as_str() && response.status == 404 {
                    return HttpResponse {
                        status: 204,
                        headers: Vec::new(),
                        body: Vec::new(),
                    };
                }
                if ambiguous && outcome == Some(Outcome::NotDone) {
                    // This attempt had no effect, but an earlier one may have been applied.
                    let mut unknown =
                        packed(Failure::outcome_unknown(LEADER_LOST_DETAIL).into_response()).await;
                    take_outcome(&mut unknown);
                    return unknown;
                }
                if outcome == Some(Outcome::NotDone)
                    && let Some(failure) = quorum_error
                {
                    response = packed(failure.into_response()).await;
                    take_outcome(&mut response);
                }
                return response;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Like [`LeaderProxy::dispatch`], for internal requests that must pass admission control like client
    /// requests.
    pub(crate) async fn dispatch_admitted(&self, request: HttpRequest) -> HttpResponse {
        match self.admission.admit_request().await {
            Ok(_permit) => self.dispatch(request).await,
            Err(failure) => packed(failure.into_response()).await,
        }
    }

    /// Returns the "no quorum" error once it is certain that no leader can be elected. Checks twice, because
    /// a controller that was itself stalled has had no contact with its peers and regains it shortly
    /// afterwards.
    pub(crate) async fn no_quorum(&self) -> Option<Failure> {
        if let Err(hang) = self.cluster.raft.check_disk() {
            return Some(Failure::disk_hangs(&self.cluster.raft.me().name, hang));
        }
        self.cluster.raft.quorum_lost()?;
        tokio::time::sleep(QUORUM_RECHECK_DELAY).await;
        let unreachable = self.cluster.raft.quorum_lost()?;
        Some(Failure::no_quorum(&self.cluster.raft.me().name, &unreachable))
    }

    /// Makes one attempt. A read is abandoned as soon as the quorum is lost. A change is awaited, because it
    /// may be in progress.
    async fn attempt_while_led(&self, request: &HttpRequest, deadline: Instant) -> HttpResponse {
        let quorum_lost = async {
            loop {
                match self.no_quorum().await {
                    Some(failure) => return failure,
                    None => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        };
        if let Some(failure) = self.no_quorum().await {
            return packed(failure.into_response()).await;
        }
        let attempt = self.attempt(request.clone(), deadline);
        if request.method != Method::GET.as_str() {
            return attempt.await;
        }
        tokio::select! {
            response = attempt => response,
            failure = quorum_lost => packed(failure.into_response()).await,
        }
    }

    async fn attempt(&self, request: HttpRequest, deadline: Instant) -> HttpResponse {
        // A read changes nothing, so its outcome is never unknown.
        let is_read = request.method == Method::GET.as_str();
        if self.cluster.is_leader() {
            return match tokio::time::timeout_at(deadline, self.handle(request)).await {
                Ok(response) => response,
                Err(_) if is_read => packed(admission::busy().into_response()).await,
                Err(_) => packed(Failure::outcome_unknown("The request timed out.").into_response()).await,
            };
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.cluster.raft.forward_within(request, remaining).await {
            Ok(response) => response,
            Err(ForwardError::LocalIsLeader | ForwardError::NoLeader { .. }) => {
                packed(Failure::no_leader().into_response()).await
            }
            Err(ForwardError::Interrupted { .. }) if is_read => {
                packed(Failure::no_leader().into_response()).await
            }
            Err(error @ ForwardError::Interrupted { .. }) => {
                packed(Failure::outcome_unknown(error.to_string()).into_response()).await
            }
        }
    }

    /// Handles a request as the leader.
    async fn handle(&self, request: HttpRequest) -> HttpResponse {
        let mut builder = axum::http::Request::builder()
            .method(request.method.as_str())
            .uri(request.path_and_query.as_str());
        for header in request.headers {
            builder = builder.header(header.name, header.value);
        }
        let response = match builder.body(Body::from(request.body)) {
            Ok(request) => match self.router.clone().oneshot(request).await {
                Ok(response) => response,
                Err(never) => match never {},
            },
            Err(error) => Failure::invalid(format!("the request is malformed: {error}")).into_response(),
        };
        packed(response).await
    }
}

impl PeerHandler for LeaderProxy {
    fn forward(self: Arc<Self>, request: HttpRequest) -> JoinHandle<HttpResponse> {
        let runtime = self.runtime.clone();
        runtime.spawn(async move { self.handle(request).await })
    }
}

/// Returns whether a request may be retried. A conditional change that may have been applied must not be: the
/// retry would fail on the revision that the change itself created. Neither must a new replica, because the retry would
/// add another one.
fn repeatable(request: &HttpRequest, ambiguous: bool) -> bool {
    let conditional = request
        .headers
        .iter()
        .any(|header| header.name == header::IF_MATCH.as_str());
    let path = request.path_and_query.split('?').next().unwrap_or_default();
    let adds_replica = request.method == Method::POST.as_str() && path.ends_with("/replicas");
    !(ambiguous && (conditional || adds_replica))
}

/// Removes the internal outcome header from a response and returns its value.
fn take_outcome(response: &mut HttpResponse) -> Option<Outcome> {
    let at = response
        .headers
        .iter()
        .position(|header| header.name == OUTCOME_HEADER)?;
    Outcome::from_bytes(&response.headers.swap_remove(at).value)
}

async fn packed(response: Response) -> HttpResponse {
    let (parts, body) = response.into_parts();
    let Ok(body) = axum::body::to_bytes(body, MAX_RESPONSE_BODY_BYTES).await else {
        tracing::error!("a response exceeded the limit of {MAX_RESPONSE_BODY_BYTES} bytes");
        return HttpResponse {
            status: 500,
            headers: Vec::new(),
            body: Vec::new(),
        };
    };
    let headers = parts
        .headers
        .iter()
        .map(|(name, value)| Header {
            name: name.as_str().to_owned(),
            value: value.as_bytes().to_vec(),
        })
        .collect();
    HttpResponse {
        status: u32::from(parts.status.as_u16()),
        headers,
        body: body.to_vec(),
    }
}

/// Handler for all requests below `/api/v1/` that the leader serves.
pub(crate) async fn proxy_request(
    State(proxy): State<Arc<LeaderProxy>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let (body, _body_permit) = match proxy.admission.read_body(body).await {
        Ok(body) => body,
        Err(failure) => return failure.into_response(),
    };
    let permit = match proxy.admission.admit_request().await {
        Ok(permit) => permit,
        Err(failure) => return failure.into_response(),
    };
    let mut path_and_query = parts.uri.path().to_owned();
    if let Some(query) = parts.uri.query() {
        path_and_query = format!("{path_and_query}?{query}");
    }
    let mut headers: Vec<Header> = FORWARDED_HEADERS
        .iter()
        .filter_map(|name| {
            let value = parts.headers.get(name)?.as_bytes().to_vec();
            Some(Header {
                name: name.as_str().to_owned(),
                value,
            })
        })
        .collect();
    headers.push(caller.header());
    let request = HttpRequest {
        method: parts.method.as_str().to_owned(),
        path_and_query,
        headers,
        body: body.to_vec(),
    };
    if parts.method == Method::GET
        && let Some(request) = watch::strip_watch(&request)
    {
        return watch::stream(Arc::clone(&proxy), request).await;
    }
    let packed_response = proxy.dispatch(request).await;
    drop(permit);
    match proxy.admission.admit_response(packed_response).await {
        Ok(response) => response,
        Err(failure) if parts.method.is_safe() => failure.into_response(),
        Err(_) => {
            let failure = Failure::outcome_unknown("The controller is too busy to return the result.");
            let mut unknown = packed(failure.into_response()).await;
            take_outcome(&mut unknown);
            unpacked(unknown)
        }
    }
}
