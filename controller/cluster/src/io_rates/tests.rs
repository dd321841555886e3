//! Tests of the I/O rates, with a simulated clock.
#![allow(clippy::float_cmp, reason = "the test values are exact")]

use std::sync::Arc;
use std::time::Instant;

use stor_api::objects::{IoReport, NamedIo};
use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::{NodeReport, Observations};
use stor_proto::satellite::{EngineCounters, EngineStatus, LatencyHistogram, Status};
use stor_replication::ids::{Epoch, VolumeId};
use uuid::Uuid;

use super::history::MAX_SAMPLES;
use super::{IoHistory, Meter, SAMPLE_INTERVAL};

/// Volume `v{number}`, attached on `nodes`. The first node is the primary.
fn volume(number: u128, nodes: &[&str]) -> Volume {
    let attachment = Attachment {
        transport: "socket".into(),
        read_only: false,
        purpose: Purpose::User,
        detaching: false,
        shared: true,
        number: 0,
    };
    let mut row = crate::samples::volume();
    row.name = format!("v{number}");
    row.row.volume = VolumeId(Uuid::from_u128(number));
    row.row.view.epoch = Epoch(1);
    row.row.owner = Some(nodes[0].to_owned());
    row.secondaries = nodes[1..]
        .iter()
        .map(|node| ((*node).to_owned(), attachment.clone()))
        .collect();
    row.attachment = Some(attachment);
    row
}

/// An engine whose status omits the latencies, and that has executed `writes` writes of 4 KiB.
fn unmeasured(volume: u128, writes: u64) -> EngineStatus {
    EngineStatus {
        volume_id: Uuid::from_u128(volume).to_string(),
        epoch: 1,
        counters: Some(EngineCounters {
            writes,
            written_bytes: writes * 4096,
            ..EngineCounters::default()
        }),
        ..EngineStatus::default()
    }
}

/// An engine whose own clients have completed `writes` writes of 4 KiB, each in 2 ms.
fn engine(volume: u128, writes: u64) -> EngineStatus {
    let histogram = |count| {
        let mut buckets = vec![0; 11];
        buckets[3] = count;
        let sum_us = count * 2000;
        Some(LatencyHistogram { buckets, sum_us })
    };
    // The released counters also include forwarded requests.
    let mut engine = unmeasured(volume, writes * 2);
    let counters = engine.counters.as_mut().unwrap();
    (counters.read_latency, counters.write_latency) = (histogram(0), histogram(writes));
    counters.client_written_bytes = writes * 4096;
    engine
}

struct Leader {
    rows: Vec<Volume>,
    meter: Meter,
    history: IoHistory,
    now: Instant,
    reports: std::collections::BTreeMap<String, Arc<NodeReport>>,
}

impl Leader {
    fn new(rows: Vec<Volume>) -> Self {
        Self {
            rows,
            meter: Meter::default(),
            history: IoHistory::default(),
            now: Instant::now(),
            reports: [].into(),
        }
    }

    /// Takes the next sample after the given nodes have reported. Returns the cluster's write IOPS.
    fn sample<const N: usize>(&mut self, reports: [(&str, Vec<EngineStatus>); N]) -> f64 {
        self.now += SAMPLE_INTERVAL;
        for (node, engines) in reports {
            let status = Status {
                engines,
                ..Status::default()
            };
            let report = NodeReport::new(status, self.now, String::new());
            self.reports.insert(node.to_owned(), Arc::new(report));
        }
        let observed = Observations::new(self.reports.clone(), self.now);
        let active = self.meter.measure(&observed, self.now);
        self.history.push(String::new(), active, &self.rows, &observed);
        self.report().total.write_iops
    }

    fn report(&self) -> IoReport {
        self.history.report(&self.rows, true, |_| true, 20)
    }
}

fn iops(list: &[NamedIo]) -> Vec<(&str, f64)> {
    list.iter()
        .map(|io| (io.name.as_str(), io.rates.write_iops))
        .collect()
}

#[test]
fn rates_follow_the_counters_and_fall_to_zero() {
    let mut leader = Leader::new(vec![volume(1, &["k1"])]);
    assert_eq!(leader.sample([("k1", vec![engine(1, 9000)])]), 0.0);
    assert_eq!(leader.sample([("k1", vec![engine(1, 9300)])]), 100.0);
    let total = leader.report().total;
    assert_eq!(total.write_bytes_per_second, 409_600.0);
    assert_eq!(
        (total.read_latency_seconds, total.write_latency_seconds),
        (None, Some(0.002))
    );
    assert_eq!(leader.sample([("k1", vec![engine(1, 9300)])]), 0.0);
    assert_eq!(leader.sample([("k1", vec![engine(1, 9330)])]), 10.0);
    let history: Vec<_> = leader
        .report()
        .history
        .iter()
        .map(|at| at.rates.write_iops)
        .collect();
    assert_eq!(history, [0.0, 100.0, 0.0, 10.0]);
}

#[test]
fn constant_load_has_a_constant_rate_whenever_reports_arrive() {
    let mut leader = Leader::new(vec![volume(1, &["k1"])]);
    let rates = [1, 3, 7, 10].map(|second| {
        let mut engine = engine(1, second * 100);
        engine.counters.as_mut().unwrap().last_completion_us = second * 1_000_000;
        leader.sample([("k1", vec![engine])])
    });
    assert_eq!(rates, [0.0, 100.0, 100.0, 100.0]);
}

#[test]
fn restarts_and_silence_cause_no_spikes() {
    let mut leader = Leader::new(vec![volume(1, &["k1"])]);
    leader.sample([("k1", vec![engine(1, 9000)])]);
    assert_eq!(leader.sample([("k1", vec![engine(1, 30)])]), 0.0, "reset");
    assert_eq!(leader.sample([("k1", vec![engine(1, 60)])]), 10.0);
    assert_eq!([leader.sample([]), leader.sample([])], [0.0, 0.0], "silent");
    assert_eq!(
        leader.sample([("k1", vec![engine(1, 90_000)])]),
        0.0,
        "back online"
    );
    assert_eq!(
        leader.sample([("k1", vec![unmeasured(1, 180_000)])]),
        0.0,
        "histograms omitted"
    );
    let successor = EngineStatus {
        epoch: 2,
        ..unmeasured(1, 900_000)
    };
    assert_eq!(leader.sample([("k1", vec![successor])]), 0.0, "new epoch");
}

#[test]
fn forwarded_requests_count_once() {
    let mut leader = Leader::new(vec![volume(1, &["k1", "k2"])]);
    let mut sample = |primary, secondary| leader.sample([("k1", vec![primary]), ("k2", vec![secondary])]);
    sample(unmeasured(1, 0), engine(1, 0));
    assert_eq!(sample(unmeasured(1, 90), engine(1, 60)), 30.0);
    sample(engine(1, 0), engine(1, 60));
    assert_eq!(sample(engine(1, 30), engine(1, 120)), 30.0);
    let report = leader.report();
    assert_eq!(iops(&report.volumes), [("v1", 30.0)]);
    assert_eq!(iops(&report.nodes), [("k2", 20.0), ("k1", 10.0)]);
}

#[test]
fn reports_for_volumes_that_are_not_attached_on_the_node_are_ignored() {
    let mut leader = Leader::new(vec![volume(1, &["k1"])]);
    leader.sample([("k2", vec![engine(1, 0), engine(2, 0)])]);
    assert_eq!(leader.sample([("k2", vec![engine(1, 30), engine(2, 30)])]), 0.0);
    assert!(leader.history.volumes.is_empty());
}

#[test]
fn report_covers_only_the_given_volumes_and_visible_nodes() {
    let mut leader = Leader::new(vec![volume(1, &["k1"]), volume(2, &["k1"]), volume(3, &["s1"])]);
    for n in [0, 30] {
        leader.sample([
            ("k1", vec![engine(1, n), engine(2, 2 * n)]),
            ("s1", vec![engine(3, 4 * n)]),
        ]);
    }
    let report = leader
        .history
        .report(&leader.rows[1..], false, |node| node == "k1", 1);
    assert_eq!(
        (report.total.write_iops, report.history[1].rates),
        (60.0, report.total)
    );
    assert_eq!(iops(&report.volumes), [("v3", 40.0)]);
    assert_eq!(iops(&report.nodes), [("k1", 20.0)]);
}

#[test]
fn history_is_kept_only_for_volumes_with_recent_io() {
    let mut leader = Leader::new((1..=50).map(|number| volume(number, &["k1"])).collect());
    let engines = |writes| {
        (1..=50)
            .map(|n| engine(n, if n == 7 { writes } else { 5 }))
            .collect()
    };
    leader.sample([("k1", engines(0))]);
    for _ in 0..MAX_SAMPLES {
        leader.sample([("k1", engines(30))]);
        assert_eq!(leader.history.volumes.len(), 1);
    }
    leader.sample([("k1", engines(30))]);
    assert!(leader.history.volumes.is_empty());
    assert_eq!(leader.report().history.len(), MAX_SAMPLES);
}
