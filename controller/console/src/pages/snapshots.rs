//! The snapshots of one volume, or of all.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::{Snapshot, SnapshotCopyState};
use stor_api::reads::{self, Filter};

use crate::actions::button;
use crate::session::Session;
use crate::widgets::{self, badge, bytes, link, text};

const PAGE_SIZE: usize = 50;

pub(crate) async fn page(session: Session) -> Response {
    let list = reads::snapshots(&Filter::default()).limit(PAGE_SIZE);
    let content = session
        .api
        .send(list.after(session.query.get("after")))
        .await
        .map(|page| {
            html! {
                h1 { "Snapshots" }
                section.card {
                    (table(&session, &page.items, true))
                    (super::logs::pager(&session, page.next.as_ref(), ["First", "Next"]))
                }
            }
        });
    session.page("Snapshots", content)
}

pub(super) fn table(session: &Session, snapshots: &[Snapshot], names_volume: bool) -> Markup {
    let rows = snapshots.iter().map(|snapshot| {
        let params = [("volume", snapshot.volume.as_str()), ("snapshot", &snapshot.name)];
        let present = snapshot.copies.iter().filter(|one| one.state == SnapshotCopyState::Present).count();
        [
            html! {
                @if names_volume { (link("volume", &snapshot.volume)) "@" }
                (text(&snapshot.name))
                @if let Some(freeze) = snapshot.freeze { " " span.muted { (freeze.describe()) } }
            },
            html! { (badge(&snapshot.state)) " " (widgets::sentence(&snapshot.reason)) },
            snapshot.copies.iter().filter_map(|one| one.allocated_bytes).max().map_or_default(bytes),
            bytes(snapshot.size_bytes),
            html! { (present) " of " (snapshot.wanted_copies) },
            widgets::time(&snapshot.created),
            html! {
                (button(session, "snapshot-backup", &[("volume", &snapshot.volume), ("name", &snapshot.name)]))
                @for id in ["snapshot-restore", "snapshot-rollback", "snapshot-delete"] { (button(session, id, &params)) }
                @if snapshot.grouped {
                    div { @for id in ["snapshot-restore-group", "snapshot-rollback-group"] { (button(session, id, &params)) } }
                }
            },
        ]
    });
    widgets::table(
        [
            "Name",
            "State",
            ">Allocated",
            ">Volume size",
            ">Replicas",
            "Created",
            ">",
        ],
        rows,
        "No snapshots. Take one before a risky change, to be able to roll back.",
    )
}
