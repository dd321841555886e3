//! `?watch=1`: the answer to a GET again whenever it changes, as server-sent events. Events themselves are streamed
//! one by one, from this controller's own catalogue.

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
use stor_catalogue::load;
use stor_cluster::status;
use stor_raft::{HttpRequest, HttpResponse};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::leader_proxy::{Front, WATCHERS_OF_ONE};
use crate::auth::authenticate::Caller;
use crate::auth::authorize::{self, Need};
use crate::extract::query;
use crate::limits::admission::Room;
use crate::limits::per_client::Guest;
use crate::problem::Failure;

/// What satellites report moves answers without moving the catalogue, and is known to the leader only.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Changes that come together are one look.
const GATHER: Duration = Duration::from_millis(50);
/// Comments on a silent stream, so that both ends know that the other is there.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Events read at once.
const EVENTS: u64 = 256;

/// The request without `watch`, when it has it.
pub(crate) fn wanted(request: &HttpRequest) -> Option<HttpRequest> {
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

/// A stream's place, and that of who watches.
struct Place {
    _permit: OwnedSemaphorePermit,
    _guest: Guest<String>,
}

fn place(front: &Front, request: &HttpRequest) -> Result<Place, Failure> {
    let full = |title: &str, remedy: &str| {
        let status = axum::http::StatusCode::SERVICE_UNAVAILABLE;
        Failure::new(status, "too-many-watchers", title).remedy(remedy)
    };
    let who = Caller::of(request)
        .map(|caller| caller.party())
        .unwrap_or_default();
    let guest = front.watching.enter(who, WATCHERS_OF_ONE).ok_or_else(|| {
        let remedy = "end some of them, or watch with another token";
        full("this token has as many open streams as one may have here", remedy)
    })?;
    let permit = Arc::clone(&front.watchers).try_acquire_owned().map_err(|_| {
        let remedy = "ask another controller";
        full("this controller has as many open streams as it takes", remedy)
    })?;
    Ok(Place {
        _permit: permit,
        _guest: guest,
    })
}

/// The stream, or why there is none. Cancel-safe.
pub(crate) async fn stream(front: Arc<Front>, request: HttpRequest) -> Response {
    let permit = match place(&front, &request) {
        Ok(permit) => permit,
        Err(failure) => return failure.into_response(),
    };
    let applied = front.cluster.raft.applied();
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let Ok(uri) = request.path_and_query.parse::<Uri>() else {
        return Failure::invalid("the path is not understood").into_response();
    };
    if uri.path() == "/api/v1/events" {
        let caller = Caller::of(&request);
        if let Err(failure) =
            authorize::admit(&front.cluster, caller.as_ref(), Need::role(Role::Viewer)).await
        {
            return failure.into_response();
        }
        return match query::<Since>(&uri) {
            Ok(Since { after }) => {
                let follow = Follow {
                    front,
                    caller,
                    after,
                    applied,
                    _permit: permit,
                };
                Sse::new(events(follow)).keep_alive(keep_alive).into_response()
            }
            Err(failure) => failure.into_response(),
        };
    }
    // What can't be answered can't be watched either. Without a leader the first answer is waited for.
    let first = front.answer(request.clone()).await;
    if first.status != 200 && !is_leaderless(first.status) {
        return crate::response::unpacked(first);
    }
    let mut told = Told::default();
    let first = match told.news(&front.room, first).await {
        Ok(first) => first,
        Err(failure) => return failure.into_response(),
    };
    let watch = Watch {
        front,
        request,
        applied,
        first,
        told,
        ended: false,
        _permit: permit,
    };
    Sse::new(answers(watch)).keep_alive(keep_alive).into_response()
}

/// What a stream of events takes: it has no pages, and so no limit.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Since {
    #[serde(default)]
    after: u64,
}

struct Follow {
    front: Arc<Front>,
    caller: Option<Caller>,
    after: u64,
    applied: watch::Receiver<u64>,
    _permit: Place,
}

fn events(follow: Follow) -> impl Stream<Item = Result<Event, Infallible>> {
    let pages = stream::unfold(follow, |mut follow| async move {
        loop {
            follow.applied.borrow_and_update();
            match page(&follow).await {
                Ok(page) if page.is_empty() => {}
                Ok(page) => {
                    follow.after = page.last().map_or(follow.after, |event| event.seq);
                    return Some((page, follow));
                }
                Err(failure) => {
                    tracing::warn!(?failure, "a stream of events ends");
                    return None;
                }
            }
            let stopping = follow.front.cluster.stopping.clone();
            tokio::select! {
                changed = follow.applied.changed() => changed.ok()?,
                () = stopping.cancelled() => return None,
            }
        }
    });
    futures_util::StreamExt::flat_map(pages, |page| {
        stream::iter(page.into_iter().filter_map(|event| {
            // Text and numbers always can be written.
            let data = serde_json::to_string(&event).ok()?;
            Some(Ok(Event::default().id(event.seq.to_string()).data(data)))
        }))
    })
}

async fn page(follow: &Follow) -> Result<Vec<stor_api::objects::Event>, Failure> {
    // This controller answers by itself, each time anew: a token may have ended.
    authorize::admit(
        &follow.front.cluster,
        follow.caller.as_ref(),
        Need::role(Role::Viewer),
    )
    .await?;
    let mut look = follow.front.cluster.look_local().await?;
    let rows = load::events(look.rows(), follow.after, EVENTS).await?;
    Ok(rows.iter().map(status::event).collect())
}

struct Watch {
    front: Arc<Front>,
    request: HttpRequest,
    applied: watch::Receiver<u64>,
    first: Option<String>,
    told: Told,
    ended: bool,
    _permit: Place,
}

/// What a client was told last: not the answer itself, which may be large, and there are many who watch.
#[derive(Default)]
struct Told {
    digests: RandomState,
    last: Option<u64>,
    /// Of what is being sent.
    room: Option<OwnedSemaphorePermit>,
}

impl Told {
    /// The text of an answer that is another one than the last. An error while there is no room for it: it is still to be told then.
    async fn news(&mut self, room: &Room, answer: HttpResponse) -> Result<Option<String>, Failure> {
        let digest = Some(self.digests.hash_one(&answer.body));
        if answer.status != 200 || self.last == digest {
            return Ok(None);
        }
        // Who waited would hold it meanwhile.
        self.room = room.sent(answer.body.len(), Duration::ZERO).await?;
        self.last = digest;
        Ok(Some(text(answer.body)))
    }

    /// The next one is asked for only when all before it was taken.
    fn sent(&mut self) {
        self.room = None;
    }
}

/// Of JSON, as all answers are.
fn text(body: Vec<u8>) -> String {
    String::from_utf8(body).unwrap_or_default()
}

fn is_leaderless(status: u32) -> bool {
    matches!(status, 503 | 504)
}

fn answers(watch: Watch) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(watch, |mut watch| async move {
        if let Some(first) = watch.first.take() {
            return Some((Ok(Event::default().data(first)), watch));
        }
        watch.told.sent();
        if watch.ended {
            return None;
        }
        loop {
            watch.applied.borrow_and_update();
            let answer = watch.front.answer_in_turn(watch.request.clone()).await;
            // Without a leader there is no news; anything else that is no answer ends the stream.
            if answer.status != 200 && !is_leaderless(answer.status) {
                watch.ended = true;
                return Some((
                    Ok(Event::default().event("problem").data(text(answer.body))),
                    watch,
                ));
            }
            if let Ok(Some(news)) = watch.told.news(&watch.front.room, answer).await {
                return Some((Ok(Event::default().data(news)), watch));
            }
            let stopping = watch.front.cluster.stopping.clone();
            let ended = tokio::select! {
                changed = watch.applied.changed() => changed.is_err(),
                () = stopping.cancelled() => true,
                () = tokio::time::sleep(LOOK_AGAIN) => false,
            };
            if ended {
                return None;
            }
            tokio::time::sleep(GATHER).await;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::admission::tests::{answer, impatient};

    #[tokio::test]
    async fn many_who_watch_what_is_large_share_the_room_of_answers() {
        let (room, large) = (impatient(), 50 << 20);
        let mut all: Vec<Told> = (0..3).map(|_| Told::default()).collect();
        let mut told = Vec::new();
        for one in &mut all {
            told.push(
                one.news(&room, answer(large))
                    .await
                    .is_ok_and(|news| news.is_some()),
            );
        }
        assert_eq!(told, [true, true, false], "128 MiB is all there is");
        all[0].sent();
        let again = all[0].news(&room, answer(large)).await.unwrap();
        assert!(again.is_none(), "it knows it");
        let late = all[2].news(&room, answer(large)).await.unwrap();
        assert_eq!(late.map(|text| text.len()), Some(large));
    }
}
