//! Admission control. Limits the memory that API clients can tie up in a controller with concurrent requests,
//! slowly sent request bodies and slowly read responses.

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

/// Maximum number of requests that are handled concurrently. Further requests wait.
const MAX_CONCURRENT_REQUESTS: usize = 512;
/// Bodies and responses up to this size need no permit, because the connection limit already bounds their
/// memory.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// Maximum number of large request bodies that are buffered at the same time.
const MAX_LARGE_BODIES: usize = 64;
/// Time limit for receiving a complete request body.
const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum total size of the large responses that are being sent, in KiB.
const MAX_RESPONSE_KIB: u32 = 128 << 10;
/// Time limit for acquiring a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Semaphores that limit concurrent requests, large request bodies and buffered response bytes.
#[derive(Debug)]
pub(crate) struct AdmissionControl {
    requests: Semaphore,
    bodies: Semaphore,
    responses: Arc<Semaphore>,
    /// Time limit for acquiring a permit.
    permit_timeout: Duration,
    /// Time limit for receiving a complete request body.
    body_timeout: Duration,
}

impl Default for AdmissionControl {
    fn default() -> Self {
        Self {
            requests: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            bodies: Semaphore::new(MAX_LARGE_BODIES),
            responses: Arc::new(Semaphore::new(MAX_RESPONSE_KIB as usize)),
            permit_timeout: PERMIT_TIMEOUT,
            body_timeout: REQUEST_BODY_TIMEOUT,
        }
    }
}

/// A response body that releases its permit once it has been sent.
struct ResponseBody {
    body: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

/// Returns the 503 error of an overloaded controller.
pub(crate) fn busy() -> Failure {
    Failure::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "busy",
        "the controller is overloaded",
    )
    .remedy("retry later, or use another controller")
}

impl AdmissionControl {
    /// Reads a complete request body. A large body comes with a permit, which the caller must keep until the
    /// request is finished.
    pub(crate) async fn read_body(
        &self,
        body: Body,
    ) -> Result<(Bytes, Option<SemaphorePermit<'_>>), Failure> {
        let small = body
            .size_hint()
            .upper()
            .is_some_and(|size| size <= SMALL_BODY_BYTES as u64);
        let permit = if small {
            None
        } else {
            let permit = timeout(self.permit_timeout, self.bodies.acquire()).await;
            // The semaphore is never closed.
            permit.map_err(|_| busy())?.ok()
        };
        match timeout(self.body_timeout, axum::body::to_bytes(body, MAX_BODY)).await {
            Ok(Ok(body)) => Ok((body, permit)),
            Ok(Err(_)) => Err(Failure::too_large()),
            Err(_) => Err(Failure::new(
                StatusCode::REQUEST_TIMEOUT,
                "too-slow",
                format!(
                    "the request body was not received within {} s",
                    self.body_timeout.as_secs()
                ),
            )),
        }
    }

    /// Acquires a permit to handle one request.
    pub(crate) async fn admit_request(&self) -> Result<SemaphorePermit<'_>, Failure> {
        match timeout(self.permit_timeout, self.requests.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }

    /// Converts a packed response for the client. A large body holds a permit until it has been sent.
    pub(crate) async fn admit_response(&self, mut packed: HttpResponse) -> Result<Response, Failure> {
        let body = std::mem::take(&mut packed.body);
        let mut response = unpacked(packed);
        let Some(permit) = self.reserve_response(body.len(), self.permit_timeout).await? else {
            *response.body_mut() = Body::from(body);
            return Ok(response);
        };
        *response.body_mut() = Body::from(Bytes::from_owner(ResponseBody {
            body,
            _permit: permit,
        }));
        Ok(response)
    }

    /// Reserves `bytes` of the response budget, waiting at most `max_wait`. The caller must keep the permit
    /// until the bytes are sent. A small response needs no permit.
    pub(crate) async fn reserve_response(
        &self,
        bytes: usize,
        max_wait: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        if bytes <= SMALL_BODY_BYTES {
            return Ok(None);
        }
        let weight = u32::try_from(bytes >> 10)
            .unwrap_or(MAX_RESPONSE_KIB)
            .min(MAX_RESPONSE_KIB);
        let permit = Arc::clone(&self.responses).acquire_many_owned(weight);
        match timeout(max_wait, permit).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn with_short_timeouts() -> AdmissionControl {
        AdmissionControl {
            permit_timeout: Duration::from_millis(1),
            body_timeout: Duration::from_millis(1),
            ..AdmissionControl::default()
        }
    }

    pub(crate) fn response_of_size(size: usize) -> HttpResponse {
        HttpResponse {
            status: 200,
            headers: Vec::new(),
            body: vec![b' '; size],
        }
    }

    #[tokio::test]
    async fn unsent_responses_are_limited_in_total_size() {
        let admission = with_short_timeouts();
        let half = (MAX_RESPONSE_KIB as usize / 2) << 10;
        let first = admission.admit_response(response_of_size(half)).await.unwrap();
        let second = admission.admit_response(response_of_size(half)).await.unwrap();
        assert!(
            admission
                .admit_response(response_of_size(SMALL_BODY_BYTES + 1024))
                .await
                .is_err()
        );
        assert!(
            admission
                .admit_response(response_of_size(SMALL_BODY_BYTES))
                .await
                .is_ok()
        );
        drop(first);
        assert!(admission.admit_response(response_of_size(half)).await.is_ok());
        drop(second);
    }

    #[tokio::test]
    async fn stalled_or_oversized_request_body_is_rejected() {
        let admission = with_short_timeouts();
        let never = Body::from_stream(tokio_stream::pending::<std::io::Result<Bytes>>());
        let error = admission.read_body(never).await.unwrap_err();
        assert_eq!(error.code(), "too-slow");
        let oversized = Body::from(vec![0; MAX_BODY + 1]);
        assert_eq!(
            admission.read_body(oversized).await.unwrap_err().code(),
            "too-large"
        );
    }
}
