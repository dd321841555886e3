//! The session: a secret in a cookie that scripts cannot read, and that only the console accepts.
//!
//! The catalogue stores the session, so it survives a restart, and ends when it expires or is revoked.

use std::borrow::Cow;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use maud::Markup;
use stor_api::objects::Identity;
use stor_api::reads;
use stor_rest::ConnectionSecurity;

use crate::api::{self, Api};
use crate::layout::{self, Frame};
use crate::params::Params;
use crate::state::Console;

/// A cookie of the console, with its name and its attributes.
pub(crate) struct Cookie(Cow<'static, str>, &'static str);

impl Cookie {
    pub(crate) const SESSION: Self = Self(
        Cow::Borrowed("stor_session"),
        "Path=/ui; HttpOnly; SameSite=Strict",
    );

    /// A login in progress, which the browser must send when it returns from the provider's site. It is named after
    /// the `state` in `query`, because several tabs may log in at once. Abandoned ones expire.
    pub(crate) fn login(query: &str) -> Self {
        let state = blake3::hash(Params::parse(query.as_bytes()).get("state").as_bytes());
        let name = format!("stor_login_{:.16}", state.to_hex().as_str());
        Self(
            name.into(),
            "Path=/ui/login; HttpOnly; SameSite=Lax; Max-Age=1800",
        )
    }

    /// The name includes the port, because a browser shares cookies between the ports of a host, and two tunnels or
    /// quickstarts would replace each other's sessions.
    fn name(&self, headers: &HeaderMap) -> String {
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let port = host.and_then(|host| host.rsplit(':').next()?.parse::<u16>().ok());
        format!("{}_{}", self.0, port.unwrap_or(443))
    }

    /// The header that sets the cookie, or with `None` removes it.
    pub(crate) fn set(
        &self,
        value: Option<&str>,
        parts: &Parts,
    ) -> AppendHeaders<[(header::HeaderName, String); 1]> {
        let secure = if is_encrypted(parts) { "; Secure" } else { "" };
        // Of two ages, the last one counts.
        let (value, age) = value.map_or(("", "; Max-Age=0"), |value| (value, ""));
        let name = self.name(&parts.headers);
        AppendHeaders([(
            header::SET_COOKIE,
            format!("{name}={value}; {}{secure}{age}", self.1),
        )])
    }

    pub(crate) fn get<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let lines = headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|line| line.to_str().ok());
        let mut cookies = lines
            .flat_map(|line| line.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='));
        cookies
            .find(|(name, _)| *name == self.name(headers))
            .map(|(_, value)| value)
    }
}

pub(crate) fn is_encrypted(parts: &Parts) -> bool {
    parts
        .extensions
        .get::<ConnectionSecurity>()
        .is_some_and(|security| security.is_encrypted)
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

    /// The claim of a volume.
    pub(crate) async fn claim(&self, volume: &str) -> api::Result<Option<String>> {
        Ok(self.api.send(reads::volume(volume)).await?.claim())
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
        let token = Cookie::SESSION
            .get(&parts.headers)
            .ok_or_else(to_login)?
            .to_owned();
        let api = Api::of_console(console.api.clone(), token, &parts.extensions);
        match api::identity(&api).await {
            Ok(identity) => Ok(Self {
                api,
                identity,
                query: Params::parse(parts.uri.query().unwrap_or_default().as_bytes()),
                path: parts.uri.path().to_owned(),
            }),
            Err(problem) if problem.status == 401 => {
                Err((Cookie::SESSION.set(None, parts), to_login()).into_response())
            }
            Err(problem) => Err(layout::live_page(None, "Cluster unavailable", Err(problem))),
        }
    }
}
