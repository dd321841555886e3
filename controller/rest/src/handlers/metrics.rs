//! Metrics in the Prometheus text format.
//!
//! `/metrics` is public and covers the controller, the cluster's own nodes and pools, and object counts.
//! `/api/v1/metrics` requires a token and covers each volume. Only the leader has the nodes' reports.
//! docs/reference/metrics.md lists all metrics, and a test checks that list.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use stor_api::objects::{ReplicaState, Volume, VolumeState};
use stor_api::problem::Problem;
use stor_catalogue::load::{self, VolumeFilter};
use stor_cluster::cluster::{ClusterError, Context};
use stor_cluster::status;

use crate::extract::{NoParams, Params};
use crate::problem::Failure;
use crate::response::HandlerResult;
use crate::server::leader_proxy::LeaderProxy;

/// How long the public metrics page is cached.
const CACHE_TTL: Duration = Duration::from_millis(500);
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The name, type and help text of a metric.
type Metric = (&'static str, &'static str, &'static str);

const IS_LEADER: Metric = (
    "stor_controller_is_leader",
    "gauge",
    "1 if this controller is the leader.",
);
const HAS_LEADER: Metric = (
    "stor_controller_has_leader",
    "gauge",
    "1 if this controller is in contact with a leader that has a majority.",
);
const TERM: Metric = (
    "stor_raft_terms_total",
    "counter",
    "Current Raft term; increases with each election.",
);
const APPLIED: Metric = (
    "stor_raft_applied_entries_total",
    "counter",
    "Index of the last log entry applied to the catalogue.",
);
const CONTROLLERS: Metric = ("stor_controllers", "gauge", "Controllers in the cluster.");
const SESSIONS: Metric = (
    "stor_satellite_sessions",
    "gauge",
    "Satellites connected to this controller.",
);
const VOLUMES: Metric = ("stor_volumes", "gauge", "Volumes in the catalogue.");
const REPLICAS: Metric = ("stor_replicas", "gauge", "Replicas in the catalogue.");
const LAST_EVENT: Metric = (
    "stor_events_total",
    "counter",
    "Sequence number of the newest event.",
);
const RESPONSES: Metric = (
    "stor_api_answers_total",
    "counter",
    "API responses sent by this controller, by HTTP status class.",
);
const NODE_ONLINE: Metric = (
    "stor_node_online",
    "gauge",
    "Leader only: 1 if the node's satellite is online.",
);
const POOL_CAPACITY: Metric = (
    "stor_pool_capacity_bytes",
    "gauge",
    "Leader only: capacity of the pool.",
);
const POOL_FREE: Metric = (
    "stor_pool_free_bytes",
    "gauge",
    "Leader only: free space in the pool.",
);
const POOL_USABLE: Metric = (
    "stor_pool_usable",
    "gauge",
    "Leader only: 1 if the pool's node reports no error for the pool.",
);
const METADATA_CAPACITY: Metric = (
    "stor_pool_metadata_capacity_bytes",
    "gauge",
    "Leader only: metadata capacity of a thin pool.",
);
const METADATA_USED: Metric = (
    "stor_pool_metadata_used_bytes",
    "gauge",
    "Leader only: used metadata space of a thin pool.",
);
const VOLUMES_IN_STATE: Metric = ("stor_volumes_in_state", "gauge", "Leader only: volumes by state.");
const RESYNC_REMAINING: Metric = (
    "stor_resync_left_bytes",
    "gauge",
    "Leader only: bytes that remain to be copied to out-of-sync replicas.",
);
const VOLUME_METRICS: [Metric; 12] = [
    ("stor_volume_size_bytes", "gauge", "Size of the volume."),
    (
        "stor_volume_allocated_bytes",
        "gauge",
        "Space allocated by all replicas of the volume together.",
    ),
    ("stor_volume_replicas", "gauge", "Number of replicas."),
    (
        "stor_volume_in_sync_replicas",
        "gauge",
        "Number of in-sync replicas.",
    ),
    (
        "stor_volume_healthy",
        "gauge",
        "1 if every replica is in sync and online.",
    ),
    (
        "stor_volume_attached",
        "gauge",
        "1 if the volume is attached to a node.",
    ),
    (
        "stor_volume_resync_left_bytes",
        "gauge",
        "Bytes that remain to be copied to the volume's replicas.",
    ),
    (
        "stor_volume_reads_total",
        "counter",
        "Read requests since the volume's engine started.",
    ),
    ("stor_volume_read_bytes_total", "counter", "Bytes read."),
    ("stor_volume_writes_total", "counter", "Write requests."),
    ("stor_volume_written_bytes_total", "counter", "Bytes written."),
    ("stor_volume_flushes_total", "counter", "Flush requests."),
];
/// How long snapshots paused a volume's writes: the last pause, the 99th percentile and the maximum.
const WRITE_PAUSES: [Metric; 3] = [
    (
        "stor_volume_held_last_seconds",
        "gauge",
        "How long writes were paused for the last snapshot.",
    ),
    (
        "stor_volume_held_p99_seconds",
        "gauge",
        "99th percentile of the write pauses for the last 128 snapshots.",
    ),
    (
        "stor_volume_held_longest_seconds",
        "gauge",
        "Longest write pause for a snapshot since the volume's engine started.",
    ),
];

/// Metric names of release 0.1.0 that break the Prometheus conventions, keyed by their replacement. Both
/// names are served.
const ALIASES: [(&str, Metric); 6] = [
    (
        TERM.0,
        ("stor_raft_term", "counter", "Alias of stor_raft_terms_total."),
    ),
    (
        APPLIED.0,
        (
            "stor_raft_applied_index",
            "counter",
            "Alias of stor_raft_applied_entries_total.",
        ),
    ),
    (
        LAST_EVENT.0,
        ("stor_last_event", "counter", "Alias of stor_events_total."),
    ),
    (
        WRITE_PAUSES[0].0,
        (
            "stor_volume_held_last_microseconds",
            "gauge",
            "stor_volume_held_last_seconds in microseconds.",
        ),
    ),
    (
        WRITE_PAUSES[1].0,
        (
            "stor_volume_held_p99_microseconds",
            "gauge",
            "stor_volume_held_p99_seconds in microseconds.",
        ),
    ),
    (
        WRITE_PAUSES[2].0,
        (
            "stor_volume_held_longest_microseconds",
            "gauge",
            "stor_volume_held_longest_seconds in microseconds.",
        ),
    ),
];

/// All volume states. Each has a series, even if no volume is in that state.
const STATES: [VolumeState; 8] = [
    VolumeState::Creating,
    VolumeState::Healthy,
    VolumeState::Degraded,
    VolumeState::Unknown,
    VolumeState::Suspended,
    VolumeState::Failed,
    VolumeState::CatalogueBehind,
    VolumeState::Deleting,
];

/// A metrics page under construction. Samples are grouped by metric, as the text format requires.
#[derive(Default)]
struct Page(BTreeMap<&'static str, (Metric, String)>);

impl Page {
    fn put(&mut self, metric: Metric, labels: &[(&str, &str)], value: u64) {
        self.sample(metric, labels, value);
        self.put_alias(metric, labels, value);
    }

    /// Adds a duration in seconds, and in microseconds under its alias.
    fn put_duration(&mut self, metric: Metric, labels: &[(&str, &str)], microseconds: u64) {
        let seconds = format_args!("{}.{:06}", microseconds / 1_000_000, microseconds % 1_000_000);
        self.sample(metric, labels, seconds);
        self.put_alias(metric, labels, microseconds);
    }

    fn put_alias(&mut self, metric: Metric, labels: &[(&str, &str)], value: u64) {
        if let Some((_, alias)) = ALIASES.iter().find(|(name, _)| *name == metric.0) {
            self.sample(*alias, labels, value);
        }
    }

    fn sample(&mut self, metric: Metric, labels: &[(&str, &str)], value: impl Display) {
        let (_, lines) = self.0.entry(metric.0).or_insert_with(|| (metric, String::new()));
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)))
            .collect();
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        // Writing to a String does not fail.
        let _ok = writeln!(lines, "{}{labels} {value}", metric.0);
    }

    fn text(self) -> String {
        let mut text = String::new();
        for ((name, kind, help), lines) in self.0.into_values() {
            let _ok = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{lines}");
        }
        text
    }
}

/// Escapes a label value for the text format. Pool names come from node reports and may contain any
/// character.
fn escaped(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn text_response(text: Bytes) -> Response {
    ([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], text).into_response()
}

/// Get the controller and cluster metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", operation_id = "controller_metrics", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = "default", body = Problem)))]
pub(super) async fn of_controller(State(proxy): State<Arc<LeaderProxy>>) -> Result<Response, Failure> {
    // The endpoint is public and can be scraped at any rate, so concurrent requests share one cached page.
    let mut last = proxy.metrics.lock().await;
    let text = match last.as_ref() {
        Some((at, text)) if at.elapsed() < CACHE_TTL => text.clone(),
        _ => {
            let text = Bytes::from(gather(&proxy).await?.text());
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    drop(last);
    Ok(text_response(text))
}

async fn gather(proxy: &LeaderProxy) -> Result<Page, ClusterError> {
    let cluster = &proxy.cluster;
    let leadership = cluster.raft.leadership().borrow().clone();
    let applied = *cluster.raft.applied().borrow();
    let mut view = cluster.local_read_view().await?;
    let (volumes, replicas) = load::counts(view.rows()).await?;
    let event = load::last_event(view.rows()).await?;
    let mut page = Page::default();
    page.put(IS_LEADER, &[], u64::from(leadership.is_self));
    page.put(HAS_LEADER, &[], u64::from(cluster.raft.has_live_leader()));
    page.put(TERM, &[], leadership.term);
    page.put(APPLIED, &[], applied);
    page.put(CONTROLLERS, &[], cluster.raft.members().len() as u64);
    page.put(SESSIONS, &[], cluster.sessions.count() as u64);
    page.put(VOLUMES, &[], volumes);
    page.put(REPLICAS, &[], replicas);
    page.put(LAST_EVENT, &[], event);
    for (class, count) in proxy.response_counts.counts() {
        page.put(RESPONSES, &[("status", class)], count);
    }
    if !leadership.is_self {
        return Ok(page);
    }
    let nodes = load::nodes(view.rows()).await?;
    // List the nodes from the catalogue, because a new leader has no report from a node that is down. This
    // page is public, so the nodes of tenants are omitted.
    for row in nodes.iter().filter(|row| row.tenant.is_none()) {
        let node = row.name.as_str();
        // Right after an election, the satellites that were online have not reconnected yet.
        let is_expected = row.online == Some(true)
            && view.observations.last(node).is_none()
            && !cluster.grace_period_over();
        page.put(
            NODE_ONLINE,
            &[("node", node)],
            u64::from(view.observations.online(node) || is_expected),
        );
        for (pool, report) in view
            .observations
            .last(node)
            .iter()
            .flat_map(|node_report| &node_report.pools)
        {
            let labels = [("node", node), ("pool", pool.as_str())];
            page.put(POOL_CAPACITY, &labels, report.capacity_bytes);
            page.put(POOL_FREE, &labels, report.free_bytes);
            page.put(POOL_USABLE, &labels, u64::from(report.error.is_empty()));
            if report.metadata_capacity_bytes > 0 {
                page.put(METADATA_CAPACITY, &labels, report.metadata_capacity_bytes);
                page.put(METADATA_USED, &labels, report.metadata_used_bytes);
            }
        }
    }
    let rows = load::volumes_matching(view.rows(), VolumeFilter::All).await?;
    let mut states = BTreeMap::from(STATES.map(|state| (status::volume_state_name(state), 0_u64)));
    let mut remaining = 0;
    for row in &rows {
        let volume = status::volume(row, &view.observations);
        *states.entry(status::volume_state_name(volume.state)).or_default() += 1;
        remaining += resync_remaining(&volume);
    }
    for (state, count) in &states {
        page.put(VOLUMES_IN_STATE, &[("state", state)], *count);
    }
    page.put(RESYNC_REMAINING, &[], remaining);
    Ok(page)
}

fn resync_remaining(volume: &Volume) -> u64 {
    let remaining = volume
        .replicas
        .iter()
        .filter_map(|replica| replica.resync_left_bytes);
    remaining.sum()
}

/// Get the metrics of each volume that the caller can access, in the Prometheus text format.
#[utoipa::path(get, path = "/api/v1/metrics", operation_id = "volumes_metrics", tag = "volumes",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = "default", body = Problem)))]
pub(super) async fn of_volumes(Extension(ctx): Extension<Context>, _: Params<NoParams>) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut rows = load::volumes_matching(view.rows(), VolumeFilter::All).await?;
    rows.retain(|row| view.may_see(row.spec.tenant.as_ref()));
    let mut page = Page::default();
    for row in &rows {
        let volume = status::volume(row, &view.observations);
        let mut labels = vec![("volume", volume.name.as_str())];
        if let Some(tenant) = &volume.tenant {
            labels.push(("tenant", tenant));
        }
        for (metric, value) in VOLUME_METRICS.into_iter().zip(values(&volume)) {
            page.put(metric, &labels, value);
        }
        let counters = volume
            .attachments
            .first()
            .map(|first| first.counters)
            .unwrap_or_default();
        let pauses = [
            counters.held_last_us,
            counters.held_p99_us,
            counters.held_longest_us,
        ];
        for (metric, microseconds) in WRITE_PAUSES.into_iter().zip(pauses) {
            page.put_duration(metric, &labels, microseconds);
        }
    }
    Ok(text_response(page.text().into()))
}

/// Returns the values of a volume's metrics, in the order of [`VOLUME_METRICS`].
fn values(volume: &Volume) -> [u64; 12] {
    let count = |predicate: fn(&stor_api::objects::Replica) -> bool| {
        volume
            .replicas
            .iter()
            .filter(|replica| predicate(replica))
            .count() as u64
    };
    let replicas = volume.replicas.len() as u64;
    let healthy = count(|replica| replica.state == ReplicaState::InSync);
    let attachment = volume.attachments.first();
    let counters = attachment
        .map(|attachment| attachment.counters)
        .unwrap_or_default();
    [
        volume.size_bytes,
        volume
            .replicas
            .iter()
            .map(|replica| replica.allocated_bytes)
            .sum(),
        replicas,
        count(|replica| replica.in_sync),
        u64::from(healthy == replicas && replicas > 0),
        u64::from(attachment.is_some()),
        resync_remaining(volume),
        counters.reads,
        counters.read_bytes,
        counters.writes,
        counters.written_bytes,
        counters.flushes,
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PUBLIC_METRICS: [Metric; 18] = [
        IS_LEADER,
        HAS_LEADER,
        TERM,
        APPLIED,
        CONTROLLERS,
        SESSIONS,
        VOLUMES,
        REPLICAS,
        LAST_EVENT,
        RESPONSES,
        NODE_ONLINE,
        POOL_CAPACITY,
        POOL_FREE,
        POOL_USABLE,
        METADATA_CAPACITY,
        METADATA_USED,
        VOLUMES_IN_STATE,
        RESYNC_REMAINING,
    ];

    #[test]
    fn documentation_lists_exactly_the_exported_metrics() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        let text = std::fs::read_to_string(path).unwrap();
        let documented: BTreeSet<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("| `stor_")?.split('`').next())
            .collect();
        let all = PUBLIC_METRICS.iter().chain(&VOLUME_METRICS).chain(&WRITE_PAUSES);
        let all = all.chain(ALIASES.iter().map(|(_, alias)| alias));
        let exported: BTreeSet<&str> = all.map(|metric| metric.0.trim_start_matches("stor_")).collect();
        assert_eq!(documented, exported);
    }

    #[test]
    fn names_follow_the_prometheus_conventions() {
        for (name, kind, _) in PUBLIC_METRICS.iter().chain(&VOLUME_METRICS).chain(&WRITE_PAUSES) {
            assert_eq!(name.ends_with("_total"), *kind == "counter", "{name}");
            assert!(!name.contains("microseconds"), "{name}");
        }
    }

    #[test]
    fn alias_has_the_same_value_in_its_own_unit() {
        let mut page = Page::default();
        page.put(TERM, &[], 7);
        page.put_duration(WRITE_PAUSES[0], &[("volume", "db1")], 2_000_450);
        let text = page.text();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            "stor_raft_term 7",
            "stor_raft_terms_total 7",
            "stor_volume_held_last_microseconds{volume=\"db1\"} 2000450",
            "stor_volume_held_last_seconds{volume=\"db1\"} 2.000450",
        ];
        assert_eq!(samples, expected);
    }

    #[test]
    fn every_volume_state_has_a_series() {
        let schema = serde_json::to_value(<VolumeState as utoipa::PartialSchema>::schema()).unwrap();
        assert_eq!(
            schema["enum"],
            serde_json::json!(STATES.map(status::volume_state_name))
        );
    }

    #[test]
    fn metrics_have_one_header_and_escaped_labels() {
        let mut page = Page::default();
        page.put(NODE_ONLINE, &[("node", "s1")], 1);
        page.put(POOL_FREE, &[("node", "s1"), ("pool", "a\"} 1\nevil")], 2);
        page.put(NODE_ONLINE, &[("node", "s2")], 0);
        insta::assert_snapshot!(page.text());
    }
}
