//! Metrics in Prometheus' text format. `/metrics` is for everybody and tells of the controller, the cluster's own nodes and
//! pools, and numbers; `/api/v1/metrics` wants a token and tells of each volume. The leader alone has heard the nodes.
//! docs/metrics.md lists them all; a test compares.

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
use stor_catalogue::load::{self, Which};
use stor_cluster::cluster::{Context, Trouble};
use stor_cluster::status;

use crate::extract::{Nothing, Params};
use crate::problem::Failure;
use crate::response::Answer;
use crate::server::leader_proxy::Front;

/// As long the open ones are the same for everybody.
const FOR: Duration = Duration::from_millis(500);
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Name, kind, and what it is.
type Metric = (&'static str, &'static str, &'static str);

const IS_LEADER: Metric = (
    "stor_controller_is_leader",
    "gauge",
    "1 on the leading controller.",
);
const HAS_LEADER: Metric = (
    "stor_controller_has_leader",
    "gauge",
    "1 when a leader is heard and has a majority.",
);
const TERM: Metric = ("stor_raft_terms_total", "counter", "Elections so far.");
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
const LAST_EVENT: Metric = ("stor_events_total", "counter", "Number of the newest event.");
const ANSWERS: Metric = (
    "stor_api_answers_total",
    "counter",
    "Answers of this controller's API, by class of status.",
);
const NODE_ONLINE: Metric = (
    "stor_node_online",
    "gauge",
    "Leader only: 1 while the node's satellite is heard.",
);
const POOL_CAPACITY: Metric = (
    "stor_pool_capacity_bytes",
    "gauge",
    "Leader only: size of the pool.",
);
const POOL_FREE: Metric = ("stor_pool_free_bytes", "gauge", "Leader only: room in the pool.");
const POOL_USABLE: Metric = (
    "stor_pool_usable",
    "gauge",
    "Leader only: 1 while the pool's node finds nothing wrong with it.",
);
const METADATA_CAPACITY: Metric = (
    "stor_pool_metadata_capacity_bytes",
    "gauge",
    "Leader only: size of a thin pool's metadata.",
);
const METADATA_USED: Metric = (
    "stor_pool_metadata_used_bytes",
    "gauge",
    "Leader only: what is used of a thin pool's metadata.",
);
const VOLUMES_IN: Metric = ("stor_volumes_in_state", "gauge", "Leader only: volumes by state.");
const SYNCING: Metric = (
    "stor_resync_left_bytes",
    "gauge",
    "Leader only: what is still to be copied to replicas that are not in sync.",
);
const OF_VOLUME: [Metric; 12] = [
    ("stor_volume_size_bytes", "gauge", "Size."),
    (
        "stor_volume_allocated_bytes",
        "gauge",
        "What its replicas take, all together.",
    ),
    ("stor_volume_replicas", "gauge", "Replicas."),
    ("stor_volume_in_sync_replicas", "gauge", "Replicas in sync."),
    (
        "stor_volume_healthy",
        "gauge",
        "1 while every replica is in sync and reached.",
    ),
    ("stor_volume_attached", "gauge", "1 while a node uses it."),
    (
        "stor_volume_resync_left_bytes",
        "gauge",
        "What is still to be copied to its replicas.",
    ),
    (
        "stor_volume_reads_total",
        "counter",
        "Reads since its engine started.",
    ),
    ("stor_volume_read_bytes_total", "counter", "Bytes read."),
    ("stor_volume_writes_total", "counter", "Writes."),
    ("stor_volume_written_bytes_total", "counter", "Bytes written."),
    ("stor_volume_flushes_total", "counter", "Flushes."),
];
/// How long snapshots held a volume's writes: the last time, at the 99th percentile, and at most.
const HELD: [Metric; 3] = [
    (
        "stor_volume_held_last_seconds",
        "gauge",
        "How long writes were held for the last snapshot.",
    ),
    (
        "stor_volume_held_p99_seconds",
        "gauge",
        "How long writes were held for snapshots, at the 99th percentile of the last 128.",
    ),
    (
        "stor_volume_held_longest_seconds",
        "gauge",
        "How long writes were held for a snapshot at most, since its engine started.",
    ),
];

/// Names of release 0.1.0 that break the Prometheus conventions, each with its successor. Both are served.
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
        HELD[0].0,
        (
            "stor_volume_held_last_microseconds",
            "gauge",
            "stor_volume_held_last_seconds in microseconds.",
        ),
    ),
    (
        HELD[1].0,
        (
            "stor_volume_held_p99_microseconds",
            "gauge",
            "stor_volume_held_p99_seconds in microseconds.",
        ),
    ),
    (
        HELD[2].0,
        (
            "stor_volume_held_longest_microseconds",
            "gauge",
            "stor_volume_held_longest_seconds in microseconds.",
        ),
    ),
];

/// Every state has a series, also while no volume is in it.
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

/// Lines by metric, as the format wants them.
#[derive(Default)]
struct Page(BTreeMap<&'static str, (Metric, String)>);

impl Page {
    fn put(&mut self, metric: Metric, labels: &[(&str, &str)], value: u64) {
        self.sample(metric, labels, value);
        self.put_alias(metric, labels, value);
    }

    /// Adds a duration in seconds. Its alias has microseconds.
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

/// As the format has it; nodes say what their pools are called.
fn escaped(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn answered(text: Bytes) -> Response {
    ([(header::CONTENT_TYPE, TEXT)], text).into_response()
}

/// Prometheus text format.
#[utoipa::path(get, path = "/metrics", operation_id = "controller_metrics", tag = "controller",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = "default", body = Problem)))]
pub(super) async fn of_controller(State(front): State<Arc<Front>>) -> Result<Response, Failure> {
    // For all who ask at the same time: anybody may, as often as he likes.
    let mut last = front.metrics.lock().await;
    let text = match last.as_ref() {
        Some((at, text)) if at.elapsed() < FOR => text.clone(),
        _ => {
            let text = Bytes::from(gather(&front).await?.text());
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    drop(last);
    Ok(answered(text))
}

async fn gather(front: &Front) -> Result<Page, Trouble> {
    let cluster = &front.cluster;
    let leadership = cluster.raft.leadership().borrow().clone();
    let applied = *cluster.raft.applied().borrow();
    let mut look = cluster.look_local().await?;
    let (volumes, replicas) = load::counts(look.rows()).await?;
    let event = load::last_event(look.rows()).await?;
    let mut page = Page::default();
    page.put(IS_LEADER, &[], u64::from(leadership.is_self));
    page.put(HAS_LEADER, &[], u64::from(cluster.raft.is_led()));
    page.put(TERM, &[], leadership.term);
    page.put(APPLIED, &[], applied);
    page.put(CONTROLLERS, &[], cluster.raft.members().len() as u64);
    page.put(SESSIONS, &[], cluster.sessions.count() as u64);
    page.put(VOLUMES, &[], volumes);
    page.put(REPLICAS, &[], replicas);
    page.put(LAST_EVENT, &[], event);
    for (class, count) in front.answers.counts() {
        page.put(ANSWERS, &[("status", class)], count);
    }
    if !leadership.is_self {
        return Ok(page);
    }
    let nodes = load::nodes(look.rows()).await?;
    // The nodes come from the catalogue, because a new leader never hears from one that is down. Everybody may read
    // this page, so the nodes of tenants are left out.
    for row in nodes.iter().filter(|row| row.tenant.is_none()) {
        let node = row.name.as_str();
        // Right after an election, the satellites that were online have not connected yet.
        let is_expected = row.online == Some(true) && look.seen.last(node).is_none() && !cluster.settled();
        page.put(
            NODE_ONLINE,
            &[("node", node)],
            u64::from(look.seen.online(node) || is_expected),
        );
        for (pool, report) in look.seen.last(node).iter().flat_map(|heard| &heard.pools) {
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
    let rows = load::volumes_which(look.rows(), Which::All).await?;
    let mut states = BTreeMap::from(STATES.map(|state| (status::volume_word(state), 0_u64)));
    let mut left = 0;
    for row in &rows {
        let volume = status::volume(row, &look.seen);
        *states.entry(status::volume_word(volume.state)).or_default() += 1;
        left += still_to_copy(&volume);
    }
    for (state, count) in &states {
        page.put(VOLUMES_IN, &[("state", state)], *count);
    }
    page.put(SYNCING, &[], left);
    Ok(page)
}

fn still_to_copy(volume: &Volume) -> u64 {
    let left = volume
        .replicas
        .iter()
        .filter_map(|replica| replica.resync_left_bytes);
    left.sum()
}

/// Metrics of each volume that whoever asks may see, in Prometheus' text format.
#[utoipa::path(get, path = "/api/v1/metrics", operation_id = "volumes_metrics", tag = "volumes",
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = "default", body = Problem)))]
pub(super) async fn of_volumes(Extension(ctx): Extension<Context>, _: Params<Nothing>) -> Answer {
    let mut look = ctx.look().await?;
    let mut rows = load::volumes_which(look.rows(), Which::All).await?;
    rows.retain(|row| look.may_see(row.wish.tenant.as_ref()));
    let mut page = Page::default();
    for row in &rows {
        let volume = status::volume(row, &look.seen);
        let mut labels = vec![("volume", volume.name.as_str())];
        if let Some(tenant) = &volume.tenant {
            labels.push(("tenant", tenant));
        }
        for (metric, value) in OF_VOLUME.into_iter().zip(values(&volume)) {
            page.put(metric, &labels, value);
        }
        let counters = volume
            .attachments
            .first()
            .map(|first| first.counters)
            .unwrap_or_default();
        let held = [
            counters.held_last_us,
            counters.held_p99_us,
            counters.held_longest_us,
        ];
        for (metric, microseconds) in HELD.into_iter().zip(held) {
            page.put_duration(metric, &labels, microseconds);
        }
    }
    Ok(answered(page.text().into()))
}

/// In the order of [`OF_VOLUME`].
fn values(volume: &Volume) -> [u64; 12] {
    let count = |is: fn(&stor_api::objects::Replica) -> bool| {
        volume.replicas.iter().filter(|replica| is(replica)).count() as u64
    };
    let replicas = volume.replicas.len() as u64;
    let well = count(|replica| replica.state == ReplicaState::InSync);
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
        u64::from(well == replicas && replicas > 0),
        u64::from(attachment.is_some()),
        still_to_copy(volume),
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

    const OPEN: [Metric; 18] = [
        IS_LEADER,
        HAS_LEADER,
        TERM,
        APPLIED,
        CONTROLLERS,
        SESSIONS,
        VOLUMES,
        REPLICAS,
        LAST_EVENT,
        ANSWERS,
        NODE_ONLINE,
        POOL_CAPACITY,
        POOL_FREE,
        POOL_USABLE,
        METADATA_CAPACITY,
        METADATA_USED,
        VOLUMES_IN,
        SYNCING,
    ];

    #[test]
    fn the_documentation_lists_them_all_and_no_others() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
        let text = std::fs::read_to_string(path).unwrap();
        let told: BTreeSet<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("| `stor_")?.split('`').next())
            .collect();
        let all = OPEN.iter().chain(&OF_VOLUME).chain(&HELD);
        let all = all.chain(ALIASES.iter().map(|(_, alias)| alias));
        let made: BTreeSet<&str> = all.map(|metric| metric.0.trim_start_matches("stor_")).collect();
        assert_eq!(told, made);
    }

    #[test]
    fn names_follow_the_prometheus_conventions() {
        for (name, kind, _) in OPEN.iter().chain(&OF_VOLUME).chain(&HELD) {
            assert_eq!(name.ends_with("_total"), *kind == "counter", "{name}");
            assert!(!name.contains("microseconds"), "{name}");
        }
    }

    #[test]
    fn an_alias_has_the_same_value_in_its_own_unit() {
        let mut page = Page::default();
        page.put(TERM, &[], 7);
        page.put_duration(HELD[0], &[("volume", "db1")], 2_000_450);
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
    fn every_state_of_the_api_has_a_series() {
        let schema = serde_json::to_value(<VolumeState as utoipa::PartialSchema>::schema()).unwrap();
        assert_eq!(schema["enum"], serde_json::json!(STATES.map(status::volume_word)));
    }

    #[test]
    fn one_head_for_each_and_no_label_breaks_out() {
        let mut page = Page::default();
        page.put(NODE_ONLINE, &[("node", "s1")], 1);
        page.put(POOL_FREE, &[("node", "s1"), ("pool", "a\"} 1\nevil")], 2);
        page.put(NODE_ONLINE, &[("node", "s2")], 0);
        insta::assert_snapshot!(page.text());
    }
}
