//! Authentication of API requests.
//!
//! The controller that receives a request identifies the [`Caller`] by the local socket or by an API token
//! ([`super::token_cache`]), and forwards that identity to the leader with the request.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use stor_pki::AccessToken;
use stor_raft::{Header, HttpRequest};

use crate::problem::Failure;

/// Header that carries the caller between controllers. A header of this name from a client is dropped.
const CALLER_HEADER: &str = "x-stor-caller";

/// The client side of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Peer {
    /// Root or the user that runs this controller, connected through the local socket.
    Local,
    /// A TCP client that may send tokens: it uses TLS, runs on this machine, or plain HTTP is allowed.
    Remote(IpAddr),
    /// A client on another machine that uses plain HTTP although that is not allowed.
    Plain(IpAddr),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Principal {
    /// A local administrator ([`Peer::Local`]) of the named controller.
    Local(String),
    /// The named controller, sending a request on its own behalf.
    Controller(String),
    /// The id of an API token whose secret was verified.
    Token(String),
}

/// The authenticated sender of a request, and its origin.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    #[serde(rename = "who")]
    pub(super) principal: Principal,
    pub(super) origin: String,
}

impl Caller {
    /// Returns the caller for a request that a controller sends on its own behalf.
    pub(crate) fn controller(name: &str) -> Self {
        Self {
            principal: Principal::Controller(name.to_owned()),
            origin: name.to_owned(),
        }
    }

    /// Returns the key under which per-client limits count this caller.
    pub(crate) fn client_key(&self) -> String {
        match &self.principal {
            Principal::Local(name) | Principal::Controller(name) | Principal::Token(name) => name.to_owned(),
        }
    }

    /// Encodes the caller as a header for forwarding to the leader.
    pub(crate) fn header(&self) -> Header {
        Header {
            name: CALLER_HEADER.to_owned(),
            // Serializing strings cannot fail.
            value: serde_json::to_vec(self).unwrap_or_default(),
        }
    }

    /// Decodes the caller from a request that a controller has authenticated.
    pub(crate) fn of(request: &HttpRequest) -> Option<Self> {
        let header = request
            .headers
            .iter()
            .find(|header| header.name == CALLER_HEADER)?;
        serde_json::from_slice(&header.value).ok()
    }

    pub(super) fn of_headers(headers: &HeaderMap) -> Option<Self> {
        serde_json::from_slice(headers.get(CALLER_HEADER)?.as_bytes()).ok()
    }
}

/// Returns the id of the API token that authenticated a request.
pub(crate) fn token_of(headers: &HeaderMap) -> Option<String> {
    match Caller::of_headers(headers)?.principal {
        Principal::Token(id) => Some(id),
        Principal::Local(_) | Principal::Controller(_) => None,
    }
}

fn unauthorized(title: &str) -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, "unauthorized", title)
}

pub(super) fn missing_token() -> Failure {
    unauthorized("authentication required: no API token was provided").remedy(
        "pass --token-file or set STOR_TOKEN_FILE; create a token with `storctl token create NAME --role \
         ROLE`; root on a controller's machine needs no token with --url unix:DIR/api.sock",
    )
}

/// Returns the 401 response for an invalid token.
pub(crate) fn invalid_token_response() -> Response {
    challenge(invalid_token())
}

pub(super) fn invalid_token() -> Failure {
    unauthorized("the API token is unknown, expired or revoked").remedy(
        "an administrator can list the tokens with `storctl token list` and create one with `storctl token \
         create`",
    )
}

fn tls_required() -> Failure {
    Failure::new(
        StatusCode::FORBIDDEN,
        "tls-only",
        "API requests from other machines require TLS",
    )
    .remedy(
        "use https:// instead of http://; on an isolated network, you can start the controllers with \
         `--api-plain` to also allow plain HTTP",
    )
}

/// Returns true if a path requires no authentication.
pub(crate) fn is_public(path: &str) -> bool {
    matches!(
        path,
        "/healthz" | "/readyz" | "/metrics" | "/ca.pem" | "/api/v1/openapi.json"
    )
}

/// Returns the origin of a request, as the audit log shows it.
pub(crate) fn origin(peer: Option<Peer>) -> String {
    match peer {
        Some(Peer::Local) => "local socket".to_owned(),
        Some(Peer::Remote(address) | Peer::Plain(address)) => address.to_string(),
        None => "unknown".to_owned(),
    }
}

/// Authenticates the sender of a request. `verify` checks the secret of a token and returns the token's id.
pub(crate) async fn caller<F: Future<Output = Result<String, Response>>>(
    controller_name: &str,
    verify: impl FnOnce(AccessToken) -> F,
    peer: Option<Peer>,
    headers: &HeaderMap,
) -> Result<Caller, Response> {
    if matches!(peer, Some(Peer::Plain(_))) {
        return Err(tls_required().into_response());
    }
    let (local, origin) = (matches!(peer, Some(Peer::Local)), origin(peer));
    let principal = match headers.get(header::AUTHORIZATION) {
        None if local => Principal::Local(controller_name.to_owned()),
        None => return Err(challenge(missing_token())),
        Some(authorization) => {
            let token = authorization
                .to_str()
                .ok()
                .and_then(|text| text.strip_prefix("Bearer "));
            let token = token.and_then(|text| text.parse::<AccessToken>().ok());
            let token = token.ok_or_else(invalid_token_response)?;
            Principal::Token(verify(token).await?)
        }
    };
    Ok(Caller { principal, origin })
}

/// Builds a 401 response with the mandatory `WWW-Authenticate` header (RFC 9110, 11.6.1).
fn challenge(failure: Failure) -> Response {
    let mut response = failure.into_response();
    let bearer = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
    response
}
