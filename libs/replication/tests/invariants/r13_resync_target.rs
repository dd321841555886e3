//= docs/dev/replication.md#R13
//! Resync targets: they serve no reads, and their superblock records that they are out of sync.

use stor_replication::body::Body;
use stor_replication::engine::Request;
use stor_replication::wire::{Kind, flags};

use super::bench::{A, B, Bench, Rig, block, row, view};

#[test]
fn resync_target_is_not_read_even_if_local() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, Some(B));
    rig.run(3000);
    assert_eq!(
        rig.proposed.len(),
        1,
        "the resync must finish and propose the addition"
    );
    rig.submit(1, Request::Read(block(0)));
    assert_eq!(rig.waiting(Kind::Read), [A]);
    rig.run(10);
    rig.decide();
    rig.run(10);
    rig.submit(2, Request::Read(block(0)));
    assert_eq!(
        rig.waiting(Kind::Read),
        [B],
        "B is in sync now and must serve local reads"
    );
}

#[test]
fn opening_as_resync_target_clears_the_stored_in_sync_set() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    assert!(bench.replica.superblock().in_sync.contains(&A));
    let header = bench.header(Kind::Open, view(2, 1));
    assert_eq!(header.flags & flags::IN_SYNC, 0);
    bench.request(2, header, Body::None);
    bench.stored();
    assert_eq!(bench.replica.superblock().in_sync, []);
}
