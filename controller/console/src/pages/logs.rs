//! The event log and the audit log, newest first.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::{Audited, Event, Page};

use crate::api::{self, encode};
use crate::session::Session;
use crate::widgets::{self, text};

const PAGE_SIZE: usize = 100;

/// The newest events of `object`, or of the cluster if it is empty.
pub(super) async fn recent_events(session: &Session, object: &str, limit: usize) -> api::Result<Vec<Event>> {
    let path = format!(
        "/events?newest_first=true&limit={limit}&object={}",
        encode(object)
    );
    Ok(session.api.get::<Page<Event>>(&path).await?.items)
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

fn page_query(session: &Session) -> String {
    let after: u64 = session.query.get("after").parse().unwrap_or_default();
    format!("newest_first=true&limit={PAGE_SIZE}&after={after}")
}

fn pager(session: &Session, next: Option<&String>) -> Markup {
    html! { nav.pager aria-label="Pages" {
        @if !session.query.get("after").is_empty() { a.button href=(session.query.query_with(&[("after", "")])) { "Newest" } }
        @if let Some(next) = next { a.button href=(session.query.query_with(&[("after", next)])) { "Older" } }
    } }
}

pub(crate) async fn events(session: Session) -> Response {
    let object = session.query.get("object");
    let path = format!("/events?{}&object={}", page_query(&session), encode(object));
    let content = session.api.get(&path).await.map(|page: Page<Event>| html! {
        h1 { "Events" @if !object.is_empty() { " of " (widgets::object(object)) } }
        section.card { (widgets::events(&page.items, "No events are recorded.")) (pager(&session, page.next.as_ref())) }
    });
    session.page("Events", content)
}

pub(crate) async fn audit(session: Session) -> Response {
    let content = session.api.get(&format!("/audit?{}", page_query(&session))).await.map(|page: Page<Audited>| {
        let rows = page.items.iter().map(|entry| {
            [widgets::time(&entry.time), text(&entry.who), text(&entry.origin), text(&entry.change), text(&entry.outcome), html! { code { (text(&entry.request)) } }]
        });
        html! {
            h1 { "Audit log" }
            section.card {
                (widgets::table(["Time", "Actor", "From", "Change", "Outcome", "Request"], rows, "No changes are recorded."))
                (pager(&session, page.next.as_ref()))
            }
        }
    });
    session.page("Audit log", content)
}
