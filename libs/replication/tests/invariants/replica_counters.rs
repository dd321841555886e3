//! The latency histogram and the error counter of each replica.

use std::time::Duration;

use stor_replication::latency::Histogram;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, C, Rig, block, row};

#[test]
fn bucket_bounds_are_inclusive() {
    let mut histogram = Histogram::default();
    for micros in [0, 100, 101, 10_000_000, 10_000_001] {
        histogram.record(Duration::from_micros(micros));
    }
    assert_eq!(histogram.buckets, [2, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
    assert_eq!(histogram.sum_us, 20_000_202);
}

#[test]
fn each_replica_has_its_own_latency() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let idle = rig.engine.replica_counters();
    rig.run(3000);
    assert_eq!(rig.engine.replica_counters(), idle, "keepalives are not counted");

    rig.write(1, block(0));
    let (fast, slow) = (rig.take(Kind::Write, A), rig.take(Kind::Write, B));
    rig.respond(&fast);
    rig.now = rig.now + Duration::from_millis(20);
    rig.respond(&slow);
    let counters = rig.engine.replica_counters();
    let added = |index: usize| counters[index].1.latency.sum_us - idle[index].1.latency.sum_us;
    assert_eq!((added(0), added(1)), (0, 20_000));
    assert_eq!(counters[1].1.latency.buckets[5], 1);
}

#[test]
fn failed_and_timed_out_requests_are_errors() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.write(1, block(0));
    let failed = rig.take(Kind::Write, B);
    rig.reject(&failed, Status::DiskFailed);
    rig.run_if(5000, |sent| sent.replica == A);
    let counters = rig.engine.replica_counters();
    let errors: Vec<_> = counters.iter().map(|(id, of)| (*id, of.errors)).collect();
    assert_eq!(errors, [(A, 0), (B, 1), (C, 1)]);
}
