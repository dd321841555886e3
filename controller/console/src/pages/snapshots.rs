//! The snapshots of one volume, or of all.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::kubernetes::label;
use stor_api::objects::{Page, Snapshot, SnapshotCopyState, Volume};
use stor_api::reads::{self, Filter};

use crate::actions::button;
use crate::api;
use crate::session::Session;
use crate::volume_index::is_found;
use crate::widgets::{self, badge, bytes, text};

const PAGE_SIZE: usize = 50;
/// The snapshots that a search reads in one request.
const SEARCH_STEP: usize = 250;
/// The requests of one search. Its next page continues after them.
const MAX_SEARCH_STEPS: usize = 20;

pub(crate) async fn page(session: Session) -> Response {
    let search = session.query.get("search");
    let content = find(&session, search).await.map(|page| {
        html! {
            h1 { "Snapshots" }
            section.card {
                (widgets::search(search, "Search by claim, volume, name or date"))
                @if search.is_empty() || !page.items.is_empty() { (table(&session, &page.items, None)) }
                @else if page.next.is_some() { p.empty { "None of these snapshots matches. Next searches further." } }
                @else { p.empty { "No snapshot matches the search." } }
                (super::logs::pager(&session, page.next.as_ref(), ["First", "Next"]))
            }
        }
    });
    session.page("Snapshots", content)
}

async fn find(session: &Session, search: &str) -> api::Result<Page<Snapshot>> {
    let step = if search.is_empty() { PAGE_SIZE } else { SEARCH_STEP };
    let mut found = Page::of(Vec::new());
    for _ in 0..MAX_SEARCH_STEPS {
        let after = found.next.as_deref().unwrap_or(session.query.get("after"));
        let list = reads::snapshots(&Filter::default()).limit(step).after(after);
        let Page { items, next } = session.api.send(list).await?;
        found.items.extend(items.into_iter().filter(|one| {
            let volume = label(&one.volume, one.claim.as_deref());
            is_found(
                &format!("{volume} {}@{} {}", one.volume, one.name, one.created).to_lowercase(),
                search,
            )
        }));
        found.next = next;
        if found.next.is_none() || found.items.len() >= PAGE_SIZE {
            break;
        }
    }
    Ok(found)
}

fn buttons(session: &Session, snapshot: &Snapshot) -> Markup {
    let params = [("volume", snapshot.volume.as_str()), ("snapshot", &snapshot.name)];
    html! {
        (button(session, "snapshot-restore", &params))
        (widgets::menu(&html! {
            (button(session, "snapshot-backup", &[("volume", &snapshot.volume), ("name", &snapshot.name)]))
            @if snapshot.grouped {
                @for id in ["snapshot-restore-group", "snapshot-rollback-group"] { (button(session, id, &params)) }
            }
            @for id in ["snapshot-rollback", "snapshot-delete"] { (button(session, id, &params)) }
        }))
    }
}

/// `of` is the volume whose page has the table.
pub(super) fn table(session: &Session, snapshots: &[Snapshot], of: Option<&Volume>) -> Markup {
    let rows = snapshots.iter().map(|snapshot| {
        let present = snapshot
            .copies
            .iter()
            .filter(|one| one.state == SnapshotCopyState::Present)
            .count();
        [
            html! { @if of.is_none() { (widgets::volume(&snapshot.volume, snapshot.claim.as_deref())) } },
            html! {
                (text(&snapshot.name))
                @if let Some(freeze) = snapshot.freeze { " " span.muted { (freeze.describe()) } }
            },
            html! { (badge(&snapshot.state)) " " (widgets::sentence(&snapshot.reason)) },
            widgets::time(&snapshot.created),
            snapshot.sum(|copy| copy.own_bytes).map_or_default(bytes),
            snapshot.sum(|copy| copy.allocated_bytes).map_or_default(bytes),
            bytes(snapshot.size_bytes),
            html! { (present) " of " (snapshot.wanted_copies) },
            html! { @if of.is_none_or(|volume| !volume.is_in_trash()) { (buttons(session, snapshot)) } },
        ]
    });
    widgets::table(
        [
            "Volume",
            "Name",
            "State",
            "Created",
            "~>Exclusive",
            "~>Referenced",
            "~>Size",
            "~>Replicas",
            ">",
        ],
        rows,
        "No snapshots. Take one before a risky change, to be able to roll back.",
    )
}
