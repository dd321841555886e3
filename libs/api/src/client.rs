//! The client of the REST API, as `storctl` and the Kubernetes bridge use it.
//!
//! Takes the base URLs of several controllers; any of them answers everything. Promises:
//!
//! * A request that found no controller, or one that is between leaders (503, 504), goes to the next URL, until
//!   its deadline. Every request may be sent twice: creates are idempotent by name, and a delete whose first
//!   answer was lost takes "not found" for done.
//! * Each call ends within the timeout given at the start, with a typed [`Error`].
//!
//! Does not wait for what a request began (a volume's replicas, an engine): callers look again.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use reqwest::header::CONTENT_TYPE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::objects::Page;
use crate::problem::Problem;

mod download;
mod endpoint;
mod error;
mod events;
mod mutation;
mod node;
mod read;
mod write;

pub use crate::LOCAL_SOCKET;
pub use download::DownloadError;
pub use error::{Error, SetupError, Tried};
pub use events::EventStream;
pub use mutation::Wish;

use endpoint::{Access, Endpoint};

/// Where a controller listens when nothing else is said.
const DEFAULT_URL: &str = "https://127.0.0.1:3370";
/// Where its data is when nothing else is said.
const DEFAULT_DIR: &str = "/var/lib/stor/controller";

/// The controller on this machine: by its socket, for whoever may use that and shows no token.
pub fn default_url(has_token: bool) -> String {
    let socket = std::path::Path::new(DEFAULT_DIR).join(LOCAL_SOCKET);
    if !has_token && std::os::unix::net::UnixStream::connect(&socket).is_ok() {
        format!("unix:{}", socket.display())
    } else {
        DEFAULT_URL.to_owned()
    }
}

/// Rounds over all URLs before a call gives up, deadline or not.
const MAX_ROUNDS: u32 = 64;
/// Pause after the first fruitless round; doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// One that took the request and does not answer in this time is passed over too, where there is another.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest answer that is read.
const MAX_ANSWER: usize = 64 << 20;
/// Pages of one list; the server's pages hold at least a hundred objects.
const MAX_PAGES: usize = 100_000;

/// How to reach the cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// `https://HOST:PORT` of one or more controllers; `http://…` on the same machine, or where they take that;
    /// `unix:PATH` for the socket in a controller's directory, which needs no token.
    pub urls: Vec<String>,
    /// File with a token; it says, too, by what the controllers are known.
    pub token_file: Option<PathBuf>,
    /// File with certificates of authorities; for controllers behind a name or proxy of somebody else.
    pub ca_file: Option<PathBuf>,
    /// Each call ends within this time.
    pub timeout: Duration,
}

/// A client; cheap to clone.
#[derive(Clone)]
pub struct Client {
    urls: Vec<String>,
    /// One for each URL.
    endpoints: Vec<Endpoint>,
    timeout: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Not the endpoints: their headers hold the token.
        f.debug_struct("Client")
            .field("urls", &self.urls)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Which events, volumes or replicas a list is about. Empty fields do not narrow it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Filter {
    /// Of this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Of this volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Of volumes and snapshots: of this tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl Client {
    /// Reads the files and checks the URLs; sends nothing yet.
    pub fn new(options: &Options) -> Result<Self, SetupError> {
        let access = Access::new(options)?;
        let mut client = Self {
            urls: Vec::new(),
            endpoints: Vec::new(),
            timeout: options.timeout,
        };
        for given in options.urls.iter().flat_map(|url| endpoint::candidates(url)) {
            let (url, endpoint) = access.to(&given)?;
            client.urls.push(url);
            client.endpoints.push(endpoint);
        }
        if client.urls.is_empty() {
            return Err(SetupError::NoUrl);
        }
        Ok(client)
    }

    /// The same client with another time limit for each call.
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

    fn each(&self) -> impl Iterator<Item = (&String, &Endpoint)> {
        self.urls.iter().zip(&self.endpoints)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let answer = self.call(&reqwest::Method::GET, path, None).await?;
        answer.read(path)
    }

    async fn list<T: DeserializeOwned>(&self, path: &str, filter: &Filter) -> Result<Vec<T>, Error> {
        let mut query = String::new();
        for (key, value) in [
            ("node", &filter.node),
            ("volume", &filter.volume),
            ("tenant", &filter.tenant),
        ] {
            if let Some(value) = value {
                query = format!("{query}&{key}={}", mutation::segment(value));
            }
        }
        let mut items = Vec::new();
        let mut after = String::new();
        for _ in 0..MAX_PAGES {
            let separator = if query.is_empty() && after.is_empty() {
                ""
            } else {
                "?"
            };
            let rest = format!("{query}{after}");
            let page: Page<T> = self
                .get(&format!("{path}{separator}{}", rest.trim_start_matches('&')))
                .await?;
            items.extend(page.items);
            match page.next {
                Some(next) => after = format!("&after={}", mutation::segment(&next)),
                None => return Ok(items),
            }
        }
        Err(Error::Endless {
            path: path.to_owned(),
        })
    }

    async fn send<T: DeserializeOwned>(&self, wish: &Wish<'_>, dry_run: bool) -> Result<T, Error> {
        let request = wish.request(dry_run);
        let answer = self.call(&request.method, &request.path, request.body).await?;
        answer.read(&request.path)
    }

    async fn send_unit(&self, wish: &Wish<'_>) -> Result<Answer, Error> {
        let request = wish.request(false);
        self.call(&request.method, &request.path, request.body).await
    }

    async fn send_delete(&self, wish: &Wish<'_>) -> Result<(), Error> {
        match self.send_unit(wish).await {
            // An earlier attempt of this very call may have done it.
            Err(Error::NotFound { retried: true, .. }) => Ok(()),
            other => other.map(|_| ()),
        }
    }

    /// One request, sent until somebody answers it. Cancel-safe: what was sent may have been done, and may be
    /// asked for again.
    async fn call(
        &self,
        method: &reqwest::Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Answer, Error> {
        let deadline = Instant::now() + self.timeout;
        let mut tried: Vec<Tried> = Vec::new();
        let mut ambiguous = false;
        let mut pause = FIRST_PAUSE;
        for _ in 0..MAX_ROUNDS {
            let mut round: Vec<Tried> = Vec::new();
            for (url, endpoint) in self.each() {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    let last = if round.is_empty() { tried } else { round };
                    return Err(Error::ended(path, self.timeout, last));
                }
                let limit = if self.urls.len() > 1 {
                    left.min(ATTEMPT_TIMEOUT)
                } else {
                    left
                };
                match Self::attempt(endpoint, method, path, body.clone(), limit).await {
                    Ok(answer) if matches!(answer.status, 503 | 504) => {
                        // 504: it was passed on, and what became of it is not known.
                        ambiguous |= answer.status == 504;
                        round.push(Tried::busy(url, &answer));
                    }
                    Ok(answer) => return answer.check(ambiguous),
                    Err(Failure { error, sent }) => {
                        ambiguous |= sent;
                        round.push(Tried::failed(url, &error));
                    }
                }
            }
            tried = round;
            let left = deadline.saturating_duration_since(Instant::now());
            let after = self.timeout.saturating_sub(left);
            if tried.iter().all(|t| t.refused) && after >= REFUSED_FOR {
                return Err(Error::ended(path, after, tried));
            }
            tokio::time::sleep(pause.min(left)).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        Err(Error::ended(path, self.timeout, tried))
    }

    async fn attempt(
        endpoint: &Endpoint,
        method: &reqwest::Method,
        path: &str,
        body: Option<Vec<u8>>,
        limit: Duration,
    ) -> Result<Answer, Failure> {
        let mut request = endpoint.request(method.clone(), path).timeout(limit);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body);
        }
        let mut response = request.send().await.map_err(Failure::from)?;
        let status = response.status().as_u16();
        let mut content = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(Failure::from)? {
            if content.len() + chunk.len() > MAX_ANSWER {
                return Ok(Answer {
                    status: 502,
                    content: b"the answer is too long".to_vec(),
                });
            }
            content.extend_from_slice(&chunk);
        }
        Ok(Answer { status, content })
    }
}

/// When every URL refuses connections, or says that there is no quorum, for this long, nobody is there; waiting for the deadline says no more.
/// Long enough for a controller that is just being restarted.
const REFUSED_FOR: Duration = Duration::from_secs(2);

struct Answer {
    status: u16,
    content: Vec<u8>,
}

impl Answer {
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
            title: format!("the server answered {}", self.status),
            detail: String::from_utf8_lossy(&self.content).chars().take(400).collect(),
            remedy: "check that the URL is that of a Stor controller".to_owned(),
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

/// An attempt without an answer.
struct Failure {
    error: reqwest::Error,
    /// The request may have arrived.
    sent: bool,
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        Self {
            sent: !error.is_connect() && !error.is_builder(),
            error,
        }
    }
}

#[cfg(test)]
mod tests;
