//! The frame around every page: the document head, the navigation and the banners.

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};
use stor_api::objects::Identity;
use stor_api::problem::Problem;

use crate::{api, widgets};

/// A link: its label, its path and the API operation without which it is hidden.
type Entry = (&'static str, &'static str, &'static str);

/// The links under their headings.
#[rustfmt::skip]
const NAVIGATION: [(&str, &[Entry]); 6] = [
    ("", &[("Overview", "/ui", "volumes_list")]),
    ("Storage", &[
        ("Volumes", "/ui/volumes", "volumes_list"),
        ("Trash", "/ui/trash", "trash_list"),
        ("Classes", "/ui/classes", "classes_list"),
        ("Targets", "/ui/targets", "targets_list"),
    ]),
    ("Data protection", &[
        ("Snapshots", "/ui/snapshots", "snapshots_list"),
        ("Backups", "/ui/backups", "remotes_list"),
        ("Schedules", "/ui/schedules", "schedules_list"),
        ("Mirrors", "/ui/mirrors", "mirrors_list"),
    ]),
    ("Machines", &[
        ("Nodes", "/ui/nodes", "nodes_list"),
        ("Pools", "/ui/pools", "pools_list"),
        ("Controllers", "/ui/controllers", "controllers_list"),
        ("Maintenance", "/ui/maintenance", "rebalance_get"),
    ]),
    ("Access", &[
        ("Tenants", "/ui/tenants", "tenants_list"),
        ("Tokens", "/ui/tokens", "tokens_list"),
        ("Sessions", "/ui/sessions", "sessions_list"),
    ]),
    ("Activity", &[
        ("Events", "/ui/events", "controllers_events"),
        ("Audit log", "/ui/audit", "audit_list"),
        ("Webhooks", "/ui/webhooks", "webhooks_list"),
    ]),
];

/// What the frame shows of a session.
pub(crate) struct Frame<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) csrf_token: String,
    pub(crate) path: &'a str,
    /// Whether an action has just led to this page.
    pub(crate) has_changed: bool,
}

pub(crate) fn status_of(problem: &Problem) -> StatusCode {
    StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// A page that the script refreshes.
pub(crate) fn live_page(frame: Option<&Frame<'_>>, title: &str, content: api::Result<Markup>) -> Response {
    let (status, content) = match content {
        Ok(content) => (StatusCode::OK, content),
        Err(problem) => (
            status_of(&problem),
            html! { h1 { (title) } (widgets::problem(&problem)) },
        ),
    };
    (status, document(frame, title, &content, true)).into_response()
}

/// A page that is not refreshed, because it has a form or a secret, or is costly to read.
pub(crate) fn form_page(frame: Option<&Frame<'_>>, title: &str, content: &Markup) -> Html<String> {
    document(frame, title, content, false)
}

fn document(frame: Option<&Frame<'_>>, title: &str, content: &Markup, is_live: bool) -> Html<String> {
    let cluster = frame.and_then(|frame| frame.identity.cluster_name.as_ref());
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                // The cluster comes first, because a narrow tab shows only the beginning.
                title { @if let Some(name) = cluster { (name) " · " } (title) " · Stor" }
                link rel="icon" href="/ui/assets/icon.svg";
                link rel="stylesheet" href="/ui/assets/console.css";
                script src="/ui/assets/console.js" {}
            }
            body {
                a.skip href="#main" { "Skip to content" }
                @if let Some(frame) = frame { (sidebar(frame)) }
                div.content {
                    div #connection role="alert" hidden {}
                    @if frame.is_some_and(|frame| frame.has_changed) {
                        div #accepted role="status" { "The request was accepted." }
                    }
                    main #main tabindex="-1" data-live[is_live] { (content) }
                }
            }
        }
    };
    Html(page.into_string())
}

fn sidebar(frame: &Frame<'_>) -> Markup {
    let identity = frame.identity;
    let is_allowed = |(.., needs): &&Entry| identity.operations.iter().any(|one| one == needs);
    let is_current = |path: &str| frame.path == path || (path != "/ui" && frame.path.starts_with(path));
    html! {
        header.sidebar {
            a.brand href="/ui" {
                img src="/ui/assets/icon.svg" alt="" width="26" height="26";
                (identity.cluster_name.as_deref().unwrap_or("Stor"))
            }
            nav aria-label="Main" {
                @for (heading, entries) in NAVIGATION {
                    @if !heading.is_empty() && entries.iter().any(|entry| is_allowed(&entry)) { p { (heading) } }
                    @for (label, path, _) in entries.iter().filter(is_allowed) {
                        a href=(path) aria-current=[is_current(path).then_some("page")] { (label) }
                    }
                }
            }
            form.account method="post" action="/ui/logout" {
                p {
                    strong { (identity.name) }
                    span.muted { (identity.role.word()) @if let Some(tenant) = &identity.tenant { " " (tenant) } }
                }
                input type="hidden" name="csrf" value=(frame.csrf_token);
                button #theme type="button" { "Theme" }
                button { "Log out" }
            }
        }
    }
}
