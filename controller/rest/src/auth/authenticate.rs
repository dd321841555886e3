//! Authentication: who sent a request.
//!
//! The controller that receives a request identifies the [`Caller`] by the local socket or by an API token
//! ([`super::token_cache`]), and passes it on to the leader with the request.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use stor_pki::AccessToken;
use stor_raft::{Header, HttpRequest};

use crate::problem::Failure;

/// Carries the caller from controller to controller. What a client sends under this name is dropped.
const CALLER: &str = "x-stor-caller";

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Peer {
    /// The owner of this controller's files, or root, by its socket.
    Local,
    /// Another program, that nobody can listen to.
    Remote(IpAddr),
    /// One on another machine, that everybody on the network can listen to, where that is not wanted.
    Plain,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Who {
    /// See [`Peer::Local`]; on this controller.
    Local(String),
    /// A controller for itself.
    Controller(String),
    /// The public part of a token whose secret was shown.
    Token(String),
}

/// Who makes a request, and from where.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub(super) who: Who,
    pub(super) origin: String,
}

impl Caller {
    /// A controller that needs to know something itself.
    pub(crate) fn controller(name: &str) -> Self {
        Self {
            who: Who::Controller(name.to_owned()),
            origin: name.to_owned(),
        }
    }

    /// For counting what each has.
    pub(crate) fn party(&self) -> String {
        match &self.who {
            Who::Local(name) | Who::Controller(name) | Who::Token(name) => name.to_owned(),
        }
    }

    /// For the leader.
    pub(crate) fn header(&self) -> Header {
        Header {
            name: CALLER.to_owned(),
            // Names and numbers always can be written.
            value: serde_json::to_vec(self).unwrap_or_default(),
        }
    }

    /// Who made a request that was taken by a controller.
    pub(crate) fn of(request: &HttpRequest) -> Option<Self> {
        let header = request.headers.iter().find(|header| header.name == CALLER)?;
        serde_json::from_slice(&header.value).ok()
    }

    pub(super) fn of_headers(headers: &HeaderMap) -> Option<Self> {
        serde_json::from_slice(headers.get(CALLER)?.as_bytes()).ok()
    }
}

/// The public part of the token with which a request was made.
pub(crate) fn token_of(headers: &HeaderMap) -> Option<String> {
    match Caller::of_headers(headers)?.who {
        Who::Token(id) => Some(id),
        Who::Local(_) | Who::Controller(_) => None,
    }
}

fn refused(title: &str) -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, "unauthorized", title)
}

pub(super) fn nobody() -> Failure {
    refused("the API wants to know who asks, and no token was shown").remedy(
        "give the file with a token in --token-file or STOR_TOKEN_FILE; on a controller's machine root needs none: \
         --url unix:DIR/api.sock; `storctl token create NAME --role ROLE` makes one",
    )
}

/// The token is worth nothing.
pub(crate) fn wrong() -> Response {
    asking(not_good())
}

pub(super) fn not_good() -> Failure {
    refused("the token is not known, or not good any more").remedy(
        "an administrator sees those there are with `storctl token list`, and makes one with `storctl token create`",
    )
}

fn only_tls() -> Failure {
    Failure::new(
        StatusCode::FORBIDDEN,
        "tls-only",
        "from another machine the API is asked over TLS only",
    )
    .remedy("write https:// instead of http://; on a network of its own, `--api-plain` lets controllers take both")
}

/// Whether a path needs no token.
pub(crate) fn is_open(path: &str) -> bool {
    matches!(
        path,
        "/healthz" | "/readyz" | "/metrics" | "/ca.pem" | "/api/v1/openapi.json"
    )
}

/// Identifies the sender of a request. `verify` checks the secret of a token and returns its id.
pub(crate) async fn caller<F: Future<Output = Result<String, Response>>>(
    me: &str,
    verify: impl FnOnce(AccessToken) -> F,
    peer: Option<Peer>,
    headers: &HeaderMap,
) -> Result<Caller, Response> {
    let (local, origin) = match peer {
        Some(Peer::Local) => (true, "its socket".to_owned()),
        Some(Peer::Remote(address)) => (false, address.to_string()),
        Some(Peer::Plain) => return Err(only_tls().into_response()),
        None => (false, "unknown".to_owned()),
    };
    let who = match headers.get(header::AUTHORIZATION) {
        None if local => Who::Local(me.to_owned()),
        None => return Err(asking(nobody())),
        Some(shown) => {
            let token = shown.to_str().ok().and_then(|text| text.strip_prefix("Bearer "));
            let token = token.and_then(|text| text.parse::<AccessToken>().ok());
            let token = token.ok_or_else(wrong)?;
            Who::Token(verify(token).await?)
        }
    };
    Ok(Caller { who, origin })
}

/// 401 has to say by which means one proves who one is (RFC 9110, 11.6.1).
fn asking(failure: Failure) -> Response {
    let mut response = failure.into_response();
    let bearer = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
    response
}
