//! Takes a request on any controller and sees to it that the leader answers it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use stor_api::objects::CatalogueInfo;
use stor_cluster::cluster::Cluster;
use stor_raft::{ForwardError, Header, HttpRequest, HttpResponse, LARGEST_ANSWER, PeerHandler};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tower::ServiceExt;

use super::response_counts::Answers;
use super::watch;
use crate::auth::authenticate::Caller;
use crate::auth::token_cache::Door;
use crate::limits::admission::{self, Room};
use crate::limits::per_client::Guests;
use crate::problem::{Failure, OUTCOME, Outcome};
use crate::response::unpacked;

/// A request without an outcome by then fails: long enough for an election and the retry after it. It fails sooner
/// when no election can succeed.
const DEADLINE: Duration = Duration::from_secs(15);
/// A controller that is further behind is not a good one to ask.
const CATCH_UP: Duration = Duration::from_secs(15);
/// Two heartbeats: by then everybody who is there was heard.
const MOMENT: Duration = Duration::from_millis(500);
/// Between attempts that had no outcome.
const PAUSE: Duration = Duration::from_millis(100);
const NO_LEADER_SINCE: &str =
    "The leading controller went while it had the request, and there is no new one.";
/// Streams open at the same time on one controller.
const WATCHERS: usize = 256;
/// Of these, for one token.
pub(crate) const WATCHERS_OF_ONE: usize = WATCHERS / 4;
/// What of a request's headers the handlers look at.
const PASSED: [HeaderName; 3] = [header::CONTENT_TYPE, header::IF_MATCH, header::ACCEPT];

/// The entrance of the API.
pub struct Front {
    pub(crate) cluster: Arc<Cluster>,
    router: Router,
    /// Where requests of other controllers are handled, too.
    threads: Handle,
    pub(crate) watchers: Arc<Semaphore>,
    /// By token.
    pub(crate) watching: Guests<String>,
    pub(crate) door: Door,
    pub(crate) room: Room,
    pub(crate) answers: Answers,
    /// As they were told last.
    pub(crate) metrics: tokio::sync::Mutex<Option<(std::time::Instant, Bytes)>>,
}

impl std::fmt::Debug for Front {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Front").finish_non_exhaustive()
    }
}

impl Front {
    /// In front of a cluster; what it does is done on `threads`.
    pub(crate) fn new(cluster: Arc<Cluster>, router: Router, threads: Handle) -> Self {
        Self {
            cluster,
            router,
            threads,
            watchers: Arc::new(Semaphore::new(WATCHERS)),
            watching: Guests::default(),
            door: Door::default(),
            room: Room::default(),
            answers: Answers::default(),
            metrics: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until this controller has all that was acknowledged before the call. Cancel-safe.
    pub(crate) async fn catch_up(&self) -> Result<(), Response> {
        let me = &self.cluster.raft.me().name;
        let request = HttpRequest {
            method: "GET".into(),
            path_and_query: "/api/v1/catalogue".into(),
            headers: vec![Caller::controller(me).header()],
            body: Vec::new(),
        };
        let response = self.answer(request).await;
        if response.status != u32::from(StatusCode::OK.as_u16()) {
            return Err(unpacked(response));
        }
        let info: CatalogueInfo = serde_json::from_slice(&response.body).map_err(|error| {
            tracing::error!(%error, "the leader's word on the catalogue can't be read");
            Failure::internal().into_response()
        })?;
        let mut applied = self.cluster.raft.applied();
        let caught_up = applied.wait_for(|at| *at >= info.applied);
        match tokio::time::timeout(CATCH_UP, caught_up).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Failure::no_leader().into_response()),
        }
    }

    /// Answers a request, here or by the leader. Cancel-safe: what was begun may be done.
    pub(crate) async fn answer(&self, request: HttpRequest) -> HttpResponse {
        let deadline = Instant::now() + DEADLINE;
        // Set once an attempt may have been carried out.
        let mut ambiguous = false;
        loop {
            let mut response = self.attempt_while_led(&request, deadline).await;
            let outcome = take_outcome(&mut response);
            ambiguous |= outcome == Some(Outcome::Unknown);
            let lost = match outcome {
                Some(_) => self.no_quorum().await,
                None => None,
            };
            let again = match outcome {
                None => false,
                Some(_) => {
                    repeatable(&request, ambiguous)
                        && !self.cluster.stopping.is_cancelled()
                        && Instant::now() + PAUSE < deadline
                        && lost.is_none()
                }
            };
            if !again {
                // The object an earlier attempt may have removed is gone: that is what was asked for.
                if ambiguous && request.method == Method::DELETE.as_str() && response.status == 404 {
                    return HttpResponse {
                        status: 204,
                        headers: Vec::new(),
                        body: Vec::new(),
                    };
                }
                if ambiguous && outcome == Some(Outcome::NotDone) {
                    // Not this time; an attempt before may have been.
                    let mut undecided = packed(Failure::undecided(NO_LEADER_SINCE).into_response()).await;
                    take_outcome(&mut undecided);
                    return undecided;
                }
                if outcome == Some(Outcome::NotDone)
                    && let Some(failure) = lost
                {
                    response = packed(failure.into_response()).await;
                    take_outcome(&mut response);
                }
                return response;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// [`Front::answer`] for who asks by himself, and waits his turn like those who ask from outside.
    pub(crate) async fn answer_in_turn(&self, request: HttpRequest) -> HttpResponse {
        match self.room.place().await {
            Ok(_place) => self.answer(request).await,
            Err(failure) => packed(failure.into_response()).await,
        }
    }

    /// Why no leader can be elected, once that is clear. Looked at twice: a controller that stood still itself has heard nobody
    /// either, and hears them a moment later.
    pub(crate) async fn no_quorum(&self) -> Option<Failure> {
        self.cluster.raft.cut_off()?;
        tokio::time::sleep(MOMENT).await;
        let silent = self.cluster.raft.cut_off()?;
        Some(Failure::no_quorum(&self.cluster.raft.me().name, &silent))
    }

    /// One attempt. A read is not waited for once it is clear that there is no leader; a change may be under way.
    async fn attempt_while_led(&self, request: &HttpRequest, deadline: Instant) -> HttpResponse {
        let cut_off = async {
            loop {
                match self.no_quorum().await {
                    Some(failure) => return failure,
                    None => tokio::time::sleep(PAUSE).await,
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
            failure = cut_off => packed(failure.into_response()).await,
        }
    }

    async fn attempt(&self, request: HttpRequest, deadline: Instant) -> HttpResponse {
        // A read has nothing to be undecided about.
        let is_read = request.method == Method::GET.as_str();
        if self.cluster.leads() {
            return match tokio::time::timeout_at(deadline, self.handle(request)).await {
                Ok(response) => response,
                Err(_) if is_read => packed(admission::busy().into_response()).await,
                Err(_) => packed(Failure::undecided("It took too long.").into_response()).await,
            };
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match self.cluster.raft.forward_within(request, left).await {
            Ok(response) => response,
            Err(ForwardError::LeadsItself | ForwardError::NoLeader { .. }) => {
                packed(Failure::no_leader().into_response()).await
            }
            Err(ForwardError::Interrupted { .. }) if is_read => {
                packed(Failure::no_leader().into_response()).await
            }
            Err(error @ ForwardError::Interrupted { .. }) => {
                packed(Failure::undecided(error.to_string()).into_response()).await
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

impl PeerHandler for Front {
    fn forward(self: Arc<Self>, request: HttpRequest) -> JoinHandle<HttpResponse> {
        let threads = self.threads.clone();
        threads.spawn(async move { self.handle(request).await })
    }
}

/// A change that depends on a revision must not be repeated when it may have been done: it would be refused
/// because of itself.
fn repeatable(request: &HttpRequest, ambiguous: bool) -> bool {
    let conditional = request
        .headers
        .iter()
        .any(|header| header.name == header::IF_MATCH.as_str());
    !(ambiguous && conditional)
}

/// What an answer without outcome has done; the header stays inside.
fn take_outcome(response: &mut HttpResponse) -> Option<Outcome> {
    let at = response
        .headers
        .iter()
        .position(|header| header.name == OUTCOME)?;
    Outcome::from_word(&response.headers.swap_remove(at).value)
}

async fn packed(response: Response) -> HttpResponse {
    let (parts, body) = response.into_parts();
    let Ok(body) = axum::body::to_bytes(body, LARGEST_ANSWER).await else {
        tracing::error!("an answer was larger than {LARGEST_ANSWER} bytes");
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

/// Takes any request below `/api/v1/`.
pub(crate) async fn take(
    State(front): State<Arc<Front>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let (body, _room) = match front.room.body(body).await {
        Ok(body) => body,
        Err(failure) => return failure.into_response(),
    };
    let place = match front.room.place().await {
        Ok(place) => place,
        Err(failure) => return failure.into_response(),
    };
    let mut path_and_query = parts.uri.path().to_owned();
    if let Some(query) = parts.uri.query() {
        path_and_query = format!("{path_and_query}?{query}");
    }
    let mut headers: Vec<Header> = PASSED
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
        && let Some(request) = watch::wanted(&request)
    {
        return watch::stream(Arc::clone(&front), request).await;
    }
    let answer = front.answer(request).await;
    drop(place);
    match front.room.answer(answer).await {
        Ok(response) => response,
        Err(failure) => failure.into_response(),
    }
}
