//! Handlers for the two metrics pages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use stor_cluster::operations::backups::schedule;
use stor_cluster::reconcile::status::summarize;

use crate::extract::Plain;
use crate::metrics::{cluster, volumes};
use crate::problem::Failure;
use crate::response::HandlerResult;
use crate::server::leader_proxy::LeaderProxy;

/// How long the public metrics page is cached.
const CACHE_TTL: Duration = Duration::from_millis(500);
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

fn text_response(text: Bytes) -> Response {
    ([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], text).into_response()
}

pub(in crate::handlers) async fn of_controller(
    State(proxy): State<Arc<LeaderProxy>>,
) -> Result<Response, Failure> {
    // The endpoint is public and can be scraped at any rate, so concurrent requests share one cached page.
    let mut last = proxy.metrics.lock().await;
    let text = match last.as_ref() {
        Some((at, text)) if at.elapsed() < CACHE_TTL => text.clone(),
        _ => {
            let text = Bytes::from(public_page(&proxy).await?);
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    drop(last);
    Ok(text_response(text))
}

async fn public_page(proxy: &LeaderProxy) -> Result<String, Failure> {
    let cluster = &proxy.cluster;
    let mut text = cluster::of_controller(cluster, proxy.response_counts.counts()).await?;
    let is_leader = cluster.raft.leadership().borrow().is_self && cluster.raft.has_live_leader();
    // A leader that has lost its majority exports no cluster state: it would contradict the new leader.
    if is_leader && let Ok(view) = cluster.read_view().await {
        let mut triage = cluster.triage(view).await?;
        let (status, volumes) = summarize(cluster, &mut triage).await?;
        let schedules = schedule::summaries(&mut triage.view).await?;
        text.push_str(&cluster::of_leader(triage.view, &status, &volumes, &schedules).await?);
    }
    Ok(text)
}

pub(super) async fn of_volumes(Plain(ctx): Plain) -> HandlerResult {
    Ok(text_response(volumes::page(&ctx).await?.into()))
}
