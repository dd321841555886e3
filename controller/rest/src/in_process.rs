//! In-process calls to the REST API on behalf of a client, for the web console and the LINSTOR API.
//!
//! Each call passes authentication, authorization, the limits and the audit log like a request from the network.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::request::Builder;
use axum::http::{Extensions, Method, Request, StatusCode, header};
use axum::response::Response;
use serde::de::DeserializeOwned;
use stor_api::calls::Call;
use stor_api::objects::Page;
use stor_api::problem::Problem;
use stor_raft::{Header, HttpResponse};
use tokio::sync::SemaphorePermit;
use tower::ServiceExt as _;

use crate::auth::authenticate::{FromConsole, Peer};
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

/// Percent-encodes text for a path segment or a query value.
pub fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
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

    /// Reads one object. `path` is below `/api/v1`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.send(Call::to_path(Method::GET, path).returning()).await
    }

    /// Reads every page of a list. `path` may have a query.
    pub async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        self.list_as::<T, T>(path).await
    }

    /// Like [`Self::list`], but converts each page before it reads the next.
    pub async fn list_as<T: DeserializeOwned, U: From<T>>(&self, path: &str) -> Result<Vec<U>> {
        self.list_first::<T, U>(path, usize::MAX).await
    }

    /// Like [`Self::list_as`], but stops when it has `count` entries.
    pub async fn list_first<T: DeserializeOwned, U: From<T>>(
        &self,
        path: &str,
        count: usize,
    ) -> Result<Vec<U>> {
        let limit = count.clamp(1, 1000);
        let separator = if path.contains('?') { '&' } else { '?' };
        let (mut items, mut after) = (Vec::new(), String::new());
        for _ in 0..MAX_PAGES {
            let page: Page<T> = self
                .get(&format!("{path}{separator}limit={limit}&after={after}"))
                .await?;
            items.extend(page.items.into_iter().map(U::from));
            match page.next {
                Some(next) if items.len() < count => after = encode(&next),
                _ => return Ok(items),
            }
        }
        Err(problem(
            502,
            "the list has more than 200,000 entries; use storctl",
        ))
    }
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
