//! How much clients of the API may have a controller hold for them, whatever they do: requests in work, bodies that come
//! slowly, answers that are taken slowly.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::response::Response;
use http_body::Body as _;
use stor_raft::HttpResponse;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::extract::MAX_BODY;
use crate::problem::Failure;
use crate::response::unpacked;

/// Requests handled at the same time; more wait their turn.
const AT_ONCE: usize = 512;
/// Bodies and answers up to this size need no room: connections are counted.
const SMALL: usize = 16 << 10;
/// Larger bodies that are received at the same time.
const BODIES: usize = 64;
/// For all of a body to come.
const BODY: Duration = Duration::from_secs(30);
/// KiB of larger answers that are being sent.
const ANSWERS: u32 = 128 << 10;
/// Longest wait for room.
const PATIENCE: Duration = Duration::from_secs(10);

/// See the module.
#[derive(Debug)]
pub(crate) struct Room {
    places: Semaphore,
    bodies: Semaphore,
    answers: Arc<Semaphore>,
    /// Longest wait for room.
    patience: Duration,
    /// For all of a body to come.
    body: Duration,
}

impl Default for Room {
    fn default() -> Self {
        Self {
            places: Semaphore::new(AT_ONCE),
            bodies: Semaphore::new(BODIES),
            answers: Arc::new(Semaphore::new(ANSWERS as usize)),
            patience: PATIENCE,
            body: BODY,
        }
    }
}

/// An answer that gives its room back once it is sent.
struct Sent {
    body: Vec<u8>,
    _room: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Sent {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

/// The controller does not get to it.
pub(crate) fn busy() -> Failure {
    Failure::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "busy",
        "this controller has as much to do as it takes",
    )
    .remedy("ask again, or ask another controller")
}

impl Room {
    /// All of a request's body, and its room: to be kept as long as the request is.
    pub(crate) async fn body(&self, body: Body) -> Result<(Bytes, Option<SemaphorePermit<'_>>), Failure> {
        let small = body.size_hint().upper().is_some_and(|size| size <= SMALL as u64);
        let room = if small {
            None
        } else {
            let room = timeout(self.patience, self.bodies.acquire()).await;
            // It is never closed.
            room.map_err(|_| busy())?.ok()
        };
        match timeout(self.body, axum::body::to_bytes(body, MAX_BODY)).await {
            Ok(Ok(body)) => Ok((body, room)),
            Ok(Err(_)) => Err(Failure::too_large()),
            Err(_) => Err(Failure::new(
                StatusCode::REQUEST_TIMEOUT,
                "too-slow",
                format!(
                    "the body of the request did not come within {} s",
                    self.body.as_secs()
                ),
            )),
        }
    }

    /// A place among the requests that are handled.
    pub(crate) async fn place(&self) -> Result<SemaphorePermit<'_>, Failure> {
        match timeout(self.patience, self.places.acquire()).await {
            Ok(Ok(place)) => Ok(place),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }

    /// What is sent to a client.
    pub(crate) async fn answer(&self, mut packed: HttpResponse) -> Result<Response, Failure> {
        let body = std::mem::take(&mut packed.body);
        let mut response = unpacked(packed);
        let Some(room) = self.sent(body.len(), self.patience).await? else {
            *response.body_mut() = Body::from(body);
            return Ok(response);
        };
        *response.body_mut() = Body::from(Bytes::from_owner(Sent { body, _room: room }));
        Ok(response)
    }

    /// Room for so many bytes that are being sent, to be kept until they are; little needs none. Waits for it no longer than that.
    pub(crate) async fn sent(
        &self,
        bytes: usize,
        patience: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        if bytes <= SMALL {
            return Ok(None);
        }
        let weight = u32::try_from(bytes >> 10).unwrap_or(ANSWERS).min(ANSWERS);
        let room = Arc::clone(&self.answers).acquire_many_owned(weight);
        match timeout(patience, room).await {
            Ok(Ok(room)) => Ok(Some(room)),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn impatient() -> Room {
        Room {
            patience: Duration::from_millis(1),
            body: Duration::from_millis(1),
            ..Room::default()
        }
    }

    pub(crate) fn answer(size: usize) -> HttpResponse {
        HttpResponse {
            status: 200,
            headers: Vec::new(),
            body: vec![b' '; size],
        }
    }

    #[tokio::test]
    async fn answers_that_nobody_takes_are_bounded() {
        let room = impatient();
        let half = (ANSWERS as usize / 2) << 10;
        let first = room.answer(answer(half)).await.unwrap();
        let second = room.answer(answer(half)).await.unwrap();
        assert!(room.answer(answer(SMALL + 1024)).await.is_err());
        assert!(room.answer(answer(SMALL)).await.is_ok());
        drop(first);
        assert!(room.answer(answer(half)).await.is_ok());
        drop(second);
    }

    #[tokio::test]
    async fn a_body_that_never_comes_is_given_up() {
        let room = impatient();
        let never = Body::from_stream(tokio_stream::pending::<std::io::Result<Bytes>>());
        let refused = room.body(never).await.unwrap_err();
        assert_eq!(refused.code(), "too-slow");
        let much = Body::from(vec![0; MAX_BODY + 1]);
        assert_eq!(room.body(much).await.unwrap_err().code(), "too-large");
    }
}
