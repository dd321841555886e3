//! Login with an account, a token or a single-use link, and logout.

use axum::Json;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde_json::json;
use stor_api::calls;
use stor_api::objects::{Login, LoginMethods, LoginRequest};
use stor_api::problem::Problem;
use stor_api::reads;
use stor_pki::AccessToken;

use crate::api::{self, Api};
use crate::params::{Form, Params};
use crate::session::{self, Cookie};
use crate::state::Console;
use crate::{layout, widgets};

/// Shows the login form, or logs in with the link in the query.
pub(crate) async fn form(State(console): State<Console>, parts: Parts, query: Params) -> Response {
    // The browser has withheld the session from a link on another site. It sends it if this page asks again.
    if header_text(&parts, "sec-fetch-site") == "cross-site" && !query.get("next").is_empty() {
        return continue_to(destination(query.get("next")), "Opening Stor");
    }
    // A program that only probes the link must not use it up.
    if query.get("link").is_empty() || parts.method == Method::HEAD {
        return page(&console, &parts, query.get("next"), None).await;
    }
    let Some(token) = console.use_link(query.get("link")) else {
        let problem = api::problem(403, "This login link has expired or was already used.");
        return page(&console, &parts, "", Some(&problem)).await;
    };
    with_token(&console, &parts, &token, "").await
}

pub(crate) async fn submit(State(console): State<Console>, parts: Parts, Form(form): Form) -> Response {
    with_token(&console, &parts, form.get("token"), form.get("next")).await
}

async fn with_token(console: &Console, parts: &Parts, token: &str, next: &str) -> Response {
    let opening = async {
        let api = verify(console, parts, token).await?;
        api.send(calls::open_console_session()).await
    };
    match opening.await {
        Ok(login) => (
            Cookie::SESSION.set(login.secret.as_deref(), parts),
            Redirect::to(destination(next)),
        )
            .into_response(),
        Err(problem) => page(console, parts, next, Some(&problem)).await,
    }
}

/// Sends the browser to the OpenID provider.
pub(crate) async fn start(State(console): State<Console>, parts: Parts, query: Params) -> Response {
    // The API refuses an empty verifier.
    let (verifier, next) = (stor_pki::nonce().unwrap_or_default(), query.get("next"));
    match step(&console, &parts, &verifier, None).await {
        Ok(login) => {
            let state = format!("verifier={verifier}&next={:.2000}", api::encode(next));
            let url = login.url.unwrap_or_default();
            let cookie = Cookie::login(url.split_once('?').unwrap_or_default().1);
            (cookie.set(Some(&state), &parts), Redirect::to(&url)).into_response()
        }
        Err(problem) => page(&console, &parts, next, Some(&problem)).await,
    }
}

/// Completes a login when the browser returns from the provider.
pub(crate) async fn callback(State(console): State<Console>, parts: Parts) -> Response {
    let response = parts.uri.query().unwrap_or_default();
    let cookie = Cookie::login(response);
    let state = Params::parse(cookie.get(&parts.headers).unwrap_or_default().as_bytes());
    let next = destination(state.get("next"));
    let result = match state.get("verifier") {
        "" => Err(api::problem(
            401,
            "This login was already completed, has expired, or was started in another browser.",
        )),
        verifier => step(&console, &parts, verifier, Some(response)).await,
    };
    match result {
        Ok(login) => (
            Cookie::SESSION.set(login.secret.as_deref(), &parts),
            cookie.set(None, &parts),
            continue_to(next, "Logged in"),
        )
            .into_response(),
        Err(problem) => page(&console, &parts, next, Some(&problem)).await,
    }
}

/// Opens a page from the console's own origin. A redirect would still count as coming from another site, and the
/// browser would withhold the session's cookie.
fn continue_to(next: &str, title: &str) -> Response {
    let page = layout::form_page(None, title, &html! { a href=(next) { "Continue" } });
    ([(header::REFRESH, format!("0; url={next}"))], page).into_response()
}

async fn step(
    console: &Console,
    parts: &Parts,
    verifier: &str,
    response: Option<&str>,
) -> api::Result<Login> {
    let request = LoginRequest {
        verifier: verifier.to_owned(),
        response: response.map(str::to_owned),
        redirect_uri: format!("{}/callback", login_url(parts)),
        console: true,
    };
    client(console, parts, "").send(calls::log_in(&request)).await
}

fn client(console: &Console, parts: &Parts, token: &str) -> Api {
    Api::new(console.api.clone(), Some(token.to_owned()), &parts.extensions)
}

fn header_text<'a>(parts: &'a Parts, name: &str) -> &'a str {
    parts
        .headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// The address of the login page, as the browser knows it.
fn login_url(parts: &Parts) -> String {
    let is_https = session::is_encrypted(parts) || header_text(parts, "x-forwarded-proto") == "https";
    format!(
        "{}://{}/ui/login",
        if is_https { "https" } else { "http" },
        header_text(parts, "host")
    )
}

/// Ends the session. While the cluster is unavailable, the browser only forgets it.
pub(crate) async fn logout(State(console): State<Console>, parts: Parts, Form(form): Form) -> Response {
    let forget = Cookie::SESSION.set(None, &parts);
    if let Some(secret) = Cookie::SESSION.get(&parts.headers) {
        if !session::has_csrf_token(secret, &form) {
            return (StatusCode::FORBIDDEN, "the form has expired; reload the page\n").into_response();
        }
        let api = Api::of_console(console.api.clone(), secret.to_owned(), &parts.extensions);
        if api
            .send(calls::log_out())
            .await
            .is_err_and(|problem| problem.status >= 500)
        {
            let problem = api::problem(
                503,
                "This browser is logged out, but the cluster could not revoke the session.",
            );
            return (forget, page(&console, &parts, "", Some(&problem)).await).into_response();
        }
    }
    (forget, Redirect::to("/ui/login")).into_response()
}

/// Creates a link that logs in once with the request's bearer token.
pub(crate) async fn create_link(State(console): State<Console>, parts: Parts) -> Response {
    let bearer = header_text(&parts, "authorization").trim_start_matches("Bearer ");
    let created = verify(&console, &parts, bearer).await.and_then(|api| {
        let secret = stor_pki::nonce().map_err(|error| api::problem(500, error.to_string()))?;
        console.add_link(&secret, api.token().to_owned());
        Ok(secret)
    });
    match created {
        Ok(secret) => Json(json!({"url": format!("{}?link={secret}", login_url(&parts))})).into_response(),
        Err(problem) => (layout::status_of(&problem), Json(problem)).into_response(),
    }
}

/// Returns a client with the token in its canonical form, if the API accepts it.
async fn verify(console: &Console, parts: &Parts, text: &str) -> api::Result<Api> {
    let token: AccessToken = text
        .parse()
        .map_err(|error| api::problem(401, format!("{error}")))?;
    let api = client(console, parts, &token.reveal());
    api::identity(&api).await?;
    Ok(api)
}

/// The page to open after the login. Only pages of the console are accepted.
fn destination(next: &str) -> &str {
    let is_local = next.starts_with("/ui/") && next.bytes().all(|byte| byte.is_ascii_graphic());
    if is_local { next } else { "/ui" }
}

async fn page(console: &Console, parts: &Parts, next: &str, failure: Option<&Problem>) -> Response {
    let methods: LoginMethods = client(console, parts, "")
        .send(reads::login_methods())
        .await
        .unwrap_or_default();
    let status = failure.map_or(StatusCode::OK, layout::status_of);
    let content = html! {
        form.card.login method="post" action="/ui/login" {
            h1 { img src="/ui/assets/icon.svg" alt="" width="32" height="32"; "Log in to Stor" }
            @if let Some(problem) = failure { (widgets::problem(problem)) }
            @if methods.oidc {
                p { a.button.primary href={ "/ui/login/start?next=" (api::encode(next)) } { "Log in with your account" } }
            }
            input type="hidden" name="next" value=(next);
            label for="token" { "API token" }
            input #token type="password" name="token" required autofocus autocomplete="current-password" placeholder="storapi1-…";
            button.primary[!methods.oidc] { "Log in" }
            p.muted { "To create a token, run this on a controller:" }
            (widgets::command("storctl token create NAME --role admin"))
        }
    };
    (status, layout::form_page(None, "Log in", &content)).into_response()
}
