//! The overview: health, I/O, capacity, running work and recent events.

use std::time::Duration;

use axum::response::Response;
use maud::{Markup, html};
use stor_api::calls::Call;
use stor_api::objects::{Check, Health, IoReport, NamedIo, Pool, Status, Tenant};
use stor_api::reads;

use super::{logs, settings};
use crate::actions::button;
use crate::session::Session;
use crate::volume_index::Summary;
use crate::widgets::{self, card, link, number, table, text};
use crate::{api, chart};

/// Number of rows in each short list.
const ROWS: usize = 6;
/// How long the health waits for the other parts of the page.
const PART_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn page(session: Session) -> Response {
    let content = match &session.identity.tenant {
        None => cluster(&session).await,
        Some(tenant) => of_tenant(&session, tenant).await,
    };
    session.page("Overview", content)
}

async fn cluster(session: &Session) -> api::Result<Markup> {
    let status: Status = session.api.send(reads::status()).await?;
    // The health is shown even if the rest is slow or fails, which is most likely during an outage.
    let shows_day = session.query.get("range") == "24h";
    let tenant = session.query.get("tenant");
    let history = async {
        if shows_day {
            Some(within_limit(session.api.send(reads::history())).await)
        } else {
            None
        }
    };
    let (io, events, running, node_pools, history) = tokio::join!(
        within_limit(session.api.send(read_busiest(tenant))),
        within_limit(logs::recent_events(session, "", ROWS)),
        running_work(session, &status),
        within_limit(session.api.list(reads::pools())),
        history,
    );
    let node_pools = node_pools.unwrap_or_default();
    let (nodes, controllers) = (&status.nodes, &status.controllers);
    let online = controllers.iter().filter(|one| one.online).count() as u64;
    let healthy = status.volumes.get("healthy").copied().unwrap_or_default();
    let pools = status.pools.iter().map(|pool| {
        let parts = node_pools.iter().filter(|one| one.name == pool.name);
        let first_full = parts.filter_map(|one| Some((one.full_in_seconds?, &one.node))).min();
        [
            text(&pool.name),
            number(pool.nodes),
            html! {
                (widgets::capacity(pool.free_bytes, pool.capacity_bytes))
                @if let Some((seconds, node)) = first_full { (link("node", node)) " " (widgets::forecast(Some(seconds))) }
            },
        ]
    });
    Ok(html! {
        (widgets::heading("Overview", html! { @for id in ["cluster-rename", "volume-create"] { (button(session, id, &[])) } }))
        (health(&status, "The cluster"))
        div.tiles {
            (tile("/ui/volumes", healthy, status.volumes.values().sum(), "volumes healthy"))
            (tile("/ui/nodes", nodes.storage_online, nodes.storage, "storage nodes online"))
            (tile("/ui/nodes", nodes.diskless_online, nodes.diskless, "diskless nodes online"))
            (tile("/ui/controllers", online, controllers.len() as u64, "controllers online"))
        }
        nav.buttons aria-label="Time range" {
            a.button href="/ui" aria-current=[(!shows_day && tenant.is_empty()).then_some("true")] { "5 minutes" }
            @if !tenant.is_empty() { a.button href={ "/ui?tenant=" (tenant) } aria-current="true" { "Tenant " (tenant) } }
            a.button href="/ui?range=24h" aria-current=[shows_day.then_some("true")] { "24 hours" }
        }
        @if let Some(history) = &history { (or_problem(history, chart::history)) } @else { (or_problem(&io, chart::all)) }
        div.columns {
            (card("Capacity", "", table(["Pool", ">Nodes", "Used"], pools, "No pools yet. Open a storage node to create one.")))
            @if let Ok(io) = &io { (busiest(io)) }
        }
        @if let Ok(io) = &io && tenant.is_empty() {
            @if !io.tenants.is_empty() { (busy("Tenant", &io.tenants, |one| html! { a href={ "/ui?tenant=" (one.name) } { (one.name) } })) }
            (pool_loads(io))
        }
        (running)
        (card("Recent events", html! { a href="/ui/events" { "All events" } }, or_problem(&events, |events| widgets::events(events, "No events yet."))))
        p.muted { "Cluster ID: " (status.cluster_id) }
    })
}

fn health(status: &Status, subject: &str) -> Markup {
    let (tone, summary) = match status.health {
        Health::Ok => ("good", "is healthy"),
        Health::Warn => ("warn", "needs attention"),
        Health::Err => ("bad", "has errors"),
    };
    html! { section class={ "health " (tone) } {
        h2 { (subject) " " (summary) span.code { (widgets::word(&status.health)) } }
        @for one in &status.checks { (check(one, status)) }
    } }
}

pub(super) async fn running_work(session: &Session, status: &Status) -> Markup {
    let volumes = tokio::time::timeout(PART_TIMEOUT, volumes_in_progress(session, &status.work)).await;
    card(
        "Running work",
        "",
        work(&status.work, &volumes.unwrap_or_default()),
    )
}

/// The first volumes for which the status reports a resync or a scrub. Its lines for these have the form
/// `volume NAME: … 12.5 % …`.
async fn volumes_in_progress(session: &Session, work: &[String]) -> Vec<Summary> {
    let with_progress = work.iter().filter(|line| line.contains(" % "));
    let mut names: Vec<&str> = with_progress
        .filter_map(|line| Some(line.strip_prefix("volume ")?.split_once(':')?.0))
        .collect();
    names.dedup();
    let mut volumes = Vec::new();
    for name in names.into_iter().take(ROWS) {
        volumes.extend(
            session
                .api
                .send(reads::volume(name))
                .await
                .ok()
                .map(Summary::from),
        );
    }
    volumes
}

/// Of one tenant, unless its name is empty.
fn read_busiest(tenant: &str) -> Call<IoReport> {
    let rows = ROWS.try_into().unwrap_or(1);
    if tenant.is_empty() {
        reads::io(None, rows)
    } else {
        reads::io_of_tenant(tenant, rows)
    }
}

async fn within_limit<T>(part: impl Future<Output = api::Result<T>>) -> api::Result<T> {
    let result = tokio::time::timeout(PART_TIMEOUT, part).await;
    result.unwrap_or_else(|_| Err(api::problem(504, "this part of the page timed out")))
}

fn or_problem<T>(part: &api::Result<T>, render: impl FnOnce(&T) -> Markup) -> Markup {
    part.as_ref()
        .map_or_else(|problem| widgets::problem(problem), render)
}

async fn of_tenant(session: &Session, name: &str) -> api::Result<Markup> {
    let tenant: Tenant = session.api.send(reads::tenant(name)).await?;
    let io: IoReport = session.api.send(read_busiest("")).await?;
    let pools: Vec<Pool> = session.api.list(reads::pools()).await?;
    let status: Status = session.api.send(reads::status()).await?;
    let running = running_work(session, &status).await;
    let [size, count, snapshots] = settings::quotas(&tenant);
    let pools: std::collections::BTreeSet<&str> = pools.iter().map(|pool| pool.name.as_str()).collect();
    Ok(html! {
        (widgets::heading("Overview", button(session, "volume-create", &[])))
        (health(&status, "Your storage"))
        (chart::all(&io))
        div.columns {
            (card("Quotas", "", widgets::facts(&[("Size", size), ("Volumes", count), ("Snapshots", snapshots), ("Pools", widgets::chips(pools)), ("I/O total", widgets::limits(&tenant.total())), ("I/O ceiling", widgets::limits(&tenant.ceiling))])))
            (busiest(&io))
        }
        (running)
    })
}

fn check(check: &Check, status: &Status) -> Markup {
    html! {
        div.check {
            p { (widgets::badge(&check.severity)) " " span.code { (check.code) } " " (widgets::sentence(&check.message)) }
            @if !check.remedy.is_empty() { p.remedy { (widgets::sentence(&check.remedy)) } }
            p.objects { @for object in check.objects.iter().take(ROWS) { (widgets::object(object, status.claim_of(object))) " " } }
        }
    }
}

fn tile(page: &str, good: u64, total: u64, label: &str) -> Markup {
    html! { a.card.tile.warn[good < total] href=(page) { strong { (good) span.muted { " / " (total) } } (label) } }
}

fn pool_loads(io: &IoReport) -> Markup {
    let rows = io.pools.iter().map(|load| {
        [
            html! { (text(&load.name)) @if load.saturated { p.muted { "saturated" } } },
            link("node", &load.node),
            text(format!("{:.1}", load.queue)),
            text(load.latency_seconds.map_or_default(chart::latency)),
        ]
    });
    card(
        "Busiest pools",
        "",
        table(
            ["Pool", "Node", ">Queue", ">Latency"],
            rows,
            "No pool reports its load.",
        ),
    )
}

fn busiest(io: &IoReport) -> Markup {
    busy("Volume", &io.volumes, |one| {
        widgets::volume(&one.name, one.claim.as_deref())
    })
}

fn busy(kind: &str, all: &[NamedIo], link: impl Fn(&NamedIo) -> Markup) -> Markup {
    let noun = kind.to_lowercase();
    let busy = all
        .iter()
        .filter(|volume| volume.rates.read_iops + volume.rates.write_iops > 0.0);
    let rows = busy.map(|volume| {
        let rates = &volume.rates;
        let slowest = [rates.read_latency_seconds, rates.write_latency_seconds]
            .into_iter()
            .flatten()
            .reduce(f64::max);
        [
            link(volume),
            text(chart::iops(rates.read_iops + rates.write_iops)),
            text(chart::throughput(
                rates.read_bytes_per_second + rates.write_bytes_per_second,
            )),
            text(slowest.map_or_default(chart::latency)),
        ]
    });
    card(
        &format!("Busiest {noun}s"),
        "",
        table(
            [kind, ">IOPS", "~>Throughput", "~>Latency"],
            rows,
            &format!("No {noun} has I/O at the moment."),
        ),
    )
}

fn work(descriptions: &[String], volumes: &[Summary]) -> Markup {
    let running = volumes
        .iter()
        .filter_map(|volume| Some((volume, volume.work?)))
        .take(ROWS);
    let rows: Vec<_> = running
        .map(|(volume, (kind, percent))| {
            [
                widgets::volume(&volume.name, volume.claim.as_deref()),
                text(kind),
                widgets::progress(percent),
            ]
        })
        .collect();
    html! {
        @if descriptions.is_empty() || !rows.is_empty() {
            (table(["Volume", "Operation", "Progress"], rows, "Nothing is running."))
        }
        ul.steps {
            @for description in descriptions.iter().take(ROWS) { li { (widgets::sentence(description)) } }
            @if descriptions.len() > ROWS { li { "and " (descriptions.len() - ROWS) " more" } }
        }
    }
}
