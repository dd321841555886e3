//! In-process calls to the REST API on behalf of a client, for the web console and the LINSTOR API.
//!
//! Each call passes authentication, authorization, the limits and the audit log like a request from the network.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::request::Builder;
use axum::http::{Extensions, Request, StatusCode, header};
use axum::response::Response;
use stor_api::calls::Call;
use stor_api::objects::Page;
use stor_api::problem::Problem;
use stor_raft::{Header, HttpResponse};
use tokio::sync::SemaphorePermit;
use tower::ServiceExt as _;

use crate::auth::authenticate::{FromConsole, Peer};
use crate::handlers::OPERATIONS;
use crate::problem::Failure;
use crate::server::leader_proxy::LeaderProxy;

/// Larger than any response of the API.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of pages in one list, of 1,000 objects each.
const MAX_PAGES: usize = 200;

/// The result of an API call. Failures of the caller itself have the same form as those of the API.
pub type Result<T> = std::result::Result<T, Box<Problem>>;

/// Builds a failure that does not come from the API.
pub fn problem(status: u16, title: impl Into<String>) -> Box<Problem> {
    Box::new(Problem {
        kind: "about:blank".to_owned(),
        status,
        title: title.into(),
        detail: String::new(),
        remedy: String::new(),
        placement: Vec::new(),
    })
}

/// Marks a request that may be authenticated by its source network if it has no token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AllowSourceNetwork;

/// A client of the API inside the controller's process.
#[derive(Clone)]
pub struct Api {
    router: Router,
    token: Option<String>,
    /// The address of the real client, for the limits and the audit log.
    peer: Option<Peer>,
    is_console: bool,
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Api")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl Api {
    /// Creates a client of `router` that acts for the sender of the request with the given extensions. Without a
    /// token, the sender must use the local socket, or be in a network that is mapped to a token.
    pub fn new(router: Router, token: Option<String>, extensions: &Extensions) -> Self {
        let peer = extensions.get().copied();
        Self {
            router,
            token,
            peer,
            is_console: false,
        }
    }

    /// Like [`Self::new`], for the web console. `secret` may be that of one of its sessions.
    pub fn of_console(router: Router, secret: String, extensions: &Extensions) -> Self {
        Self {
            is_console: true,
            ..Self::new(router, Some(secret), extensions)
        }
    }

    /// The client's token. Empty if it has none.
    pub fn token(&self) -> &str {
        self.token.as_deref().unwrap_or_default()
    }

    /// Sends a call.
    pub async fn send<R>(&self, mut call: Call<R>) -> Result<R> {
        let mut request = Request::builder().method(&call.method).uri(&call.path);
        for (name, value) in call.headers() {
            request = request.header(*name, value);
        }
        let response = self.exchange(request, call.body.take()).await?;
        call.decode(&response)
            .map_err(|error| problem(502, format!("cannot decode the API's response: {error}")))
    }

    /// Sends a call that fails with status 412 unless the object still has the given revision.
    pub async fn send_if<R>(&self, revision: u64, call: Call<R>) -> Result<R> {
        self.send(call.if_revision(revision)).await
    }

    /// Returns the body of a successful response.
    async fn exchange(&self, mut request: Builder, body: Option<Vec<u8>>) -> Result<Bytes> {
        request = match &self.token {
            Some(token) => request.header(header::AUTHORIZATION, format!("Bearer {token}")),
            None => request.extension(AllowSourceNetwork),
        };
        if self.is_console {
            request = request.extension(FromConsole);
        }
        if let Some(peer) = self.peer {
            request = request.extension(peer);
        }
        let request = request
            .body(body.map_or_else(Body::empty, Body::from))
            .map_err(|error| problem(400, format!("invalid request: {error}")))?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        let status = response.status();
        let bytes = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
        let bytes =
            bytes.map_err(|error| problem(502, format!("cannot read the API's response: {error}")))?;
        if status.is_success() {
            return Ok(bytes);
        }
        Err(serde_json::from_slice(&bytes).unwrap_or_else(|_| problem(status.as_u16(), status.to_string())))
    }

    /// Reads every page of a list.
    pub async fn list<T>(&self, list: Call<Page<T>>) -> Result<Vec<T>> {
        self.list_first(list, usize::MAX).await
    }

    /// Like [`Self::list`], but converts each page before it reads the next, and stops when it has `count` entries.
    pub async fn list_first<T, U: From<T>>(&self, list: Call<Page<T>>, count: usize) -> Result<Vec<U>> {
        let list = list.limit(count.clamp(1, 1000));
        let items = list.collect("", count, MAX_PAGES, |page| self.send(page)).await?;
        items.ok_or_else(|| problem(502, "the list has more than 200,000 entries; use storctl"))
    }
}

/// The call to the operation with this ID, without a body. `fill` gets each variable of its path, such as `{volume}`.
pub fn operation(id: &str, mut fill: impl FnMut(&str) -> String) -> Result<Call<()>> {
    let operation = OPERATIONS.iter().find(|one| one.id == id);
    let operation = operation.ok_or_else(|| problem(500, format!("the API has no operation {id}")))?;
    let segments = operation.path.trim_start_matches("/api/v1/").split('/');
    let filled: Vec<_> = segments
        .map(|text| {
            if text.starts_with('{') {
                fill(text)
            } else {
                text.to_owned()
            }
        })
        .collect();
    let segments: Vec<_> = filled.iter().map(String::as_str).collect();
    Ok(Call::new(operation.method.clone(), &segments))
}

/// The API's memory limits, for requests that another protocol serves on the same port.
impl LeaderProxy {
    /// Reads a request body. The caller must keep the permit until the request is finished.
    pub async fn read_body(&self, body: Body) -> Result<(Bytes, Option<SemaphorePermit<'_>>)> {
        self.admission.read_body(body).await.map_err(boxed)
    }

    /// Builds a JSON response that counts towards the buffered responses until it is sent.
    pub async fn json_response(&self, status: StatusCode, body: Vec<u8>) -> Result<Response> {
        let content_type = Header {
            name: header::CONTENT_TYPE.to_string(),
            value: b"application/json".to_vec(),
        };
        let response = HttpResponse {
            status: status.as_u16().into(),
            headers: vec![content_type],
            body,
        };
        self.admission.admit_response(response).await.map_err(boxed)
    }
}

fn boxed(failure: Failure) -> Box<Problem> {
    Box::new(failure.into_problem())
}
