//! The progress of rebuilds, scrubs, rebalancing and engine upgrades.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::maintenance::Rebalance;
use stor_api::objects::{Engine, EngineRollout, Status};
use stor_api::reads::{self, Filter};

use super::overview;
use crate::actions::button;
use crate::api;
use crate::session::Session;
use crate::widgets::{self, badge, bytes, card, link, optional, sentence, table, text};

/// Maximum number of rows in each table.
const MAX_ROWS: usize = 20;

pub(crate) async fn page(session: Session) -> Response {
    session.page("Maintenance", content(&session).await)
}

async fn content(session: &Session) -> api::Result<Markup> {
    let status: Status = session.api.send(reads::status()).await?;
    let running = overview::running_work(session, &status).await;
    let parts = [rebalance(session).await, engines(session).await];
    Ok(html! {
        h1 { "Maintenance" }
        (running)
        @for part in parts { (part.unwrap_or_else(|problem| widgets::problem(&problem))) }
    })
}

async fn rebalance(session: &Session) -> api::Result<Markup> {
    let Rebalance {
        running,
        moving,
        planned,
    } = session.api.send(reads::rebalance()).await?;
    let moves = || moving.iter().chain(&planned);
    let rows = moves().take(MAX_ROWS).enumerate().map(|(index, one)| {
        [
            widgets::volume(&one.volume, one.claim.as_deref()),
            text(if index < moving.len() { "moving" } else { "planned" }),
            html! { (link("node", &one.from_node)) " " (text(&one.from_pool)) },
            html! { (link("node", &one.to_node)) " " (text(&one.to_pool)) },
            bytes(one.bytes),
        ]
    });
    let content = html! {
        @if running || moves().next().is_some() { p {
            @if running { (badge(&"running")) " " }
            (moving.len()) " moving, " (planned.len()) " planned, " (bytes(moves().map(|one| one.bytes).sum())) " in all"
        } }
        (table(["Volume", "State", "From", "To", ">Data"], rows, "No move would improve the balance of the pools."))
    };
    let action = if running {
        "rebalance-cancel"
    } else {
        "rebalance-start"
    };
    Ok(card("Replica moves", button(session, action, &[]), content))
}

async fn engines(session: &Session) -> api::Result<Markup> {
    let rollout: EngineRollout = session.api.send(reads::engine_rollout()).await?;
    let mut engines: Vec<Engine> = session.api.list(reads::engines(&Filter::default())).await?;
    engines.sort_by_key(|engine| !engine.outdated);
    let outdated = engines.iter().filter(|engine| engine.outdated).count();
    let rows = engines.iter().take(MAX_ROWS).map(|engine| {
        [
            widgets::volume(&engine.volume, engine.claim.as_deref()),
            link("node", &engine.node),
            optional(engine.version.as_ref()),
            html! { @if engine.outdated { (badge(&"outdated")) " " } (sentence(&engine.reason)) },
        ]
    });
    let progress = rollout.progress();
    let buttons = html! {
        @if progress.is_none() { (button(session, "engine-upgrade", &[])) }
        @if progress.is_some() || engines.iter().any(|engine| engine.can_roll_back) { (button(session, "engine-rollback", &[])) }
    };
    let content = html! {
        @if let Some(line) = &progress {
            p { progress.neutral max=(rollout.total) value=(rollout.done) aria-label="Engines" {} " " (text(line)) }
        } @else if let Some(time) = &rollout.ended {
            p { (badge(&rollout.state)) " " (rollout.done) " of " (rollout.total) " engines " (widgets::age(time)) " " (sentence(&rollout.reason)) }
        }
        ul.steps { @for issue in rollout.failed.iter().chain(&rollout.left_out).take(MAX_ROWS) {
            li { (link("volume", &issue.volume)) " on " (text(&issue.node)) " was not changed: " (sentence(&issue.reason)) }
        } }
        @if !engines.is_empty() { p { (outdated) " of " (engines.len()) " engines are outdated." } }
        (table(["Volume", "Node", "Version", "Note"], rows, "No volume is attached."))
    };
    Ok(card("Engines", buttons, content))
}
