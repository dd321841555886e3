//! Watch streams. With `?watch=1`, the response to a GET is sent again as a server-sent event whenever it
//! changes. The event log is streamed event by event from this controller's own catalogue.

use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, Stream};
use serde::Deserialize;
use stor_catalogue::api_token::Role;
use stor_catalogue::event;
use stor_cluster::reconcile::status;
use stor_raft::{HttpRequest, HttpResponse};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::leader_proxy::{LeaderProxy, MAX_WATCHERS_PER_CLIENT};
use crate::auth::authenticate::Caller;
use crate::auth::authorize::{self, Requirement};
use crate::extract::query;
use crate::limits::admission::AdmissionControl;
use crate::limits::per_client::ClientPermit;
use crate::problem::Failure;

/// Poll interval of a watch. Satellite reports change responses without changing the catalogue, and only the
/// leader receives them.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay that merges a burst of changes into one poll.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// Interval of keepalive comments on an idle stream, so that both ends detect a dead connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of events that are read at once.
const EVENT_BATCH_SIZE: u64 = 256;

/// If the request has the `watch` parameter, returns the request without it.
pub(crate) fn strip_watch(request: &HttpRequest) -> Option<HttpRequest> {
    let (path, query) = request.path_and_query.split_once('?')?;
    let is_watch = |part: &str| matches!(part, "watch" | "watch=1" | "watch=true");
    if !query.split('&').any(is_watch) {
        return None;
    }
    let rest: Vec<&str> = query.split('&').filter(|part| !is_watch(part)).collect();
    let path_and_query = if rest.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", rest.join("&"))
    };
    Some(HttpRequest {
        path_and_query,
        ..request.clone()
    })
}

/// A stream's permits under the total limit and the per-client limit.
struct StreamPermit {
    _permit: OwnedSemaphorePermit,
    _client_permit: ClientPermit<String>,
}

fn acquire_permit(proxy: &LeaderProxy, request: &HttpRequest) -> Result<StreamPermit, Failure> {
    let full = |title: &str, remedy: &str| {
        let status = axum::http::StatusCode::SERVICE_UNAVAILABLE;
        Failure::new(status, "too-many-watchers", title).remedy(remedy)
    };
    let client = Caller::of(request).map_or_default(|caller| caller.client_key());
    let client_permit = proxy
        .watchers_per_client
        .try_acquire(client, MAX_WATCHERS_PER_CLIENT)
        .ok_or_else(|| {
            let remedy = "close some of the streams, or use another token";
            full(
                "this token has reached its limit of open watch streams on this controller",
                remedy,
            )
        })?;
    let permit = Arc::clone(&proxy.watchers).try_acquire_owned().map_err(|_| {
        let remedy = "use another controller";
        full(
            "this controller has reached its limit of open watch streams",
            remedy,
        )
    })?;
    Ok(StreamPermit {
        _permit: permit,
        _client_permit: client_permit,
    })
}

/// Opens a watch stream, or returns the error response. Cancel-safe.
pub(crate) async fn stream(proxy: Arc<LeaderProxy>, request: HttpRequest) -> Response {
    let permit = match acquire_permit(&proxy, &request) {
        Ok(permit) => permit,
        Err(failure) => return failure.into_response(),
    };
    let applied = proxy.cluster.raft.applied();
    let keep_alive = KeepAlive::new().interval(KEEPALIVE_INTERVAL);
    let Ok(uri) = request.path_and_query.parse::<Uri>() else {
        return Failure::invalid("invalid request path").into_response();
    };
    if uri.path() == "/api/v1/events" {
        let caller = Caller::of(&request);
        if let Err(failure) =
            authorize::admit(&proxy.cluster, caller.as_ref(), Requirement::role(Role::Viewer)).await
        {
            return failure.into_response();
        }
        return match query::<EventStreamParams>(&uri) {
            Ok(EventStreamParams { after }) => {
                let state = EventStream {
                    proxy,
                    caller,
                    after,
                    applied,
                    _permit: permit,
                };
                Sse::new(events(state)).keep_alive(keep_alive).into_response()
            }
            Err(failure) => failure.into_response(),
        };
    }
    // A request that fails cannot be watched. If there is no leader, the stream opens and waits for the first
    // response.
    let first = proxy.dispatch(request.clone()).await;
    if first.status != 200 && !is_leaderless(first.status) {
        return crate::response::unpacked(first);
    }
    let mut last_sent = LastSent::default();
    let first = match last_sent.if_changed(&proxy.admission, first).await {
        Ok(first) => first,
        Err(failure) => return failure.into_response(),
    };
    let watch = Watch {
        proxy,
        request,
        applied,
        first,
        last_sent,
        ended: false,
        _permit: permit,
    };
    Sse::new(responses(watch)).keep_alive(keep_alive).into_response()
}

/// Query parameters of an event stream. A stream has no pages, so there is no `limit`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EventStreamParams {
    #[serde(default)]
    after: u64,
}

struct EventStream {
    proxy: Arc<LeaderProxy>,
    caller: Option<Caller>,
    after: u64,
    applied: watch::Receiver<u64>,
    _permit: StreamPermit,
}

fn events(state: EventStream) -> impl Stream<Item = Result<Event, Infallible>> {
    let pages = stream::unfold(state, |mut state| async move {
        loop {
            state.applied.borrow_and_update();
            match page(&state).await {
                Ok(page) if page.is_empty() => {}
                Ok(page) => {
                    state.after = page.last().map_or(state.after, |event| event.seq);
                    return Some((page, state));
                }
                Err(failure) => {
                    tracing::warn!(?failure, "closing an event stream after an error");
                    return None;
                }
            }
            let stopping = state.proxy.cluster.stopping.clone();
            tokio::select! {
                changed = state.applied.changed() => changed.ok()?,
                () = stopping.cancelled() => return None,
            }
        }
    });
    futures_util::StreamExt::flat_map(pages, |page| {
        stream::iter(page.into_iter().filter_map(|event| {
            // Serializing strings and numbers cannot fail.
            let data = serde_json::to_string(&event).ok()?;
            Some(Ok(Event::default().id(event.seq.to_string()).data(data)))
        }))
    })
}

async fn page(state: &EventStream) -> Result<Vec<stor_api::objects::Event>, Failure> {
    // This controller serves the events locally, so it authorizes every batch: the token may have expired or
    // been revoked.
    authorize::admit(
        &state.proxy.cluster,
        state.caller.as_ref(),
        Requirement::role(Role::Viewer),
    )
    .await?;
    let mut view = state.proxy.cluster.local_read_view().await?;
    let rows = event::events(view.rows(), state.after, EVENT_BATCH_SIZE).await?;
    Ok(status::events(&mut view, &rows).await?)
}

struct Watch {
    proxy: Arc<LeaderProxy>,
    request: HttpRequest,
    applied: watch::Receiver<u64>,
    first: Option<String>,
    last_sent: LastSent,
    ended: bool,
    _permit: StreamPermit,
}

/// Tracks the last response that was sent to a watcher. Stores only a hash, because responses can be large
/// and watchers numerous.
#[derive(Default)]
struct LastSent {
    digests: RandomState,
    last: Option<u64>,
    /// Admission permit for the response that is being sent.
    permit: Option<OwnedSemaphorePermit>,
}

impl LastSent {
    /// Returns the response body if it differs from the last one sent. Fails if the response budget is
    /// exhausted; the body then still counts as unsent.
    async fn if_changed(
        &mut self,
        admission: &AdmissionControl,
        response: HttpResponse,
    ) -> Result<Option<String>, Failure> {
        let digest = Some(self.digests.hash_one(&response.body));
        if response.status != 200 || self.last == digest {
            return Ok(None);
        }
        // Do not wait for a permit, because the body would stay in memory during the wait.
        self.permit = admission
            .reserve_response(response.body.len(), Duration::ZERO)
            .await?;
        self.last = digest;
        Ok(Some(text(response.body)))
    }

    /// Releases the permit. The stream is polled for its next item only after all earlier output was
    /// consumed.
    fn sent(&mut self) {
        self.permit = None;
    }
}

/// Converts a response body to text. All responses are JSON, so they are valid UTF-8.
fn text(body: Vec<u8>) -> String {
    String::from_utf8(body).unwrap_or_default()
}

fn is_leaderless(status: u32) -> bool {
    matches!(status, 503 | 504)
}

fn responses(watch: Watch) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(watch, |mut watch| async move {
        if let Some(first) = watch.first.take() {
            return Some((Ok(Event::default().data(first)), watch));
        }
        watch.last_sent.sent();
        if watch.ended {
            return None;
        }
        loop {
            watch.applied.borrow_and_update();
            let response = watch.proxy.dispatch_admitted(watch.request.clone()).await;
            // Without a leader there is nothing to send yet. Any other error ends the stream.
            if response.status != 200 && !is_leaderless(response.status) {
                watch.ended = true;
                return Some((
                    Ok(Event::default().event("problem").data(text(response.body))),
                    watch,
                ));
            }
            if let Ok(Some(body)) = watch.last_sent.if_changed(&watch.proxy.admission, response).await {
                return Some((Ok(Event::default().data(body)), watch));
            }
            let stopping = watch.proxy.cluster.stopping.clone();
            let ended = tokio::select! {
                changed = watch.applied.changed() => changed.is_err(),
                () = stopping.cancelled() => true,
                () = tokio::time::sleep(POLL_INTERVAL) => false,
            };
            if ended {
                return None;
            }
            tokio::time::sleep(DEBOUNCE_DELAY).await;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::admission::tests::{response_of_size, with_short_timeouts};

    #[tokio::test]
    async fn watchers_of_large_responses_share_the_response_budget() {
        let (admission, large) = (with_short_timeouts(), 50 << 20);
        let mut all: Vec<LastSent> = (0..3).map(|_| LastSent::default()).collect();
        let mut admitted = Vec::new();
        for one in &mut all {
            admitted.push(
                one.if_changed(&admission, response_of_size(large))
                    .await
                    .is_ok_and(|body| body.is_some()),
            );
        }
        assert_eq!(admitted, [true, true, false], "the response budget is 128 MiB");
        all[0].sent();
        let again = all[0]
            .if_changed(&admission, response_of_size(large))
            .await
            .unwrap();
        assert!(again.is_none(), "an unchanged response is not sent again");
        let late = all[2]
            .if_changed(&admission, response_of_size(large))
            .await
            .unwrap();
        assert_eq!(late.map(|text| text.len()), Some(large));
    }
}
