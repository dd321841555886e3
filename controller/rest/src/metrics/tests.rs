use std::collections::BTreeSet;

use prometheus::proto::MetricType;
use stor_api::objects::{Check, Counters, Mirror, MirrorState, Severity, VolumeState};
use stor_decisions::status::volume_state_name;
use stor_proto::satellite::{EngineCounters, LatencyHistogram, ReplicaCounters};

use super::cluster::{STATES, add_checks};
use super::definitions as metric;
use super::io::{Engine, MAX_HISTOGRAMS, Replica};
use super::page::Page;
use super::volumes::{VolumeSample, add_mirrors, add_volumes};

fn samples(page: Page) -> Vec<String> {
    let text = page.into_text();
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

/// Counters of an engine with three replicas. Every histogram has `count` requests in each bucket.
fn counters(count: u64, sum_us: u64) -> EngineCounters {
    let latency = Some(LatencyHistogram {
        buckets: vec![count; 11],
        sum_us,
    });
    let replica = |replica| ReplicaCounters {
        replica,
        latency: latency.clone(),
        errors: 5,
    };
    EngineCounters {
        read_latency: latency.clone(),
        write_latency: latency.clone(),
        flush_latency: latency.clone(),
        errors: 4,
        replicas: (1..=3).map(replica).collect(),
        ..EngineCounters::default()
    }
}

fn attached<'a>(name: &'a str, node: &'a str, counters: &'a EngineCounters) -> VolumeSample<'a> {
    let replicas = counters.replicas.iter().map(|counters| Replica {
        id: counters.replica.to_string(),
        node,
        counters,
    });
    VolumeSample {
        labels: vec![("volume", name)],
        engines: vec![Engine {
            node,
            counters,
            replicas: replicas.collect(),
        }],
        ..VolumeSample::default()
    }
}

#[test]
fn documentation_lists_exactly_the_exported_metrics() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    let text = std::fs::read_to_string(path).unwrap();
    let documented: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    assert_eq!(documented, metric::ALL.iter().map(|metric| metric.name).collect());
}

#[test]
fn every_name_follows_the_prometheus_conventions() {
    for metric in metric::ALL {
        let is_counter = metric.kind == MetricType::COUNTER;
        assert_eq!(metric.name.ends_with("_total"), is_counter, "{}", metric.name);
        assert!(!metric.name.contains("microseconds"), "{}", metric.name);
    }
}

#[test]
fn every_volume_state_has_a_series() {
    let schema = serde_json::to_value(<VolumeState as utoipa::PartialSchema>::schema()).unwrap();
    assert_eq!(schema["enum"], serde_json::json!(STATES.map(volume_state_name)));
}

#[test]
fn metrics_have_one_header_and_escaped_labels() {
    let mut page = Page::default();
    page.integers(
        metric::POOL_FREE,
        [
            (vec![("pool", "a\"} 1\nevil")], 1 << 50),
            (vec![("pool", "b")], 0),
        ],
    );
    page.integers(metric::POOL_USABLE, []);
    let expected = r#"# HELP stor_pool_free_bytes Leader only: free space in the pool.
# TYPE stor_pool_free_bytes gauge
stor_pool_free_bytes{pool="a\"} 1\nevil"} 1125899906842624
stor_pool_free_bytes{pool="b"} 0
"#;
    assert_eq!(page.into_text(), expected);
}

#[test]
fn health_checks_are_counted_without_object_names() {
    let check = |severity, objects: &[&str]| Check {
        code: "SCRUB_FOUND".into(),
        severity,
        message: "db1".into(),
        objects: objects.iter().map(ToString::to_string).collect(),
        remedy: "db1".into(),
    };
    let mut page = Page::default();
    let checks = [
        check(Severity::Warning, &["volume/db1", "volume/db2"]),
        check(Severity::Warning, &["volume/db3"]),
        check(Severity::Error, &["volume/db4"]),
    ];
    add_checks(&mut page, &checks);
    let expected = [
        r#"stor_health_check{code="SCRUB_FOUND",severity="error"} 1"#,
        r#"stor_health_check{code="SCRUB_FOUND",severity="warning"} 3"#,
    ];
    assert_eq!(samples(page), expected);
}

#[test]
fn buckets_are_cumulative_and_durations_are_in_seconds() {
    let counters = counters(2, 1_500_000);
    let mut volume = attached("db1", "n1", &counters);
    volume.counters = Counters {
        held_last_us: 2_000_450,
        ..Counters::default()
    };
    let mut page = Page::default();
    add_volumes(&mut page, &[volume]);
    let samples = samples(page);
    for expected in [
        r#"stor_volume_held_last_seconds{volume="db1"} 2.00045"#,
        r#"stor_volume_io_requests_total{volume="db1",node="n1"} 66"#,
        r#"stor_volume_io_seconds_total{volume="db1",node="n1"} 4.5"#,
        r#"stor_volume_io_errors_total{volume="db1",node="n1"} 4"#,
        r#"stor_volume_io_latency_seconds_bucket{volume="db1",node="n1",operation="read",le="0.0001"} 2"#,
        r#"stor_volume_io_latency_seconds_bucket{volume="db1",node="n1",operation="read",le="10"} 20"#,
        r#"stor_volume_io_latency_seconds_bucket{volume="db1",node="n1",operation="read",le="+Inf"} 22"#,
        r#"stor_replica_io_errors_total{volume="db1",node="n1",replica="2"} 5"#,
        r#"stor_replica_io_latency_seconds_sum{volume="db1",node="n1",replica="3"} 1.5"#,
        "stor_latency_histograms_omitted 0",
    ] {
        assert!(
            samples.iter().any(|line| line == expected),
            "no {expected} in {samples:#?}"
        );
    }
}

#[test]
fn page_of_ten_thousand_attached_volumes_is_bounded_and_keeps_the_slowest() {
    const VOLUMES: usize = 10_000;
    // Names of the maximum length.
    let names: Vec<String> = (0..VOLUMES).map(|number| format!("{number:v>63}")).collect();
    let long = "n".repeat(63);
    let (usual, slow) = (counters(1 << 30, 1 << 40), counters(1, u64::MAX));
    let volumes = names.iter().enumerate().map(|(number, name)| {
        let mut volume = attached(name, &long, if number == VOLUMES - 1 { &slow } else { &usual });
        volume.labels.push(("tenant", &long));
        volume.last_backup = Some(jiff::Timestamp::MAX);
        volume.backup_due = volume.last_backup;
        volume
    });
    let mut page = Page::default();
    add_volumes(&mut page, &volumes.collect::<Vec<_>>());
    let text = page.into_text();
    assert!(text.len() < stor_raft::MAX_RESPONSE_BODY_BYTES, "{}", text.len());
    let series = text.lines().filter(|line| !line.starts_with('#')).count();
    assert_eq!(series, VOLUMES * (15 + 2 + 3 + 3) + MAX_HISTOGRAMS * 13 + 1);
    assert!(text.ends_with("stor_latency_histograms_omitted 58500\n"));
    assert!(text.contains(&format!(
        "stor_replica_io_latency_seconds_count{{volume=\"{}\"",
        names[VOLUMES - 1]
    )));
}

#[test]
fn only_a_standby_reports_the_time_of_its_data() {
    let mirrors = [MirrorState::Standby, MirrorState::Primary].map(|state| Mirror {
        name: state.word().into(),
        state,
        behind: true,
        data_time: Some("1970-01-01T00:01:00.500Z".into()),
        conflict: (state == MirrorState::Primary).then(String::new),
        ..Mirror::default()
    });
    let mut page = Page::default();
    add_mirrors(&mut page, &mirrors);
    let expected = [
        r#"stor_mirror_data_timestamp_seconds{volume="standby"} 60"#,
        r#"stor_mirror_behind{volume="standby"} 1"#,
        r#"stor_mirror_conflict{volume="standby"} 0"#,
        r#"stor_mirror_conflict{volume="primary"} 1"#,
    ];
    assert_eq!(samples(page), expected);
}
