//! The web console at `/ui`: server-rendered pages and one small script.
//!
//! The console is a client of the REST API inside the controller's process. It sends every request with the
//! user's own session, so authentication, roles, tenants, limits and the audit log are those of the API.
//!
//! Guarantees: templates escape all text, pages load nothing from other hosts, and a change needs a `POST` from
//! the console's own origin with the session's CSRF token.

mod actions;
mod api;
mod assets;
mod chart;
mod layout;
mod login;
mod pages;
mod params;
mod session;
mod state;
mod table;
mod volume_index;
mod widgets;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use stor_rest::ConnectionSecurity;

const SECURITY_HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Adds the console to the router that serves the REST API.
pub fn add_to(api: Router) -> Router {
    let console = Router::new()
        .route("/ui/", get(async || Redirect::to("/ui")))
        .route("/ui", get(pages::overview::page))
        .route("/ui/assets/{name}", get(assets::serve))
        .route("/ui/login", get(login::form).post(login::submit))
        .route("/ui/login/start", get(login::start))
        .route("/ui/login/callback", get(login::callback))
        .route("/ui/sessions", get(pages::settings::sessions))
        .route("/ui/logout", post(login::logout))
        .route("/ui/link", post(login::create_link))
        .route("/ui/nodes", get(pages::nodes::list))
        .route("/ui/nodes/{name}", get(pages::nodes::detail))
        .route("/ui/pools", get(pages::pools::page))
        .route("/ui/volumes", get(pages::volumes::page))
        .route("/ui/volumes/{name}", get(pages::volume::page))
        .route("/ui/snapshots", get(pages::snapshots::page))
        .route("/ui/trash", get(pages::trash::page))
        .route("/ui/maintenance", get(pages::maintenance::page))
        .route("/ui/webhooks", get(pages::settings::webhooks))
        .route("/ui/targets", get(pages::targets::list))
        .route("/ui/targets/{name}", get(pages::targets::page))
        .route("/ui/classes", get(pages::settings::classes))
        .route("/ui/schedules", get(pages::schedules::list))
        .route("/ui/schedules/{name}", get(pages::schedules::page))
        .route("/ui/mirrors", get(pages::mirrors::list))
        .route("/ui/mirrors/{name}", get(pages::mirrors::page))
        .route("/ui/backups", get(pages::backups::overview))
        .route("/ui/backups/{remote}", get(pages::backups::remote))
        .route("/ui/tenants", get(pages::settings::tenants))
        .route("/ui/tokens", get(pages::settings::tokens))
        .route("/ui/controllers", get(pages::settings::controllers))
        .route("/ui/events", get(pages::logs::events))
        .route("/ui/audit", get(pages::logs::audit))
        .route("/ui/actions/{id}", get(actions::show).post(actions::submit))
        .route("/ui/{*unknown}", get(pages::not_found))
        .layer(from_fn(protect))
        .with_state(state::Console::new(api.clone()));
    console.fallback_service(api).layer(from_fn(redirect_root))
}

/// Sends a browser that opens the controller's address to the console. Other clients get the API's response.
async fn redirect_root(request: Request, next: Next) -> Response {
    let accepts = header_text(request.headers(), "accept").unwrap_or_default();
    if request.uri().path() == "/" && accepts.starts_with("text/html") {
        return Redirect::to("/ui").into_response();
    }
    next.run(request).await
}

/// Applies the rules that hold for every request, with or without a session.
async fn protect(request: Request, next: Next) -> Response {
    let security = request.extensions().get::<ConnectionSecurity>();
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let mut response = if !security.is_some_and(|security| security.accepts_tokens) {
        // Never show the login form where the token would cross the network in plaintext.
        let host = header_text(request.headers(), "host").unwrap_or_default();
        Redirect::to(&format!("https://{host}/ui")).into_response()
    } else if !is_read && is_cross_origin(request.headers()) {
        (
            StatusCode::FORBIDDEN,
            "a request from another site was rejected\n",
        )
            .into_response()
    } else {
        next.run(request).await
    };
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Whether a browser reports that another origin caused the request. Other clients send neither header.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    match (
        header_text(headers, "sec-fetch-site"),
        header_text(headers, "origin"),
    ) {
        (Some(site), _) => site != "same-origin",
        (None, Some(origin)) => {
            origin.split_once("://").map(|(_, host)| host) != header_text(headers, "host")
        }
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests;
