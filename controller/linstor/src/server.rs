//! The HTTP entry point: authentication, limits and the health check.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use stor_rest::LeaderProxy;
use stor_rest::in_process::Api;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::ServiceExt as _;

use crate::api;
use crate::client::Client;
use crate::input::{Input, segments};
use crate::reply::{Code, Error, Reply, Result};

/// The LINSTOR release whose behaviour is imitated. Clients need three integers.
const LINSTOR_VERSION: &str = "1.33.2";
/// From 1.28, clients use routes for tokens and disks that do not exist here.
const REST_API_VERSION: &str = "1.27.0";
/// Maximum number of reads in progress on one controller. Each can hold a list of all volumes.
const MAX_READS: usize = 16;
/// Maximum number of changes in progress on one controller. Most of them wait for a node.
const MAX_CHANGES: usize = 256;
/// Time limit for getting one of those slots.
const SLOT_TIMEOUT: Duration = Duration::from_secs(30);

struct Server {
    native: Router,
    proxy: Arc<LeaderProxy>,
    reads: Semaphore,
    changes: Semaphore,
}

/// Adds LINSTOR's routes to the router that serves the native API.
pub fn add_to(native: Router, proxy: Arc<LeaderProxy>) -> Router {
    let server = Server {
        native: native.clone(),
        proxy,
        reads: Semaphore::new(MAX_READS),
        changes: Semaphore::new(MAX_CHANGES),
    };
    Router::new()
        .route("/health", get(health))
        .route("/v1", any(serve))
        .route("/v1/", any(serve))
        .route("/v1/{*rest}", any(serve))
        .with_state(Arc::new(server))
        .fallback_service(native)
}

/// Succeeds only where requests work, because clients choose their controller by it.
async fn health(State(server): State<Arc<Server>>) -> Response {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static("/readyz");
    let Ok(response) = server.native.clone().oneshot(request).await;
    response
}

async fn serve(State(server): State<Arc<Server>>, request: Request) -> Response {
    let proxy = Arc::clone(&server.proxy);
    let reply = if request.method() == Method::GET {
        handle(server, request).await
    } else {
        // A change continues if its client disconnects, so that it can undo its steps after a failure.
        let task = tokio::spawn(handle(server, request)).await;
        task.unwrap_or_else(|error| Err(Error::new(Code::Internal, error.to_string())))
    };
    let reply = reply.unwrap_or_else(Error::into_reply);
    let mut response = match proxy.json_response(reply.status, reply.body).await {
        Ok(response) => response,
        Err(problem) => {
            let Reply { status, body } = Error::from(problem).into_reply();
            (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
        }
    };
    if response.status() == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer realm=\"Linstor\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}

async fn handle(server: Arc<Server>, request: Request) -> Result<Reply> {
    let (parts, body) = request.into_parts();
    let path = segments(parts.uri.path());
    let path: Vec<&str> = path.iter().skip(1).map(String::as_str).collect();
    let is_read = parts.method == Method::GET;
    // The `linstor` command asks for the version without credentials before it logs in.
    if is_read && path == ["controller", "version"] {
        return Ok(version());
    }
    let api = Api::new(server.native.clone(), token(&parts.headers)?, &parts.extensions);
    let client = Client::authenticate(api).await?;
    let (body, _body_permit) = server.proxy.read_body(body).await?;
    let slots = if is_read { &server.reads } else { &server.changes };
    let _slot = timeout(SLOT_TIMEOUT, slots.acquire()).await.map_err(|_| {
        Error::new(Code::Busy, "the controller is overloaded")
            .remedy("retry later, or use another controller")
    })?;
    let input = Input::new(parts.uri.query().unwrap_or_default(), &body);
    let reply = api::route(&client, parts.method.as_str(), &path, &input).await;
    let reply = reply.map(|reply| reply.and(input.warnings()));
    // python-linstor reads every reply to a clone as an object, and crashes on an array. golinstor needs the array.
    let agent = parts.headers.get(header::USER_AGENT);
    let is_python = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"PythonLinstor/"));
    match path[..] {
        ["resource-definitions", _, "clone"] if is_python => Ok(reply.unwrap_or_else(Error::into_messages)),
        _ => reply,
    }
}

fn version() -> Reply {
    Reply::object(&json!({
        "version": LINSTOR_VERSION,
        "git_hash": concat!("stor-", env!("CARGO_PKG_VERSION")),
        "build_time": "1970-01-01T00:00:00+00:00",
        "rest_api_version": REST_API_VERSION,
    }))
}

/// Returns the API token of a request: its bearer token, or the password of its Basic authentication.
fn token(headers: &HeaderMap) -> Result<Option<String>> {
    let Some(authorization) = headers.get(header::AUTHORIZATION) else {
        // Any web page can make a browser send requests from a mapped network.
        let agent = headers.get(header::USER_AGENT).map(HeaderValue::as_bytes);
        if headers.contains_key(header::ORIGIN) || agent.is_some_and(|agent| agent.starts_with(b"Mozilla/")) {
            let error = Error::new(
                Code::Unauthenticated,
                "a request from a web browser needs an API token",
            );
            return Err(error.remedy("use Stor's web console at /ui"));
        }
        return Ok(None);
    };
    let credentials = authorization.to_str().ok().and_then(|text| text.split_once(' '));
    let token = credentials.and_then(|(scheme, value)| match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(value.trim().to_owned()),
        "basic" => {
            let pair = String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?;
            Some(pair.split_once(':')?.1.trim().to_owned())
        }
        _ => None,
    });
    let token = token.filter(|token| token.bytes().all(|byte| byte.is_ascii_graphic()));
    token.map(Some).ok_or_else(|| {
        Error::new(
            Code::Unauthenticated,
            "the Authorization header holds no API token",
        )
        .remedy("send a Stor API token as a bearer token, or as the password")
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn token_of(name: &'static str, value: &'static str) -> Option<Vec<String>> {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_static(value));
        token(&headers).ok().map(Vec::from_iter)
    }

    #[test]
    fn token_is_the_bearer_token_or_the_password() {
        assert_eq!(token_of("authorization", "Bearer a:b").unwrap(), ["a:b"]);
        assert_eq!(token_of("authorization", "basic dTphOmI=").unwrap(), ["a:b"]);
        for malformed in ["Bearer", "Basic !", "Basic dQ==", "Digest x"] {
            assert_eq!(token_of("authorization", malformed), None, "{malformed}");
        }
    }

    #[test]
    fn browser_is_not_authenticated_by_its_network() {
        assert_eq!(token_of("user-agent", "linstor-proxmox/8.3.0"), Some(Vec::new()));
        assert_eq!(token_of("user-agent", "Mozilla/5.0"), None);
        assert_eq!(token_of("origin", "http://example.com"), None);
    }
}
