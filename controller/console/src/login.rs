//! Login with a token or a single-use link, and logout.

use axum::Json;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde_json::json;
use stor_api::problem::Problem;
use stor_pki::AccessToken;
use stor_rest::ConnectionSecurity;

use crate::api::{self, Api};
use crate::params::{Form, Params};
use crate::state::Console;
use crate::{layout, session, widgets};

/// Shows the login form, or logs in with the link in the query.
pub(crate) async fn form(
    State(console): State<Console>,
    extensions: Extensions,
    headers: HeaderMap,
    method: Method,
    query: Params,
) -> Response {
    // A program that only probes the link must not use it up.
    if query.get("link").is_empty() || method == Method::HEAD {
        return page(query.get("next"), None);
    }
    match console.use_link(query.get("link")) {
        Some(token) => (
            session::set_cookie(Some(&token), &headers, &extensions),
            Redirect::to("/ui"),
        )
            .into_response(),
        None => page(
            "",
            Some(&api::problem(
                403,
                "This login link has expired or was already used.",
            )),
        ),
    }
}

pub(crate) async fn submit(
    State(console): State<Console>,
    extensions: Extensions,
    headers: HeaderMap,
    Form(form): Form,
) -> Response {
    match verify(&console, &extensions, form.get("token")).await {
        Ok(token) => {
            let cookie = session::set_cookie(Some(&token), &headers, &extensions);
            (cookie, Redirect::to(destination(form.get("next")))).into_response()
        }
        Err(problem) => page(form.get("next"), Some(&problem)),
    }
}

/// Ends the session. It needs no leader, so it also works while the cluster is unavailable.
pub(crate) async fn logout(extensions: Extensions, headers: HeaderMap, Form(form): Form) -> Response {
    if session::token_in(&headers).is_some_and(|token| !session::has_csrf_token(token, &form)) {
        return (StatusCode::FORBIDDEN, "the form has expired; reload the page\n").into_response();
    }
    (
        session::set_cookie(None, &headers, &extensions),
        Redirect::to("/ui/login"),
    )
        .into_response()
}

/// Creates a link that logs in once with the request's bearer token.
pub(crate) async fn create_link(
    State(console): State<Console>,
    extensions: Extensions,
    headers: HeaderMap,
) -> Response {
    let text = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let bearer = text(header::AUTHORIZATION).trim_start_matches("Bearer ");
    let created = verify(&console, &extensions, bearer).await.and_then(|token| {
        let secret = stor_pki::nonce().map_err(|error| api::problem(500, error.to_string()))?;
        console.add_link(&secret, token);
        Ok(secret)
    });
    let is_encrypted = extensions
        .get::<ConnectionSecurity>()
        .is_some_and(|security| security.is_encrypted);
    let scheme = if is_encrypted { "https" } else { "http" };
    match created {
        Ok(secret) => {
            Json(json!({"url": format!("{scheme}://{}/ui/login?link={secret}", text(header::HOST))}))
                .into_response()
        }
        Err(problem) => (layout::status_of(&problem), Json(problem)).into_response(),
    }
}

/// Returns the token in its canonical form, if the API accepts it.
async fn verify(console: &Console, extensions: &Extensions, text: &str) -> api::Result<String> {
    let token: AccessToken = text
        .parse()
        .map_err(|error| api::problem(401, format!("{error}")))?;
    api::identity(&Api::new(console.api.clone(), Some(token.reveal()), extensions)).await?;
    Ok(token.reveal())
}

/// The page to open after the login. Only pages of the console are accepted.
fn destination(next: &str) -> &str {
    let is_local = next.starts_with("/ui/") && next.bytes().all(|byte| byte.is_ascii_graphic());
    if is_local { next } else { "/ui" }
}

fn page(next: &str, failure: Option<&Problem>) -> Response {
    let status = failure.map_or(StatusCode::OK, layout::status_of);
    let content = html! {
        form.card.login method="post" action="/ui/login" {
            h1 { img src="/ui/assets/icon.svg" alt="" width="32" height="32"; "Log in to Stor" }
            @if let Some(problem) = failure { (widgets::problem(problem)) }
            input type="hidden" name="next" value=(next);
            label for="token" { "API token" }
            input #token type="password" name="token" required autofocus autocomplete="current-password" placeholder="storapi1-…";
            button.primary { "Log in" }
            p.muted { "To create a token, run this on a controller:" }
            (widgets::command("storctl token create NAME --role admin"))
        }
    };
    (status, layout::form_page(None, "Log in", &content)).into_response()
}
