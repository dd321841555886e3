//! The choice of a replica for reads that arrive together.

use stor_replication::engine::Request;
use stor_replication::range::ByteRange;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, row};

/// Submits `count` reads at one time, and returns how many of them went to each replica.
fn reads_per_replica(count: u64, len: u64) -> [usize; 2] {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    rig.run(100);
    for io in 1..=count {
        rig.submit(io, Request::Read(ByteRange::new(0, len)));
    }
    let waiting = rig.waiting(Kind::Read);
    [A, B].map(|replica| waiting.iter().filter(|to| **to == replica).count())
}

#[test]
fn small_reads_share_a_replica_up_to_the_batch_size() {
    assert_eq!(reads_per_replica(8, 4096), [8, 0]);
    assert_eq!(reads_per_replica(12, 4096), [8, 4]);
}

#[test]
fn large_reads_are_spread_over_the_replicas() {
    assert_eq!(reads_per_replica(4, 64 << 10), [2, 2]);
}
