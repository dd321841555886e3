//! In-process calls to the REST API on behalf of one user.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{Extensions, Method, Request, header};
use serde::de::DeserializeOwned;
use serde_json::Value;
use stor_api::objects::{Identity, Page};
use stor_api::problem::Problem;
use tower::ServiceExt as _;

/// Larger than any response of the API.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of pages in one list, of 1,000 objects each.
const MAX_PAGES: usize = 200;

/// The result of an API call. Failures of the console itself have the same form as those of the API.
pub(crate) type Result<T> = std::result::Result<T, Box<Problem>>;

#[expect(clippy::unnecessary_box_returns, reason = "it is the error of `Result`")]
pub(crate) fn problem(status: u16, title: impl Into<String>) -> Box<Problem> {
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
pub(crate) fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) router: Router,
    pub(crate) token: String,
    /// Those of the browser's request. They carry its address, for the limits and the audit log.
    pub(crate) extensions: Extensions,
}

impl Api {
    /// Sends a request to `path` below `/api/v1`, and returns the body of a successful response.
    pub(crate) async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Bytes> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/api/v1{path}"))
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .body(body.map_or_else(Body::empty, |body| body.to_string().into()))
            .map_err(|error| problem(400, format!("invalid request: {error}")))?;
        stor_rest::copy_connection(&self.extensions, request.extensions_mut());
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

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        decode(&self.call(Method::GET, path, None).await?)
    }

    /// Verifies the token, and returns what it may do.
    pub(crate) async fn identity(&self) -> Result<Identity> {
        self.get("/own-token")
            .await
            .map_err(|failure| match failure.status {
                404 => problem(
                    503,
                    "the leading controller runs a release without the console; finish the upgrade",
                ),
                _ => failure,
            })
    }

    /// Reads every page of a list. `path` may have a query.
    pub(crate) async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        self.list_as::<T, T>(path).await
    }

    /// Like [`Self::list`], but converts each page before it reads the next.
    pub(crate) async fn list_as<T: DeserializeOwned, U: From<T>>(&self, path: &str) -> Result<Vec<U>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let (mut items, mut after) = (Vec::new(), String::new());
        for _ in 0..MAX_PAGES {
            let page: Page<T> = self
                .get(&format!("{path}{separator}limit=1000&after={after}"))
                .await?;
            items.extend(page.items.into_iter().map(U::from));
            match page.next {
                Some(next) => after = encode(&next),
                None => return Ok(items),
            }
        }
        Err(problem(
            502,
            "the list has more than 200,000 entries; use storctl",
        ))
    }
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes)
        .map_err(|error| problem(502, format!("cannot decode the API's response: {error}")))
}
