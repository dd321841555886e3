//! The part of a bundle that comes from the API: objects, events, the audit log and metrics.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use serde::Serialize;
use stor_api::client::{Client, Error, Filter};
use tokio::time::{Instant, timeout_at};

use super::archive::Archive;
use crate::error::{Exit, Failure};
use crate::output;

/// Time limit for one request.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The item that is listed as missing if the API cannot be used.
pub(super) const EVERYTHING: &str = "cluster/*";

type Fetch<'a> = LocalBoxFuture<'a, Result<String, Failure>>;

fn json<'a, T: Serialize>(call: impl Future<Output = Result<T, Error>> + 'a) -> Fetch<'a> {
    async move { output::json(&call.await?) }.boxed_local()
}

fn text<'a>(call: impl Future<Output = Result<String, Error>> + 'a) -> Fetch<'a> {
    async move { Ok(call.await?) }.boxed_local()
}

async fn before(deadline: Instant, fetch: Fetch<'_>) -> Result<String, Failure> {
    let expired = |_| Err(Failure::failed("not finished within --timeout"));
    timeout_at(deadline, fetch).await.unwrap_or_else(expired)
}

pub(super) async fn collect(archive: &mut Archive, client: &Client, deadline: Instant) {
    // Each controller serves its own metrics, even without a quorum.
    let controllers = client.per_url();
    let pages = controllers
        .iter()
        .map(|controller| before(deadline, text(controller.controller_metrics())));
    let (pages, status) = tokio::join!(join_all(pages), before(deadline, json(client.status())));
    for (number, (url, page)) in (1..).zip(client.urls().iter().zip(pages)) {
        let page = page.map(|page| format!("# {url}\n{page}"));
        let page = page.map_err(|failure| format!("{url}: {}", failure.title));
        archive.add(&format!("cluster/metrics-controller-{number}.txt"), page);
    }
    match status {
        // Every other request would fail after the same wait.
        Err(failure) if failure.exit == Exit::Unreachable => return archive.skip(EVERYTHING, &failure.title),
        status => archive.add("cluster/status.json", status.map_err(|failure| failure.title)),
    }
    let all = Filter::default();
    // The largest come last, so that they do not use up the time or the size limit.
    for (name, fetch) in [
        ("controllers.json", json(client.controllers())),
        ("catalogue.json", json(client.catalogue())),
        ("authority.json", json(client.authority())),
        ("nodes.json", json(client.nodes())),
        ("pools.json", json(client.pools())),
        ("disks.json", json(client.disks(&all))),
        ("mounts.json", json(client.mounts(&all))),
        ("classes.json", json(client.classes())),
        ("tenants.json", json(client.tenants())),
        ("tokens.json", json(client.tokens())),
        ("targets.json", json(client.targets())),
        ("schedules.json", json(client.schedules())),
        // The API never returns the credentials or the passphrase of a remote.
        ("remotes.json", json(client.remotes())),
        ("backup-jobs.json", json(client.backup_jobs(&all))),
        ("rebalance.json", json(client.rebalance())),
        ("engine-rollout.json", json(client.engine_rollout())),
        ("events.json", json(client.events(0))),
        ("audit.json", json(client.audit())),
        ("tombstones.json", json(client.tombstones(&all))),
        ("orphans.json", json(client.orphans(&all))),
        ("differences.json", json(client.differences())),
        ("volumes.json", json(client.volumes(&all))),
        ("snapshots.json", json(client.snapshots(&all))),
        ("metrics-volumes.txt", text(client.volume_metrics())),
    ] {
        let content = before(deadline, fetch).await;
        archive.add(
            &format!("cluster/{name}"),
            content.map_err(|failure| failure.title),
        );
    }
}
