//! REST API client, used by `storctl` and the CSI driver.
//!
//! The client takes the base URLs of several controllers. Any controller can handle any request.
//!
//! Guarantees:
//!
//! * If a controller is unreachable or has no leader (503, 504), the request is retried on the next URL until
//!   its deadline. Every request is safe to send twice: creates are idempotent by name, and a delete whose
//!   first response was lost treats "not found" as success.
//! * Each call returns within the configured timeout. Failures are reported as a typed [`Error`].
//!
//! Non-goals: waiting for the work that a request starts, such as creating replicas or starting an engine.
//! The crate `stor-client` does that.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use reqwest::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;

use crate::calls::Call;
use crate::objects::{NewToken, TokenSpec};
use crate::problem::Problem;

mod download;
mod endpoint;
mod error;
mod events;
mod read;
mod transfer;

pub use crate::LOCAL_SOCKET;
pub use crate::calls::BackupRef;
pub use crate::reads::Filter;
pub use download::DownloadError;
pub use error::{Error, SetupError, Tried};
pub use events::EventStream;

use endpoint::{Endpoint, EndpointConfig};

/// Default URL of the controller.
const DEFAULT_URL: &str = "https://127.0.0.1:3370";
/// Default data directory of the controller.
const DEFAULT_DIR: &str = "/var/lib/stor/controller";

/// Returns the URL of the controller on this machine: its unix socket if the caller has no token and can
/// connect to the socket, otherwise the default HTTPS address.
pub fn default_url(has_token: bool) -> String {
    let socket = std::path::Path::new(DEFAULT_DIR).join(LOCAL_SOCKET);
    if !has_token && std::os::unix::net::UnixStream::connect(&socket).is_ok() {
        format!("unix:{}", socket.display())
    } else {
        DEFAULT_URL.to_owned()
    }
}

/// Maximum number of rounds over all URLs in one call, even if the deadline has not passed.
const MAX_ROUNDS: u32 = 64;
/// Delay after the first failed round. It doubles after each round, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout for one attempt when there are several URLs. After it, the client tries the next controller.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Connection settings of a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Base URLs of one or more controllers: `https://HOST:PORT`; `http://…` for the local machine, or for
    /// controllers that accept plaintext; or `unix:PATH` for the socket in a controller's directory, which
    /// needs no token.
    pub urls: Vec<String>,
    /// File with an API token. The token also contains the CA fingerprint used to verify the controllers.
    pub token_file: Option<PathBuf>,
    /// File with CA certificates, for a proxy or a controller's own certificate. With neither this file nor a
    /// token, the client trusts the system's roots.
    pub ca_file: Option<PathBuf>,
    /// Timeout for each call, including retries.
    pub timeout: Duration,
}

/// A REST API client. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    urls: Vec<String>,
    /// One endpoint for each URL, in the same order.
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that responded last.
    last_responder: Arc<AtomicUsize>,
    has_repeated: Arc<AtomicBool>,
    timeout: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the endpoints: their headers contain the token.
        f.debug_struct("Client")
            .field("urls", &self.urls)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Reads the token and CA files and validates the URLs. Does not connect.
    pub fn new(options: &Options) -> Result<Self, SetupError> {
        let token = options
            .token_file
            .as_deref()
            .map(endpoint::read_token)
            .transpose()?;
        Self::build(options, token.as_ref())
    }

    /// Like [`Self::new`], with a token that is not in a file. [`Options::token_file`] is ignored.
    pub fn with_token(options: &Options, token: &stor_pki::AccessToken) -> Result<Self, SetupError> {
        Self::build(options, Some(token))
    }

    fn build(options: &Options, token: Option<&stor_pki::AccessToken>) -> Result<Self, SetupError> {
        let access = EndpointConfig::new(options, token)?;
        let mut client = Self {
            urls: Vec::new(),
            endpoints: Vec::new(),
            last_responder: Arc::default(),
            has_repeated: Arc::default(),
            timeout: options.timeout,
        };
        for raw_url in options.urls.iter().flat_map(|url| endpoint::candidates(url)) {
            let (url, endpoint) = access.endpoint(&raw_url)?;
            client.urls.push(url);
            client.endpoints.push(endpoint);
        }
        if client.urls.is_empty() {
            return Err(SetupError::NoUrl);
        }
        Ok(client)
    }

    /// Returns a clone of the client with a different timeout for each call.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// The base URLs, in the order in which they are tried.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Returns one client for each URL, for requests that each controller answers differently.
    pub fn per_url(&self) -> Vec<Self> {
        let single = |(url, endpoint): (&String, &Endpoint)| Self {
            urls: vec![url.clone()],
            endpoints: vec![endpoint.clone()],
            last_responder: Arc::default(),
            has_repeated: Arc::default(),
            timeout: self.timeout,
        };
        self.urls_and_endpoints().map(single).collect()
    }

    async fn get_text(&self, path: &str) -> Result<String, Error> {
        let response = self.call(&reqwest::Method::GET, path, None).await?;
        Ok(String::from_utf8_lossy(&response.content).into_owned())
    }

    fn urls_and_endpoints(&self) -> impl Iterator<Item = (&String, &Endpoint)> + Clone {
        self.urls.iter().zip(&self.endpoints)
    }

    /// Creates a link that logs a browser in to the web console once, with this client's token. It is valid for an
    /// hour, on the controller that issued it.
    pub async fn console_link(&self) -> Result<String, Error> {
        #[derive(serde::Deserialize)]
        struct Link {
            url: String,
        }
        let path = "/ui/link";
        let link: Link = self.call(&reqwest::Method::POST, path, None).await?.read(path)?;
        Ok(link.url)
    }

    /// Creates an API token. A request without a nonce gets one, so that a retry after a lost response returns the
    /// same token.
    pub async fn create_token(&self, spec: &TokenSpec) -> Result<NewToken, Error> {
        let mut spec = spec.clone();
        if spec.nonce.is_none() {
            spec.nonce = stor_pki::nonce().ok();
        }
        self.send(crate::calls::create_token(&spec)).await
    }

    /// Whether a request was sent again after an attempt whose outcome is unknown. A refusal may then be caused by that
    /// attempt.
    pub fn has_repeated_a_request(&self) -> bool {
        self.has_repeated.load(Ordering::Relaxed)
    }

    /// Sends a call from [`crate::calls`]. Cancel-safe: every call is safe to repeat.
    pub async fn send<R>(&self, mut call: Call<R>) -> Result<R, Error> {
        let body = call.body.take().map(|body| ("application/json", body));
        match self
            .call_from(0, &call.method, &call.path, body, call.headers())
            .await
        {
            Ok(response) => call.decode(&response.content).map_err(|source| Error::Answer {
                path: call.path,
                source,
            }),
            // An earlier attempt may have deleted the object. That is a success unless the caller needs a response.
            Err(error @ Error::NotFound { retried: true, .. }) if call.method == reqwest::Method::DELETE => {
                call.decode(&[]).map_err(|_| error)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends one request and retries until a controller responds. Cancel-safe: a request that was sent may
    /// have been applied, and is safe to repeat.
    async fn call(
        &self,
        method: &reqwest::Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Response, Error> {
        self.call_from(0, method, path, body.map(|body| ("application/json", body)), &[])
            .await
    }

    /// Like [`Self::call`], beginning with the URL at index `first`. The body comes with its content type.
    async fn call_from(
        &self,
        first: usize,
        method: &reqwest::Method,
        path: &str,
        body: Option<(&'static str, Vec<u8>)>,
        headers: &[(&'static str, String)],
    ) -> Result<Response, Error> {
        let deadline = Instant::now() + self.timeout;
        let mut tried: Vec<Tried> = Vec::new();
        let mut ambiguous = false;
        let mut backoff = INITIAL_BACKOFF;
        for _ in 0..MAX_ROUNDS {
            let mut round: Vec<Tried> = Vec::new();
            let endpoints = self.urls_and_endpoints().enumerate().cycle().skip(first);
            for (index, (url, endpoint)) in endpoints.take(self.urls.len()) {
                let remaining = deadline.saturating_duration_since(Instant::now());
                if remaining.is_zero() {
                    let last = if round.is_empty() { tried } else { round };
                    return Err(Error::from_attempts(path, self.timeout, last));
                }
                let attempt_timeout = if self.urls.len() > 1 {
                    remaining.min(ATTEMPT_TIMEOUT)
                } else {
                    remaining
                };
                match Self::attempt(endpoint, method, path, body.clone(), headers, attempt_timeout).await {
                    Ok(response) if matches!(response.status, 503 | 504) => {
                        // 504: the request was forwarded and its outcome is unknown.
                        ambiguous |= response.status == 504;
                        round.push(Tried::busy(url, &response));
                    }
                    Ok(response) => {
                        self.last_responder.store(index, Ordering::Relaxed);
                        self.has_repeated.fetch_or(ambiguous, Ordering::Relaxed);
                        return response.check(ambiguous);
                    }
                    Err(AttemptError { error, sent }) => {
                        ambiguous |= sent;
                        round.push(Tried::failed(url, &error));
                    }
                }
            }
            tried = round;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let after = self.timeout.saturating_sub(remaining);
            if tried.iter().all(|t| t.unavailable) && after >= FAIL_FAST_AFTER {
                return Err(Error::from_attempts(path, after, tried));
            }
            tokio::time::sleep(backoff.min(remaining)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
        Err(Error::from_attempts(path, self.timeout, tried))
    }

    async fn attempt(
        endpoint: &Endpoint,
        method: &reqwest::Method,
        path: &str,
        body: Option<(&'static str, Vec<u8>)>,
        headers: &[(&'static str, String)],
        timeout: Duration,
    ) -> Result<Response, AttemptError> {
        let mut request = endpoint.request(method.clone(), path).timeout(timeout);
        if let Some((content_type, body)) = body {
            request = request.header(CONTENT_TYPE, content_type).body(body);
        }
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let mut response = request.send().await.map_err(AttemptError::from)?;
        let status = response.status().as_u16();
        let mut content = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(AttemptError::from)? {
            if content.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Ok(Response {
                    status: 502,
                    content: b"the response is too large".to_vec(),
                });
            }
            content.extend_from_slice(&chunk);
        }
        Ok(Response { status, content })
    }
}

/// A call fails before its deadline if, after this time, every URL refuses connections or reports that there
/// is no quorum. The time is long enough for a controller to restart.
const FAIL_FAST_AFTER: Duration = Duration::from_secs(2);

struct Response {
    status: u16,
    content: Vec<u8>,
}

impl Response {
    fn check(self, retried: bool) -> Result<Self, Error> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        Err(Error::from_problem(self.problem(), retried))
    }

    fn problem(&self) -> Problem {
        serde_json::from_slice(&self.content).unwrap_or_else(|_| Problem {
            kind: "urn:stor:problem:unknown".to_owned(),
            status: self.status,
            title: format!("the server returned HTTP status {}", self.status),
            detail: String::from_utf8_lossy(&self.content).chars().take(400).collect(),
            remedy: "check that the URL points to a Stor controller".to_owned(),
            placement: Vec::new(),
        })
    }

    fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        serde_json::from_slice(&self.content).map_err(|source| Error::Answer {
            path: path.to_owned(),
            source,
        })
    }
}

/// An attempt that received no response.
struct AttemptError {
    error: reqwest::Error,
    /// Whether the request may have reached the server.
    sent: bool,
}

impl From<reqwest::Error> for AttemptError {
    fn from(error: reqwest::Error) -> Self {
        Self {
            sent: !error.is_connect() && !error.is_builder(),
            error,
        }
    }
}

#[cfg(test)]
mod tests;
