//! Authentication of API requests.
//!
//! The controller that receives a request identifies the [`Caller`] by the local socket, by an API token
//! ([`super::token_cache`]) or by its source network, and forwards that identity to the leader with the request.

use std::net::IpAddr;

use axum::extract::Request;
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
    /// The id of an API token or a session whose secret was verified.
    Token(String),
    /// The address of a client that sent no token. The leader maps it to a token, because the cache of another
    /// controller may lack a longer prefix, or still hold a deleted token.
    Address(IpAddr),
}

/// The authenticated sender of a request, and its origin.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    #[serde(rename = "who")]
    pub(super) principal: Principal,
    pub(crate) origin: String,
}

impl Caller {
    /// Returns the caller for a request that a controller sends on its own behalf.
    pub(crate) fn controller(name: &str) -> Self {
        Self {
            principal: Principal::Controller(name.to_owned()),
            origin: name.to_owned(),
        }
    }

    /// Returns the caller for a credential that this controller has verified.
    pub(crate) fn verified(controller_name: &str, credential: &Credential, peer: Option<Peer>) -> Self {
        let principal = match credential {
            Credential::LocalSocket => Principal::Local(controller_name.to_owned()),
            Credential::Token(token) | Credential::Console(token) => Principal::Token(token.id.to_string()),
            Credential::Address(address) => Principal::Address(*address),
        };
        let origin = origin(peer);
        Self { principal, origin }
    }

    /// Returns the key under which per-client limits count this caller.
    pub(crate) fn client_key(&self) -> String {
        match &self.principal {
            Principal::Local(name) | Principal::Controller(name) | Principal::Token(name) => name.to_owned(),
            Principal::Address(address) => address.to_string(),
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

    pub(crate) fn of_headers(headers: &HeaderMap) -> Option<Self> {
        serde_json::from_slice(headers.get(CALLER_HEADER)?.as_bytes()).ok()
    }
}

/// Returns the id of the API token that authenticated a request.
pub(crate) fn token_of(headers: &HeaderMap) -> Option<String> {
    match Caller::of_headers(headers)?.principal {
        Principal::Token(id) => Some(id),
        Principal::Local(_) | Principal::Controller(_) | Principal::Address(_) => None,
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

pub(crate) fn invalid_token() -> Failure {
    unauthorized("the session or API token is unknown, expired or revoked").remedy(
        "log in again, with `storctl login --oidc` for an account; a program needs a token that `storctl token \
         list` shows",
    )
}

pub(crate) fn unmapped_address(address: IpAddr) -> Failure {
    let address = address.to_canonical();
    unauthorized(&format!(
        "authentication required: no API token was provided, and {address} is not in the network of a token"
    ))
    .remedy(format!(
        "send an API token over TLS, or let an administrator grant a role to this address: `storctl token \
         create NAME --role ROLE --network {address}`"
    ))
}

pub(crate) fn tls_required() -> Failure {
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
        "/healthz" | "/readyz" | "/metrics" | "/ca.pem" | "/api/v1/openapi.json" | "/api/v1/login"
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

/// Marks a request that the web console makes inside the process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FromConsole;

/// What a request offers for its authentication.
#[derive(Debug)]
pub(crate) enum Credential {
    /// The request came through the local socket.
    LocalSocket,
    /// An API token, whose secret is not verified yet.
    Token(AccessToken),
    /// Like `Token`, from the web console, which may also have the secret of one of its sessions.
    Console(AccessToken),
    /// The source address, which must be in the network of a token.
    Address(IpAddr),
}

/// Returns the credential of a request. Only a request without an `Authorization` header can use its address.
pub(crate) fn credential(request: &Request, may_use_address: bool) -> Result<Credential, Failure> {
    let authorization = request.headers().get(header::AUTHORIZATION);
    match (request.extensions().get::<Peer>(), authorization) {
        (Some(Peer::Remote(address) | Peer::Plain(address)), None) if may_use_address => {
            Ok(Credential::Address(*address))
        }
        (Some(Peer::Plain(_)), _) => Err(tls_required()),
        (Some(Peer::Local), None) => Ok(Credential::LocalSocket),
        (_, None) => Err(missing_token()),
        (_, Some(authorization)) => {
            let token = authorization
                .to_str()
                .ok()
                .and_then(|text| text.strip_prefix("Bearer "));
            let token = token.and_then(|text| text.parse().ok());
            let is_console = request.extensions().get::<FromConsole>().is_some();
            token
                .map(if is_console {
                    Credential::Console
                } else {
                    Credential::Token
                })
                .ok_or_else(invalid_token)
        }
    }
}

/// Builds the response to a failed authentication. A 401 has the mandatory `WWW-Authenticate` header (RFC 9110,
/// 11.6.1).
pub(crate) fn challenge(failure: Failure) -> Response {
    let mut response = failure.into_response();
    if response.status() == StatusCode::UNAUTHORIZED {
        let bearer = HeaderValue::from_static("Bearer");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_request_without_a_token_uses_its_source_network() {
        let address = IpAddr::from([192, 0, 2, 1]);
        for (peer, is_marked, authorization, expected) in [
            (Peer::Plain(address), true, None, "Address(192.0.2.1)"),
            (Peer::Remote(address), true, None, "Address(192.0.2.1)"),
            (Peer::Local, true, None, "LocalSocket"),
            (Peer::Plain(address), false, None, "tls-only"),
            (Peer::Remote(address), false, None, "unauthorized"),
            (Peer::Plain(address), true, Some("Bearer x"), "tls-only"),
            (Peer::Remote(address), true, Some("Bearer x"), "unauthorized"),
        ] {
            let mut request = Request::builder().extension(peer);
            if let Some(authorization) = authorization {
                request = request.header(header::AUTHORIZATION, authorization);
            }
            let found = match credential(&request.body(axum::body::Body::empty()).unwrap(), is_marked) {
                Ok(credential) => format!("{credential:?}"),
                Err(failure) => failure.code().to_owned(),
            };
            assert_eq!(found, expected, "{peer:?} {is_marked} {authorization:?}");
        }
    }
}
