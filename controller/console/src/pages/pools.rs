//! The pools of all nodes. The page of a node shows its own in the same way.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::{Pool, PoolState};
use stor_api::reads;

use crate::actions::button;
use crate::session::Session;
use crate::widgets::{self, badge, bytes, chips, number, sentence, text};

pub(crate) async fn page(session: Session) -> Response {
    let pools = session.api.list(reads::pools()).await;
    let empty = "No pools yet. Create one on the page of a storage node.";
    let content = pools.map(|pools| {
        html! {
            (widgets::heading("Pools", ""))
            (notices(&pools))
            section.card { (table(&session, &pools, empty)) }
        }
    });
    session.page("Pools", content)
}

/// The errors of pools, and their extensions that run or have failed.
pub(super) fn notices(pools: &[Pool]) -> Markup {
    html! { @for pool in pools {
        @let name = text(format!("{} on {}", pool.name, pool.node));
        @if !pool.error.is_empty() { p.notice.bad { "Pool " (name) ": " (sentence(&pool.error)) } }
        @if let Some(extension) = &pool.extension {
            @if extension.running { p.notice { "Pool " (name) " is being extended." } }
            @if let Some(error) = &extension.error {
                p.notice { "The last extension of pool " (name) " failed. " (sentence(error)) }
            }
        }
    } }
}

pub(super) fn table(session: &Session, pools: &[Pool], empty: &str) -> Markup {
    let rows = pools.iter().map(|pool| {
        let params = [("node", pool.node.as_str()), ("pool", &pool.name)];
        let shown = |value: Markup| html! { @if !pool.is_redacted() { (value) } };
        [
            html! { (text(&pool.name)) p.muted { (text(&pool.kind)) " " (text(&pool.dir)) } },
            widgets::link("node", &pool.node),
            badge(&pool.state),
            html! { (widgets::capacity(pool.free_bytes, pool.capacity_bytes)) (widgets::forecast(pool.full_in_seconds)) },
            shown(bytes(pool.promised_bytes)),
            shown(number(pool.replicas)),
            html! { @if pool.checksum_errors > 0 { (pool.checksum_errors) p.muted { (pool.checksum_repairs) " repaired" } } },
            chips(&pool.tags),
            html! { (button(session, "pool-set", &params)) (widgets::menu(&html! {
                @if pool.kind != "file" { (button(session, "pool-extend", &params)) }
                @if pool.state != PoolState::Ready { (button(session, "pool-replace", &params)) }
                @if pool.checksum_errors > 0 { (button(session, "pool-clear-errors", &params)) }
                (button(session, "pool-delete", &params))
            })) },
        ]
    });
    widgets::table(
        [
            "Name",
            "Node",
            "State",
            "Used",
            "~>Provisioned",
            "~>Replicas",
            ">Checksum errors",
            "~Tags",
            ">",
        ],
        rows,
        empty,
    )
}
