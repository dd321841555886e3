//! The event log and the audit log, newest first.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::calls::Call;
use stor_api::objects::{Event, Page};
use stor_api::reads;

use crate::api::{self, encode};
use crate::session::Session;
use crate::state::Console;
use crate::widgets::{self, text};

const PAGE_SIZE: usize = 100;
const TIME_FILTERS: [(&str, &str); 2] = [("since", "From (UTC)"), ("until", "Until (UTC)")];

/// The newest events of `object`, or of the cluster if it is empty.
pub(super) async fn recent_events(session: &Session, object: &str, limit: usize) -> api::Result<Vec<Event>> {
    let object = Some(object).filter(|object| !object.is_empty());
    Ok(session.api.send(reads::recent_events(object, limit)).await?.items)
}

/// The events of one object for its page. Tenants may not read events.
pub(super) async fn events_card(session: &Session, object: &str) -> api::Result<Markup> {
    if !session.may("controllers_events") {
        return Ok(html! {});
    }
    let events = widgets::events(
        &recent_events(session, object, 10).await?,
        "No events are recorded.",
    );
    Ok(widgets::card(
        "Events",
        html! { a href={ "/ui/events?object=" (encode(object)) } { "All events" } },
        events,
    ))
}

/// The page of a log that the link selects.
fn page_of<T>(session: &Session, log: Call<Page<T>>, filters: &[&str]) -> Call<Page<T>> {
    let after: u64 = session.query.get("after").parse().unwrap_or_default();
    let mut page = log.newest_first().limit(PAGE_SIZE).after(&after.to_string());
    for &name in filters {
        let value = session.query.get(name);
        // A browser sends a time without a zone, and the console's times are in UTC.
        let zone = if TIME_FILTERS.iter().any(|(one, _)| *one == name) {
            "Z"
        } else {
            ""
        };
        if !value.is_empty() {
            page = page.query(name, &format!("{value}{zone}"));
        }
    }
    page
}

/// The filters above the entries. They stay on the page if the API refuses one of them.
fn filtered(session: &Session, title: &str, more_filters: &Markup, entries: api::Result<Markup>) -> Response {
    let entries = match entries {
        Err(problem) if [400, 422].contains(&problem.status) => Ok(widgets::problem(&problem)),
        other => other,
    };
    let query = &session.query;
    let content = entries.map(|entries| html! {
        h1 { (title) }
        section.card {
            form.filters method="get" role="search" {
                input type="search" name="text" value=(query.get("text")) aria-label="Search" placeholder="Search" autocomplete="off";
                (more_filters)
                @for (name, label) in TIME_FILTERS {
                    label.switch { (label) input type="datetime-local" name=(name) value=(query.get(name)); }
                }
                noscript { button { "Search" } }
            }
            (entries)
        }
    });
    session.page(title, content)
}

pub(super) fn pager(session: &Session, next: Option<&String>, [to_first, to_next]: [&str; 2]) -> Markup {
    html! { nav.pager aria-label="Pages" {
        @if !session.query.get("after").is_empty() { a.button href=(session.query.query_with(&[("after", "")])) { (to_first) } }
        @if let Some(next) = next { a.button href=(session.query.query_with(&[("after", next)])) { (to_next) } }
    } }
}

pub(crate) async fn events(State(console): State<Console>, session: Session) -> Response {
    let (object, search) = (session.query.get("object"), session.query.get("text"));
    // The rows show claims, but the log has only the names of volumes.
    let volumes = if search.contains('/') {
        console
            .volumes
            .get(&session.api, session.identity.tenant.as_ref(), false)
            .await
            .ok()
    } else {
        None
    };
    let claimed = volumes
        .as_ref()
        .and_then(|all| all.iter().find(|one| one.claim.as_deref() == Some(search)));
    let page = page_of(
        &session,
        reads::event_log(),
        &["object", "severity", "since", "until"],
    );
    let page = page.query("text", claimed.map_or(search, |volume| &volume.name));
    let entries = session.api.send(page).await.map(|page| {
        html! {
            (widgets::events(&page.items, "No events match."))
            (pager(&session, page.next.as_ref(), ["Newest", "Older"]))
        }
    });
    let filters = html! {
        select name="severity" aria-label="Severity" {
            @for (value, label) in [("", "Any severity"), ("warning", "Warnings and errors"), ("error", "Errors")] {
                option value=(value) selected[value == session.query.get("severity")] { (label) }
            }
        }
        @if !object.is_empty() { label.switch { input type="checkbox" name="object" value=(object) checked; (text(object)) } }
    };
    filtered(&session, "Events", &filters, entries)
}

pub(crate) async fn audit(session: Session) -> Response {
    let page = page_of(&session, reads::audit(), &["text", "since", "until"]);
    let entries = session.api.send(page).await.map(|page| {
        let rows = page.items.iter().map(|entry| {
            [widgets::time(&entry.time), text(&entry.who), text(&entry.origin), text(entry.change_name()), text(&entry.outcome), html! { code { (text(&entry.request)) } }]
        });
        html! {
            (widgets::table(["Time", "Actor", "From", "Change", "Outcome", "Request"], rows, "No changes match."))
            (pager(&session, page.next.as_ref(), ["Newest", "Older"]))
        }
    });
    filtered(&session, "Audit log", &html! {}, entries)
}
