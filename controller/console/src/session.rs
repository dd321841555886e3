//! The session: an API token in a cookie that scripts cannot read.
//!
//! The controller stores nothing, so a session survives a restart, and ends when its token expires or is revoked.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Method, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::Markup;
use stor_api::objects::Identity;
use stor_rest::ConnectionSecurity;

use crate::api::{self, Api};
use crate::layout::{self, Frame};
use crate::params::Params;
use crate::state::Console;

/// The name of the cookie. It includes the port, because a browser shares cookies between the ports of a host,
/// and two tunnels or quickstarts would replace each other's sessions.
fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let port = host.and_then(|host| host.rsplit(':').next()?.parse::<u16>().ok());
    format!("stor_session_{}", port.unwrap_or(443))
}

/// The `Set-Cookie` header that starts a session, or with `None` ends it.
pub(crate) fn set_cookie(
    token: Option<&str>,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> [(header::HeaderName, String); 1] {
    let is_encrypted = extensions
        .get::<ConnectionSecurity>()
        .is_some_and(|security| security.is_encrypted);
    let secure = if is_encrypted { "; Secure" } else { "" };
    let name = cookie_name(headers);
    let value = token.unwrap_or("; Max-Age=0");
    [(
        header::SET_COOKIE,
        format!("{name}={value}; Path=/ui; HttpOnly; SameSite=Strict{secure}"),
    )]
}

pub(crate) fn token_in(headers: &HeaderMap) -> Option<&str> {
    let lines = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let mut cookies = lines
        .flat_map(|line| line.split(';'))
        .filter_map(|cookie| cookie.trim().split_once('='));
    cookies
        .find(|(name, _)| *name == cookie_name(headers))
        .map(|(_, token)| token)
}

/// The value that every form of a session must carry. Another site cannot compute it without the token.
fn csrf_token(token: &str) -> blake3::Hash {
    blake3::derive_key("stor console CSRF token, version 1", token.as_bytes()).into()
}

pub(crate) fn has_csrf_token(token: &str, form: &Params) -> bool {
    blake3::Hash::from_hex(form.get("csrf")).is_ok_and(|given| given == csrf_token(token))
}

/// An authenticated request.
pub(crate) struct Session {
    pub(crate) api: Api,
    pub(crate) identity: Identity,
    pub(crate) query: Params,
    path: String,
}

impl Session {
    pub(crate) fn csrf_token(&self) -> String {
        csrf_token(self.api.token()).to_string()
    }

    /// Whether the API permits an operation. This decides only what is shown; the API checks every call.
    pub(crate) fn may(&self, operation: &str) -> bool {
        self.identity
            .operations
            .iter()
            .any(|permitted| permitted == operation)
    }

    pub(crate) fn frame(&self) -> Frame<'_> {
        Frame {
            identity: &self.identity,
            csrf_token: self.csrf_token(),
            path: &self.path,
            has_changed: !self.query.get("done").is_empty(),
        }
    }

    /// Renders a page that refreshes itself, or the error that prevented it.
    pub(crate) fn page(&self, title: &str, content: api::Result<Markup>) -> Response {
        layout::live_page(Some(&self.frame()), title, content)
    }
}

impl FromRequestParts<Console> for Session {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, console: &Console) -> Result<Self, Response> {
        let to_login = || {
            let here = parts.uri.path_and_query().filter(|_| parts.method == Method::GET);
            let next = api::encode(here.map_or("/ui", |here| here.as_str()));
            Redirect::to(&format!("/ui/login?next={next}")).into_response()
        };
        let token = token_in(&parts.headers).ok_or_else(to_login)?.to_owned();
        let api = Api::new(console.api.clone(), Some(token), &parts.extensions);
        match api::identity(&api).await {
            Ok(identity) => Ok(Self {
                api,
                identity,
                query: Params::parse(parts.uri.query().unwrap_or_default().as_bytes()),
                path: parts.uri.path().to_owned(),
            }),
            Err(problem) if problem.status == 401 => {
                Err((set_cookie(None, &parts.headers, &parts.extensions), to_login()).into_response())
            }
            Err(problem) => Err(layout::live_page(None, "Cluster unavailable", Err(problem))),
        }
    }
}
